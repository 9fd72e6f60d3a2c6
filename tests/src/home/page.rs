//! Runs the blocks of commands of a page of the manual, compares their output with the page, and notices a block that no
//! test has run.
//!
//! An indented block has only commands. In a block of the kind `console`, a prompt begins each command, and the other lines
//! are output.

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::time::Instant;

use crate::machine::BootedMachine;

use super::VIP;
use super::{PAUSE, SETTLE_TIME};

/// Stands before a block, and names the beginning of a command in it: `<!-- untested: WORDS; reason -->`.
const UNTESTED_MARK: &str = "<!-- untested: ";
/// A reader repeats these commands until the cluster has settled.
const VIEWS: [&str; 4] = ["bramble status", "bramble top", "bramble df", "bramble events"];
const UNITS: [&str; 13] = [
    "B", "bytes", "KiB", "MiB", "GiB", "µs", "ms", "s", "second", "seconds", "min", "minute", "minutes",
];

#[derive(Debug, Clone, PartialEq)]
struct ManualStep {
    /// From a prompt such as `pi-2$`.
    host: Option<usize>,
    command: String,
    shown: Vec<String>,
}

fn indented_blocks(text: &str) -> Vec<Vec<ManualStep>> {
    let (mut blocks, mut marked) = (Vec::new(), None);
    for paragraph in text.split("\n\n") {
        if paragraph.lines().all(|line| line.starts_with("    ")) {
            let is_tested = |line: &&str| marked.is_none_or(|words: &str| !line.starts_with(words));
            let step = |line: &str| ManualStep {
                host: None,
                command: line.into(),
                shown: Vec::new(),
            };
            blocks.push(
                paragraph
                    .lines()
                    .map(str::trim)
                    .filter(is_tested)
                    .map(step)
                    .collect(),
            );
        }
        marked = paragraph
            .split_once(UNTESTED_MARK)
            .and_then(|(_, rest)| Some(rest.split_once(';')?.0));
    }
    blocks
}

fn console_block(text: &str) -> Vec<ManualStep> {
    let mut steps: Vec<ManualStep> = Vec::new();
    for line in text
        .lines()
        .map(str::trim)
        .filter(|line| !["", "..."].contains(line))
    {
        match line.split_once("$ ").filter(|(prompt, _)| !prompt.contains(' ')) {
            Some((prompt, command)) => steps.push(ManualStep {
                host: prompt.strip_prefix("pi-").map(|number| number.parse().unwrap()),
                command: command.into(),
                shown: Vec::new(),
            }),
            None => steps.last_mut().unwrap().shown.push(line.into()),
        }
    }
    steps
}

/// The words of a text, without what differs between two runs: figures, units, devices, and names with a digit.
fn wording(text: &str) -> String {
    let is_fixed = |word: &&str| {
        !word.contains(|c: char| c.is_ascii_digit())
            && !["/dev/", "/mnt/usb/", "sftp:"]
                .iter()
                .any(|place| word.starts_with(place))
            && !["TOKEN", "-"].contains(word)
            && !UNITS.contains(&word.trim_end_matches(['.', ',', ')', ':']).trim_end_matches("/s"))
    };
    Vec::from_iter(text.split_whitespace().filter(is_fixed)).join(" ")
}

pub struct ManualPage {
    blocks: Vec<Vec<ManualStep>>,
    not_run: Mutex<Vec<Vec<ManualStep>>>,
    /// A test takes minutes, so it reports all outdated lines at its end.
    outdated: Mutex<Vec<String>>,
}

impl ManualPage {
    pub fn open(page: &str) -> Self {
        Self::with_blocks(page, indented_blocks)
    }

    /// Leaves out the blocks that show no output.
    pub fn open_consoles(page: &str) -> Self {
        Self::with_blocks(page, |_| Vec::new())
    }

    fn with_blocks(page: &str, of_prose: fn(&str) -> Vec<Vec<ManualStep>>) -> Self {
        let text =
            fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page)).unwrap();
        let blocks = text
            .split("```")
            .flat_map(|part| match part.strip_prefix("console\n") {
                Some(console) => vec![console_block(console)],
                None => of_prose(part),
            });
        let blocks = Vec::from_iter(blocks.filter(|block| !block.is_empty()));
        Self {
            not_run: Mutex::new(blocks.clone()),
            blocks,
            outdated: Mutex::default(),
        }
    }

    /// Runs the only block that has `words`, each command on all `nodes` before the next one. The `replacements` put in
    /// what differs from the reader's machines. Returns the output.
    pub fn run(&self, words: &str, nodes: &[BootedMachine<'_>], replacements: &[(&str, &str)]) -> String {
        let has_words = |block: &&Vec<ManualStep>| {
            let lines = block
                .iter()
                .flat_map(|step| [&step.command].into_iter().chain(&step.shown));
            Vec::from_iter(lines.map(String::as_str))
                .join("\n")
                .contains(words)
        };
        let found = Vec::from_iter(self.blocks.iter().filter(has_words));
        assert!(
            found
                .first()
                .is_some_and(|first| found.iter().all(|block| block == first)),
            "{words}: {found:?}"
        );
        self.run_block(found[0], nodes, replacements)
    }

    /// Runs all blocks that have not run yet, in the order of the page.
    pub fn run_rest(&self, nodes: &[BootedMachine<'_>], replacements: &[(&str, &str)]) {
        let rest = self.not_run.lock().unwrap().clone();
        rest.iter()
            .for_each(|block| drop(self.run_block(block, nodes, replacements)));
    }

    fn run_block(
        &self,
        block: &[ManualStep],
        nodes: &[BootedMachine<'_>],
        replacements: &[(&str, &str)],
    ) -> String {
        self.not_run.lock().unwrap().retain(|other| other != block);
        let mut printed = String::new();
        for step in block {
            let token = printed
                .rsplit_once("--token ")
                .and_then(|(_, rest)| rest.split_whitespace().next());
            let common = [
                ("sudo ", ""),
                ("192.168.1.100", VIP),
                ("192.168.1.11", "10.77.0.1"),
                ("192.168.1.", "10.77.0."),
                ("TOKEN", token.unwrap_or_default()),
            ];
            let all = replacements.iter().chain(&common);
            let command = all.fold(step.command.clone(), |command, (from, to)| {
                command.replace(from, to)
            });
            for node in step.host.map_or(nodes, |host| &nodes[host - 1..host]) {
                printed += &self.run_step(node, &command, &step.shown);
                printed.push('\n');
            }
        }
        printed
    }

    fn run_step(&self, node: &BootedMachine<'_>, command: &str, shown: &[String]) -> String {
        let is_view = !shown.is_empty() && VIEWS.iter().any(|view| command.starts_with(view));
        // `status` fails while it has a finding.
        let script = format!("exec 2>&1\n{command}{}", if is_view { " || true" } else { "" });
        let begun = Instant::now();
        loop {
            let printed = node.run(&script);
            let words = wording(&printed);
            let missing = Vec::from_iter(
                shown
                    .iter()
                    .filter(|line| !words.contains(&wording(line)))
                    .cloned(),
            );
            if missing.is_empty() || !is_view || begun.elapsed() > SETTLE_TIME {
                eprintln!("# {command}\n{printed}");
                missing.iter().for_each(|line| eprintln!("MISSING: {line}"));
                self.outdated.lock().unwrap().extend(missing);
                return printed;
            }
            std::thread::sleep(PAUSE);
        }
    }

    pub fn assert_all_have_run(&self) {
        let (not_run, outdated) = (self.not_run.lock().unwrap(), self.outdated.lock().unwrap());
        assert!(
            not_run.is_empty(),
            "run these commands, or mark them: {not_run:#?}"
        );
        assert!(
            outdated.is_empty(),
            "no command has printed these lines: {outdated:#?}"
        );
    }
}

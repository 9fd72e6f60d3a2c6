//! Runs the blocks of commands of a page of the manual, and notices a block that no test has run.

use std::fs;
use std::path::Path;
use std::sync::Mutex;

use bramble_tests::machine::BootedMachine;

use super::home::VIP;

/// Stands before a block, and names the beginning of a command in it: `<!-- untested: WORDS; reason -->`.
const UNTESTED_MARK: &str = "<!-- untested: ";

pub fn read(page: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page)).unwrap()
}

pub struct ManualPage {
    /// The commands of each block, without the marked ones.
    blocks: Vec<Vec<String>>,
    not_run: Mutex<Vec<Vec<String>>>,
}

impl ManualPage {
    pub fn open(page: &str) -> Self {
        let (mut blocks, mut marked) = (Vec::new(), None);
        for paragraph in read(page).split("\n\n") {
            if paragraph.lines().all(|line| line.starts_with("    ")) {
                let is_tested = |line: &&str| {
                    marked
                        .as_ref()
                        .is_none_or(|words: &String| !line.starts_with(words))
                };
                let block = Vec::from_iter(
                    paragraph
                        .lines()
                        .map(str::trim)
                        .filter(is_tested)
                        .map(str::to_owned),
                );
                blocks.extend((!block.is_empty()).then_some(block));
            }
            let mark = paragraph.split_once(UNTESTED_MARK);
            marked = mark.and_then(|(_, rest)| Some(rest.split_once(';')?.0.to_owned()));
        }
        Self {
            not_run: Mutex::new(blocks.clone()),
            blocks,
        }
    }

    /// Runs the only block that has `words`, each line on all `nodes` before the next one. The `replacements` put in
    /// what differs from the reader's machines.
    pub fn run(&self, words: &str, nodes: &[BootedMachine<'_>], replacements: &[(&str, &str)]) -> String {
        let found = Vec::from_iter(
            self.blocks
                .iter()
                .filter(|block| block.join("\n").contains(words)),
        );
        assert!(
            found
                .first()
                .is_some_and(|first| found.iter().all(|block| block == first)),
            "{words}: {found:?}"
        );
        self.not_run.lock().unwrap().retain(|block| block != found[0]);
        let mut printed = String::new();
        for line in found[0] {
            let common = [
                ("192.168.1.100", VIP),
                ("192.168.1.11", "10.77.0.1"),
                ("192.168.1.", "10.77.0."),
            ];
            let all = replacements.iter().chain(&common);
            let command = all.fold(line.clone(), |command, (from, to)| command.replace(from, to));
            for node in nodes {
                printed = node.run(&format!("exec 2>&1\n{command}"));
                eprintln!("# {command}\n{printed}");
            }
        }
        printed
    }

    pub fn assert_all_have_run(&self) {
        assert_eq!(
            *self.not_run.lock().unwrap(),
            [[""; 0]; 0],
            "run these commands, or mark them"
        );
    }
}

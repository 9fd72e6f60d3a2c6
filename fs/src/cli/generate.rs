//! `bramble generate`: writes the man pages and shell completions for the package, from the help texts in
//! `args.rs`. A test in this file keeps docs/COMMANDS.md equal to the same texts.

use std::path::Path;

use clap::{Command, CommandFactory as _};
use clap_complete::Shell;

use super::args::Cli;
use crate::command::{CommandResult, Explain as _};

const NAME: &str = "bramble";

pub(super) fn generate(man: Option<&Path>, completions: Option<&Path>) -> CommandResult {
    if let Some(dir) = man {
        std::fs::create_dir_all(dir).cannot("create", dir)?;
        clap_mangen::generate_to(visible(Cli::command()), dir).cannot("write to", dir)?;
    }

    if let Some(dir) = completions {
        std::fs::create_dir_all(dir).cannot("create", dir)?;
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            clap_complete::generate_to(shell, &mut visible(Cli::command()), NAME, dir)
                .cannot("write to", dir)?;
        }
    }
    Ok(())
}

/// Leaves out the hidden commands, which only Bramble itself and its package call.
fn visible(command: Command) -> Command {
    let hidden = |command: &Command| command.is_hide_set();
    let kept: Vec<Command> = command
        .get_subcommands()
        .filter(|sub| !hidden(sub))
        .cloned()
        .collect();
    Command::new(NAME)
        .version(env!("CARGO_PKG_VERSION"))
        .about(command.get_about().cloned().unwrap_or_default())
        .subcommands(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Links to the commands, in the groups of `bramble --help`.
    fn contents() -> String {
        let line = |(title, names): &(&str, &[&str])| {
            let links = Vec::from_iter(names.iter().map(|name| format!("[{name}](#{NAME}-{name})")));
            format!("- **{title}**: {}\n", links.join(", "))
        };
        crate::cli::help::GROUPS.iter().map(line).collect()
    }

    /// The help of each command below `parent`, as Markdown.
    fn reference(parent: &mut Command, path: &str) -> String {
        let commands = parent
            .get_subcommands_mut()
            .filter(|command| !command.is_hide_set() && command.get_name() != "help");
        let section = |command: &mut Command| {
            let path = format!("{path} {}", command.get_name());
            let mut shown = command.clone().mut_args(|arg| match arg.get_id().as_str() {
                "store" | "help" => arg.hide(true),
                _ => arg,
            });
            let (marks, help) = (
                "#".repeat(path.split(' ').count()),
                shown.render_long_help().to_string(),
            );
            let help = Vec::from_iter(help.lines().map(str::trim_end)).join("\n");
            format!(
                "\n{marks} {path}\n\n```text\n{help}\n```\n{}",
                reference(command, &path)
            )
        };
        commands.map(section).collect()
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "it writes a file of the checkout")]
    fn the_manual_has_the_present_help_texts() {
        let (mut command, path) = (visible(Cli::command()), "../docs/COMMANDS.md");
        command.build();
        let page = format!(
            "# Commands\n\nThis page is generated. It shows what `--help` prints, except for one option: each command that uses a \
             node has `--store DIR`, the directory with all data of that node. The default is `BRAMBLE_STORE` of the \
             environment, or `/var/lib/bramble/store`.\n\n{}{}",
            contents(),
            reference(&mut command, NAME)
        );
        if std::env::var_os("BRAMBLE_GENERATE").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        assert!(
            std::fs::read_to_string(path).unwrap() == page,
            "run `BRAMBLE_GENERATE=1 scripts/test unit present_help_texts`"
        );
    }

    #[test]
    fn every_command_has_a_page_and_a_completion() {
        let dir = tempfile::tempdir().unwrap();
        generate(Some(&dir.path().join("man")), Some(&dir.path().join("shells"))).unwrap();
        let shells = ["bramble.bash", "_bramble", "bramble.fish"];
        let shells =
            shells.map(|name| std::fs::read_to_string(dir.path().join("shells").join(name)).unwrap());
        for command in Cli::command().get_subcommands() {
            let page = dir.path().join(format!("man/bramble-{}.1", command.get_name()));
            assert_eq!(page.exists(), !command.is_hide_set(), "{}", page.display());
            for shell in &shells {
                assert_eq!(shell.contains(command.get_name()), !command.is_hide_set());
            }
        }
    }
}

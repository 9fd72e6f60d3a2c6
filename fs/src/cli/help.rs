//! Helps the administrator to find a command: groups the commands in `bramble --help` by task, and corrects
//! one of clap's suggestions for an unknown command.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// The headings of the help, each with its commands. A test checks that each visible command is listed once.
pub(super) const GROUPS: [(&str, &[&str]); 6] = [
    ("Set up", &["demo", "bootstrap", "token", "import", "vip", "card"]),
    ("Monitor", &["status", "top", "df", "events", "alert"]),
    ("Manage files", &["volume", "backup", "undelete"]),
    ("Manage nodes", &["node", "drain", "upgrade", "move", "scrub"]),
    ("After a loss", &["recover", "export", "rekey"]),
    (
        "For scripts and services",
        &["init", "join", "run", "health", "wait"],
    ),
];

/// Gives `binary` a help text that lists its commands under the headings of [`GROUPS`]. clap has headings
/// only for options, so the list is written into the help's template.
pub(super) fn grouped(binary: Command) -> Command {
    // In a format string, `{header}` switches the style on, and `{header:#}` switches it off.
    let header = binary.get_styles().get_header();
    let literal = binary.get_styles().get_literal();

    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for command in names.iter().filter_map(|name| binary.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            template += &format!("  {literal}{name:<9}{literal:#}  {about}\n");
        }
    }
    template +=
        &format!("\n{header}Options:{header:#}\n{{options}}\n\nAdd --help to a command for its details.");
    binary.help_template(template)
}

/// For the unknown command `restore`, suggests the commands that restore files. clap suggests by spelling,
/// and would offer `recover`, which removes all other nodes from the cluster for good.
pub(super) fn with_own_suggestions(mut error: clap::Error) -> clap::Error {
    let suggests_recover = matches!(
        error.get(ContextKind::SuggestedSubcommand),
        Some(ContextValue::Strings(names)) if names.iter().any(|name| name == "recover")
    );
    if suggests_recover
        && error.get(ContextKind::InvalidSubcommand) == Some(&ContextValue::String("restore".into()))
    {
        let commands = ["undelete", "volume restore", "backup restore"].map(String::from);
        error.insert(
            ContextKind::SuggestedSubcommand,
            ContextValue::Strings(commands.into()),
        );
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_leads_to_undelete() {
        let said = |word| {
            let commands = GROUPS
                .iter()
                .flat_map(|(_, names)| *names)
                .map(|name| Command::new(*name));
            let binary = Command::new("bramble").subcommands(commands);
            let error = binary
                .try_get_matches_from(["bramble", word, "file"])
                .unwrap_err();
            with_own_suggestions(error).to_string()
        };
        let text = said("restore");
        assert!(text.contains("'undelete'") && !text.contains("recover"), "{text}");
        assert!(said("recovr").contains("'recover'"));
    }
}

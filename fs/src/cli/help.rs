//! Helps to find a command. `bramble --help` lists them by task, although clap has headings only for options.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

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

pub(super) fn grouped(binary: Command) -> Command {
    let (header, literal) = (
        binary.get_styles().get_header(),
        binary.get_styles().get_literal(),
    );
    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for command in names.iter().filter_map(|name| binary.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            template += &format!("  {literal}{name:<9}{literal:#}  {about}\n");
        }
    }
    template +=
        &format!("\n{header}Options:{header:#}\n{{options}}\n\nAdd --help to a command for its details.");
    binary.help_template(template)
}

/// clap suggests by spelling. For `restore`, that is `recover`, which gives the other nodes up.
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

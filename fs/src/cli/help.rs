//! Lists the commands in `bramble --help` by task. clap has headings only for options.

use clap::Command;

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

pub(super) fn grouped(program: Command) -> Command {
    let (header, literal) = (
        program.get_styles().get_header(),
        program.get_styles().get_literal(),
    );
    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            template += &format!("  {literal}{name:<9}{literal:#}  {about}\n");
        }
    }
    template +=
        &format!("\n{header}Options:{header:#}\n{{options}}\n\nAdd --help to a command for its details.");
    program.help_template(template)
}

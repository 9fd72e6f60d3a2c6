//! `bramble alert`: sets where alerts go and when, and acknowledges findings.
//!
//! A *finding* is a problem that the status reports now. It becomes an *alert*, a message to the
//! administrator, when it has lasted for its delay. The daemons keep the settings and send the messages. This
//! file only turns the arguments into an `AlertCommand`, sends it to this node's daemon, and prints the
//! answer.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_base::human::parse;
use bramble_proto::AlertRequest;
use bramble_status::alerts::{AlertCommand, AlertTarget, MailAccount, NEVER_S, WebAddress, unquoted};
use clap::{Args, Subcommand};
use rand::TryRng as _;

use crate::command::CommandResult;
use crate::command::admin::ask;
use crate::command::store_arg::StoreArg;
use crate::command::token::read_secret;

/// The daemon waits for a quorum, sends a test message, and commits the change.
const ALERT_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug, Subcommand)]
pub(super) enum AlertArgs {
    /// Add an address for alerts. It must take a test message first.
    To {
        #[command(flatten)]
        store: StoreArg,
        /// ntfy for a phone (makes a random topic), ntfy:TOPIC, an address that begins with https: for a webhook,
        /// mail:NAME@DOMAIN, or run:/PATH/TO/PROGRAM.
        #[arg(value_parser = new_target)]
        address: AlertTarget,
        #[command(flatten)]
        account: AccountArgs,
    },
    /// List the addresses, and the alerts with their delays.
    Ls {
        #[command(flatten)]
        store: StoreArg,
    },
    /// Remove an address.
    Rm {
        #[command(flatten)]
        store: StoreArg,
        /// The address, or its number from `bramble alert ls`.
        address: String,
    },
    /// Send a test message from this node to each address.
    Test {
        #[command(flatten)]
        store: StoreArg,
    },
    /// Call a web address every five minutes, so that its service can report when all nodes are off.
    Heartbeat {
        #[command(flatten)]
        store: StoreArg,
        /// The web address, or off.
        address: String,
    },
    /// Set how long a problem must last before its alert is sent, or switch the alert off.
    Delay {
        #[command(flatten)]
        store: StoreArg,
        /// The name of the alert from `bramble alert ls`, such as node_away.
        alert: String,
        /// A time such as 30min, off, or default.
        time: String,
    },
    /// Acknowledge a known finding, so that the status is OK until the finding gets worse or returns.
    #[command(alias = "acknowledge")]
    Ack {
        #[command(flatten)]
        store: StoreArg,
        /// The name of the finding, such as damage_repeated. Without it, the command lists the findings.
        finding: Option<String>,
        /// The node or volume [default: all that have this finding now].
        subject: Option<String>,
        /// Take the acknowledgement back.
        #[arg(long, requires = "finding")]
        undo: bool,
    },
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Options for mail and logins")]
pub(super) struct AccountArgs {
    /// The mail server [default: localhost:25 on each node].
    #[arg(long, value_name = "HOST:PORT")]
    server: Option<String>,
    /// Log in as this user, also for ntfy or a webhook. A mail server must then offer TLS.
    #[arg(long, requires = "password_file")]
    user: Option<String>,
    /// File that contains the password, or - for the standard input.
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// The sender [default: the user if that is a mail address, or else the recipient].
    #[arg(long, value_name = "NAME@DOMAIN")]
    from: Option<String>,
}

impl AccountArgs {
    /// Adds the login and the options for mail to `target`. Refuses options that do not fit its kind.
    fn apply(self, target: AlertTarget) -> Result<AlertTarget> {
        let read = |path: PathBuf| match read_secret(&path) {
            Ok(password) => Ok(parse::trim(&password).to_owned()),
            Err(error) => Err(anyhow!(
                "cannot read the password from {}: {error}",
                path.display()
            )),
        };
        let user = self.user.map(|user| unquoted(&user).to_owned());
        let login = user.zip(self.password_file.map(read).transpose()?);

        match (target, login) {
            (AlertTarget::Mail { .. }, Some(_)) if self.server.is_none() => {
                Err(anyhow!("a login for mail needs --server"))
            }
            (AlertTarget::Mail { to, .. }, login) => {
                let account = MailAccount::new(self.server.as_deref(), login, self.from.as_deref())?;
                Ok(AlertTarget::Mail { to, account })
            }
            _ if self.server.is_some() || self.from.is_some() => Err(anyhow!(
                "--server and --from are only for an address that begins with mail:"
            )),
            (target, None) => Ok(target),
            (AlertTarget::Ntfy(address), Some((user, password))) => {
                Ok(address.with_login(&user, &password).map(AlertTarget::Ntfy)?)
            }
            (AlertTarget::Webhook(address), Some((user, password))) => {
                Ok(address.with_login(&user, &password).map(AlertTarget::Webhook)?)
            }
            (AlertTarget::Executable(_), Some(_)) => Err(anyhow!("a program takes no --user")),
        }
    }
}

/// Parses the address of `alert to`. Whoever knows the name of an ntfy topic can read it. So plain `ntfy`
/// gets a random name, and the placeholder from the examples is refused.
fn new_target(typed: &str) -> Result<AlertTarget> {
    if parse::keyword(typed) == "ntfy" {
        let secret = rand::rngs::SysRng.try_next_u64()?;
        return Ok(format!("ntfy:bramble-{secret:016x}").parse()?);
    }
    let target: AlertTarget = typed.parse()?;
    if target.is_placeholder() {
        bail!("everybody can read the topic of the example: `bramble alert to ntfy` makes a random one");
    }
    Ok(target)
}

fn is_off(typed: &str) -> bool {
    matches!(parse::keyword(typed).as_str(), "off" | "never" | "none")
}

/// Parses the time of `alert delay`. `None` means the alert's default, and `NEVER_S` switches the alert off.
fn delay_s(typed: &str) -> Result<Option<u64>> {
    match parse::keyword(typed).as_str() {
        "default" | "on" => Ok(None),
        _ if is_off(typed) => Ok(Some(NEVER_S)),
        _ => Ok(Some(parse::duration(typed)?.as_secs())),
    }
}

pub(super) fn run(args: AlertArgs) -> CommandResult {
    let (store, command) = match args {
        AlertArgs::To {
            store,
            address,
            account,
        } => (store, AlertCommand::Add(account.apply(address)?)),
        AlertArgs::Ack {
            store,
            finding: Some(finding),
            subject,
            undo,
        } => (
            store,
            AlertCommand::Acknowledge {
                finding,
                subject,
                undo,
            },
        ),
        AlertArgs::Ack { store, .. } => (store, AlertCommand::ListFindings),
        AlertArgs::Ls { store } => (store, AlertCommand::List),
        AlertArgs::Rm { store, address } => (store, AlertCommand::Remove(address)),
        AlertArgs::Test { store } => (store, AlertCommand::Test),
        AlertArgs::Heartbeat { store, address } => {
            let address = (!is_off(&address)).then(|| address.parse::<WebAddress>());
            (store, AlertCommand::Heartbeat(address.transpose()?))
        }
        AlertArgs::Delay {
            store,
            alert: finding,
            time,
        } => {
            let delay_s = delay_s(&time)?;
            (store, AlertCommand::Delay { finding, delay_s })
        }
    };

    let json = serde_json::to_string(&command)?;
    let answer = ask(&store, ALERT_TIMEOUT, async |mut client| {
        Ok(client.alert(AlertRequest { json }).await?.into_inner().text)
    })?;
    println!("{answer}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_is_random_and_never_the_example() {
        let [one, other] = ["ntfy", " 'NTFY' "].map(|typed| new_target(typed).unwrap().to_string());
        assert!(one != other && other.starts_with("ntfy:https://ntfy.sh/bramble-"));
        for typed in ["ntfy:TOPIC", "ntfy:topic", "https://ntfy.sh/TOPIC/"] {
            assert!(new_target(typed).is_err(), "{typed}");
        }
    }
}

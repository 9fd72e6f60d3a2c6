//! `bramble alert`: where alerts go, and when.

use std::path::PathBuf;
use std::time::Duration;

use bramble_base::human::parse;
use bramble_proto::AlertRequest;
use bramble_status::alerts::{AlertCommand, AlertTarget, MailAccount, WebAddress};
use clap::{Args, Subcommand};

use crate::command::admin::ask;
use crate::command::store_arg::StoreArg;
use crate::command::token::read_secret;
use crate::command::{CommandResult, text};

/// The daemon waits for a quorum, sends a test message, and commits the change.
const ALERT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(super) enum AlertArgs {
    /// Add an address for alerts. It must take a test message first.
    To {
        #[command(flatten)]
        store: StoreArg,
        /// ntfy:TOPIC for a phone, an address that begins with https: for a webhook, mail:NAME@DOMAIN, or
        /// run:/PATH/TO/PROGRAM.
        address: AlertTarget,
        #[command(flatten)]
        mail: MailArgs,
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
    /// Set how long a problem must last before its alert is sent.
    Delay {
        #[command(flatten)]
        store: StoreArg,
        /// The name of the alert from `bramble alert ls`, such as node_away.
        alert: String,
        /// A time such as 30min, or default.
        time: String,
    },
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Options for mail")]
pub(super) struct MailArgs {
    /// The mail server [default: localhost:25 on each node].
    #[arg(long, value_name = "HOST:PORT")]
    server: Option<String>,
    /// Log in as this user. The server must then offer TLS.
    #[arg(long, requires_all = ["server", "password_file"])]
    user: Option<String>,
    /// File that contains the password, or - for the standard input.
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// The sender [default: the user if that is a mail address, or else the recipient].
    #[arg(long, value_name = "NAME@DOMAIN")]
    from: Option<String>,
}

impl MailArgs {
    fn apply(self, target: AlertTarget) -> Result<AlertTarget, String> {
        let AlertTarget::Mail { to, .. } = target else {
            return match (self.server, self.from) {
                (None, None) => Ok(target),
                _ => Err("--server, --user and --from are only for an address that begins with mail:".into()),
            };
        };
        let read = |path: PathBuf| match read_secret(&path) {
            Ok(password) => Ok(parse::trim(&password).to_owned()),
            Err(error) => Err(format!(
                "cannot read the password from {}: {error}",
                path.display()
            )),
        };
        let login = self.user.zip(self.password_file.map(read).transpose()?);
        let account = MailAccount::new(self.server.as_deref(), login, self.from.as_deref()).map_err(text)?;
        Ok(AlertTarget::Mail { to, account })
    }
}

pub(super) fn run(args: AlertArgs) -> CommandResult {
    let unless =
        |word: &str, value: String| (!parse::trim(&value).eq_ignore_ascii_case(word)).then_some(value);
    let (store, command) = match args {
        AlertArgs::To { store, address, mail } => (store, AlertCommand::Add(mail.apply(address)?)),
        AlertArgs::Ls { store } => (store, AlertCommand::List),
        AlertArgs::Rm { store, address } => (store, AlertCommand::Remove(address)),
        AlertArgs::Test { store } => (store, AlertCommand::Test),
        AlertArgs::Heartbeat { store, address } => {
            let address = unless("off", address).map(|address| address.parse::<WebAddress>());
            (store, AlertCommand::Heartbeat(address.transpose().map_err(text)?))
        }
        AlertArgs::Delay {
            store,
            alert: finding,
            time,
        } => {
            let delay = unless("default", time).map(|time| parse::duration(&time));
            let delay_s = delay.transpose().map_err(text)?.map(|delay| delay.as_secs());
            (store, AlertCommand::Delay { finding, delay_s })
        }
    };
    let json = serde_json::to_string(&command).map_err(text)?;
    let answer = ask(&store, ALERT_TIMEOUT, async |mut client| {
        match client.alert(AlertRequest { json }).await {
            Err(status) if status.code() == tonic::Code::Unimplemented => Ok(None),
            answer => Ok(Some(answer?.into_inner().text)),
        }
    })?;
    println!(
        "{}",
        answer.ok_or("the daemon still runs a version without alerts: run `bramble upgrade`")?
    );
    Ok(())
}

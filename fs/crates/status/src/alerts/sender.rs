//! Delivers one message to one address.
//!
//! curl speaks HTTP and SMTP for the daemon. So no server on the internet talks to the process that serves the files, and
//! the distribution keeps TLS and its authorities up to date.

use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use raftstore::clock::Clock;
use serde_json::json;

use super::message::AlertMessage;
use super::program::{self, RUN_TIMEOUT, SendError};
use super::target::{AlertTarget, MailAccount, WebAddress};
use crate::document::Urgency;

#[async_trait::async_trait]
pub trait AlertSender: Send + Sync + 'static {
    /// Checks, without a message, that this machine has the program for the address.
    async fn check(&self, target: &AlertTarget) -> Result<(), SendError>;

    async fn send(&self, target: &AlertTarget, message: &AlertMessage) -> Result<(), SendError>;
}

pub struct ProcessSender {
    pub mount: PathBuf,
    pub clock: Arc<dyn Clock>,
}

#[async_trait::async_trait]
impl AlertSender for ProcessSender {
    async fn check(&self, target: &AlertTarget) -> Result<(), SendError> {
        // The package depends on curl.
        let AlertTarget::Program(path) = target else {
            return Ok(());
        };
        let (path, mount) = (path.clone(), self.mount.clone());
        tokio::task::spawn_blocking(move || program::check(&path, &mount))
            .await
            .map_err(io::Error::other)?
    }

    async fn send(&self, target: &AlertTarget, message: &AlertMessage) -> Result<(), SendError> {
        self.check(target).await?;
        match target {
            AlertTarget::Ntfy(address) => {
                let priority = if message.urgency == Urgency::Act {
                    "high"
                } else {
                    "default"
                };
                let (title, priority) = (
                    format!("Title: {}", message.title),
                    format!("Priority: {priority}"),
                );
                post(
                    address,
                    &[&title, &priority, "Content-Type: text/plain"],
                    &message.text,
                )
                .await
            }
            AlertTarget::Webhook(address) => {
                post(address, &["Content-Type: application/json"], &as_json(message)).await
            }
            AlertTarget::Mail { to, account } => self.mail(to, account, message).await,
            AlertTarget::Program(path) => {
                let mut command = program::command(path);
                command.args([&message.title, &message.text]);
                program::run(command, &as_json(message)).await.map(drop)
            }
        }
    }
}

impl ProcessSender {
    async fn mail(&self, to: &str, account: &MailAccount, message: &AlertMessage) -> Result<(), SendError> {
        let from = account.from.as_deref().unwrap_or(to);
        let AlertMessage {
            title, text, node, ..
        } = message;
        let now = self.clock.wall();
        let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(now.sec.unsigned_abs()))
            .replace("GMT", "+0000");
        let mail = format!(
            "From: Bramble <{from}>\nTo: <{to}>\nSubject: {title}\nDate: {date}\nMessage-ID: <{}.{}@{node}>\n\
             Auto-Submitted: auto-generated\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\n\n{text}",
            now.sec, now.nsec
        );
        // curl greets the server with the path as the name of this machine.
        let mut options = option("url", &format!("{}/{node}", account.server));
        options += &[
            option("mail-from", from),
            option("mail-rcpt", to),
            option("upload-file", "-"),
        ]
        .concat();
        if let Some((user, password)) = &account.login {
            options += &option("user", &format!("{user}:{password}"));
            // A password never travels unencrypted.
            options += "ssl-reqd\n";
        }
        curl(&options, &mail.replace('\n', "\r\n")).await.map(drop)
    }
}

/// Chat services look for the text under different names.
fn as_json(message: &AlertMessage) -> String {
    let AlertMessage {
        urgency,
        title,
        text,
        node,
        events,
    } = message;
    let fields = json!({
        "title": title, "text": text, "message": text, "content": text,
        "urgency": urgency, "node": node, "events": events,
    });
    format!("{fields}\n")
}

async fn post(address: &WebAddress, headers: &[&str], body: &str) -> Result<(), SendError> {
    let mut options = option("url", &address.0) + &option("data-binary", "@-");
    options += &option("write-out", "%{stderr}%{response_code}");
    options.extend(headers.iter().map(|header| option("header", header)));
    match curl(&options, body).await {
        Ok(code) if code.starts_with('2') => Ok(()),
        // A redirection counts as a failure, because its target would get no body.
        Ok(code) => Err(SendError::Http(code)),
        Err(SendError::Failed(words)) => Err(SendError::Failed(words.trim_end_matches(" 000").into())),
        Err(error) => Err(error),
    }
}

/// A line of curl's configuration.
fn option(name: &str, value: &str) -> String {
    let value = value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n");
    format!("{name} = \"{value}\"\n")
}

async fn curl(options: &str, body: &str) -> Result<String, SendError> {
    // All users can read a command line, so addresses and passwords go through a file.
    let file = program::in_memory(options)?;
    let path = Path::new("/proc/self/fd")
        .canonicalize()?
        .join(file.as_raw_fd().to_string());
    // curl gives up first, because its error says which step was slow.
    let timeout_s = (RUN_TIMEOUT.as_secs() - 5).to_string();
    let mut command = program::command("curl");
    command
        .args([
            "--disable",
            "--silent",
            "--show-error",
            "--globoff",
            "--max-time",
            &timeout_s,
            "--config",
        ])
        .arg(path);
    program::run(command, body).await
}

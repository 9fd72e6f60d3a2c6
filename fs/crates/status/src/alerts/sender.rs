//! Delivers one message to one target. `outbox.rs` decides when, and tries again.
//!
//! curl speaks HTTP and SMTP for the daemon. So no server on the internet talks to the process that serves
//! the files, and the distribution keeps TLS and its authorities up to date. curl reads its options from a
//! file in memory, because all users can read a command line, and addresses contain secrets.

use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use raftstore::clock::Clock;
use serde_json::json;

use super::executable::{self, RUN_TIMEOUT, SendError};
use super::message::AlertMessage;
use super::target::{AlertTarget, MailAccount, WebAddress};
use crate::document::Urgency;

/// An error quotes at most so much of a server's answer.
const REASON_CHARS_MAX: usize = 200;
/// curl's codes for an unknown proxy, an unknown host, a failed connection and a timeout.
const CURL_UNREACHABLE: [u8; 4] = [5, 6, 7, 28];
const CURL_HANDSHAKE_FAILED: u8 = 35;
/// Healthchecks.io sends these with status 200, although it has not counted the request.
const IGNORED_ANSWERS: [&str; 2] = ["OK (not found)", "OK (rate limited)"];

/// The way out of the cluster. Tests replace it.
#[async_trait::async_trait]
pub trait AlertSender: Send + Sync + 'static {
    /// Checks, without a message, that this machine has the executable for the address.
    async fn check(&self, target: &AlertTarget) -> Result<(), SendError>;

    /// Whether the network leads to the address's server. Sends no message.
    async fn reaches(&self, target: &AlertTarget) -> bool;

    async fn send(&self, target: &AlertTarget, message: &AlertMessage) -> Result<(), SendError>;
}

/// Starts a process for each message: curl, or the administrator's executable.
pub struct ProcessSender {
    /// The mount point of the cluster filesystem, on which no such executable may lie.
    pub mount: PathBuf,
    pub clock: Arc<dyn Clock>,
}

#[async_trait::async_trait]
impl AlertSender for ProcessSender {
    async fn check(&self, target: &AlertTarget) -> Result<(), SendError> {
        // All other targets need only curl, on which Bramble's package depends.
        let AlertTarget::Executable(path) = target else {
            return Ok(());
        };
        let path = path.clone();
        let mount = self.mount.clone();
        tokio::task::spawn_blocking(move || executable::check(&path, &mount))
            .await
            .map_err(io::Error::other)?
    }

    async fn reaches(&self, target: &AlertTarget) -> bool {
        let options = match target {
            // Ask only for the server's root: any request for the address's own path could count as a
            // message.
            AlertTarget::Ntfy(address) | AlertTarget::Webhook(address) => {
                option("url", &address.origin()) + "head\n"
            }
            AlertTarget::Mail { account, .. } => option("url", &account.server) + &option("request", "NOOP"),
            AlertTarget::Executable(_) => return true,
        };

        // Any other failure, such as a refusal, proves that the network works.
        let outcome = curl(&options, "", &mut Vec::new()).await;
        !CURL_UNREACHABLE.iter().any(|code| has_code(&outcome, *code))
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
                let title = format!("Title: {}", message.title);
                let priority = format!("Priority: {priority}");
                post(
                    address,
                    &[&title, &priority, "Content-Type: text/plain"],
                    &message.text,
                )
                .await
            }
            AlertTarget::Webhook(address) => {
                post(
                    address,
                    &["Content-Type: application/json"],
                    &as_json(message, Some(address)),
                )
                .await
            }
            AlertTarget::Mail { to, account } => self.mail(to, account, message).await,
            AlertTarget::Executable(path) => {
                let mut command = executable::command(path);
                command.args([&message.title, &message.text]);
                executable::run(command, &as_json(message, None), &mut Vec::new())
                    .await
                    .map(drop)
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
            option("dump-header", "-"),
        ]
        .concat();

        let is_tls_optional = account.login.is_none() && account.server.starts_with("smtp:");
        let security = match &account.login {
            // A password never travels unencrypted.
            Some((user, password)) => option("user", &format!("{user}:{password}")) + "ssl-reqd\n",
            // Most relays sign their own certificate, and the alternative is no encryption at all.
            None if is_tls_optional => "ssl\ninsecure\n".into(),
            None => String::new(),
        };

        // SMTP ends its lines with CR LF. If optional TLS fails in the handshake, the mail goes without it.
        let mail = mail.replace('\n', "\r\n");
        let mut answers = Vec::new();
        let mut outcome = curl(&(security + &options), &mail, &mut answers).await;
        if is_tls_optional && has_code(&outcome, CURL_HANDSHAKE_FAILED) {
            outcome = curl(&options, &mail, &mut answers).await;
        }

        // SMTP's codes 4xx and 5xx are refusals. Their text says more than curl's error.
        let answers = String::from_utf8_lossy(&answers);
        let refusal: Vec<_> = answers
            .lines()
            .filter(|line| line.starts_with(['4', '5']))
            .collect();
        match outcome {
            Err(SendError::Failed(words)) => Err(SendError::Failed(with_reason(words, &refusal.join(" ")))),
            outcome => outcome.map(drop),
        }
    }
}

/// Whether curl has failed with this exit code, with which its error message begins.
fn has_code(outcome: &Result<String, SendError>, code: u8) -> bool {
    matches!(outcome, Err(SendError::Failed(words)) if words.starts_with(&format!("curl: ({code})")))
}

/// Appends the server's answer to `error`. All its lines are joined, because the first line of JSON can be a
/// lone brace. An HTML page is left out, because its beginning gives no reason.
fn with_reason(error: String, answer: &str) -> String {
    let answer = answer.replace(char::is_control, " ");
    let reason = answer.split_whitespace().collect::<Vec<_>>().join(" ");
    if reason.is_empty() || reason.starts_with('<') {
        return error;
    }
    format!("{error}: {reason:.REASON_CHARS_MAX$}")
}

/// The body for a webhook or an executable. The text stands under three names, because chat services look for
/// different ones.
fn as_json(message: &AlertMessage, address: Option<&WebAddress>) -> String {
    let AlertMessage {
        urgency,
        title,
        text,
        node,
        events,
    } = message;
    let mut fields = json!({
        "title": title, "text": text, "message": text, "content": text,
        "urgency": urgency, "node": node, "events": events,
    });
    // Gotify's app shows no notification without a priority.
    if address.is_some_and(|address| address.path().ends_with("/message")) {
        fields["priority"] = json!(if *urgency == Urgency::Act { 8 } else { 5 });
    }
    format!("{fields}\n")
}

/// Sends an HTTP POST. curl writes the status code to its standard error, which `curl` below returns.
async fn post(address: &WebAddress, headers: &[&str], body: &str) -> Result<(), SendError> {
    let mut options = option("url", &address.0) + &option("data-binary", "@-");
    options += &option("write-out", "%{stderr}%{response_code}");
    options.extend(headers.iter().map(|header| option("header", header)));
    let mut answer = Vec::new();
    let outcome = curl(&options, body, &mut answer).await;

    let answer = String::from_utf8_lossy(&answer);
    match outcome {
        Ok(_) if IGNORED_ANSWERS.contains(&answer.trim()) => Err(SendError::Ignored(answer.trim().into())),
        Ok(code) if code.starts_with('2') => Ok(()),
        // A redirection counts as a failure, because its target would get no body.
        Ok(code) => Err(SendError::Http(with_reason(code, &answer))),
        // Without an answer, curl appends the status code 000 to its error.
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

/// Runs curl with `options` as its configuration and `body` as its input. Returns its standard error, and
/// puts its standard output into `answer`.
async fn curl(options: &str, body: &str, answer: &mut Vec<u8>) -> Result<String, SendError> {
    // curl opens the daemon's descriptor through /proc. `canonicalize` replaces `self` by the daemon's
    // process id.
    let file = executable::in_memory(options)?;
    let path = Path::new("/proc/self/fd")
        .canonicalize()?
        .join(file.as_raw_fd().to_string());

    // curl should give up before it is killed, because its error says which step was slow.
    let timeout_s = (RUN_TIMEOUT.as_secs() - 5).to_string();
    let mut command = executable::command("curl");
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
        .arg(path)
        .stdout(Stdio::piped());
    executable::run(command, body, answer).await
}

//! Finds the cause of a failure in restic's error output.
//!
//! restic can print thousands of lines, mixed with those of ssh, and their words differ between its versions.
//! The administrator needs one sentence. So [`ErrorLines`] gets each line while restic runs, and keeps only
//! the first error, the first fatal one and the last line of ssh. It also recognises two failures that restic
//! would retry for minutes, so that the caller can end restic at once.

use std::process::ExitStatus;

use serde_json::Value;

use super::error::BackupError;

const LINE_CHARS_MAX: usize = 400;
/// OpenSSH has no error code for a full disk, and answers "Failure".
const FULL_ERRORS: [&str; 2] = ["no space left on device", "Write: sftp: \"Failure\""];

#[derive(Default)]
pub(super) struct ErrorLines {
    /// The first line that is of no other kind. It often has the cause of the fatal error.
    first: String,
    /// The first error with which restic has given up.
    fatal: String,
    /// The last line of ssh. It can be a login banner, so it is shown only if `first` is empty.
    ssh: String,
    /// The repository has no space. restic would repeat such a write for minutes.
    is_full: bool,
    /// restic 0.18 would ask for the S3 bucket for minutes.
    lacks_bucket: bool,
}

impl ErrorLines {
    pub(super) fn add(&mut self, line: &str) {
        let plain = plain_text(line)
            .unwrap_or_else(|| line.to_owned())
            .replace(char::is_control, " ");
        let line: String = plain.trim().chars().take(LINE_CHARS_MAX).collect();
        if line.contains("signal interrupt received") {
            // Bramble has sent that signal, so it is no cause.
            return;
        }

        self.lacks_bucket |= line.contains("The specified bucket does not exist");
        let lock = line.find("repository is already locked").map(|at| &line[at..]);
        if FULL_ERRORS.iter().any(|words| line.contains(words)) && !self.is_full {
            // If the line is an error of a restore, the target is full, and not the repository.
            self.is_full = !line.starts_with(super::missing::ERROR_MARK);
            self.first = line;
        } else if line.starts_with("subprocess ") {
            self.ssh = line;
        } else if self.fatal.is_empty()
            && let Some(fatal) = lock.or(line.strip_prefix("Fatal: "))
        {
            self.fatal = fatal.to_owned();
        } else if self.first.is_empty() && self.fatal.is_empty() {
            self.first = line;
        }
    }

    /// Returns the error variant if restic has reported a failure that no retry can fix.
    pub(super) fn lasting_error(&self) -> Option<fn(String) -> BackupError> {
        if self.is_full {
            Some(BackupError::Restic)
        } else if self.lacks_bucket {
            Some(BackupError::NoRepository)
        } else {
            None
        }
    }

    /// The cause in one line. Empty if restic has said nothing.
    pub(super) fn text(&self) -> String {
        let first = if self.first.is_empty() {
            &self.ssh
        } else {
            &self.first
        };
        let text = match (first.as_str(), self.fatal.as_str()) {
            (first, _) if self.is_full => format!("the repository is probably full ({first})"),
            ("", line) | (line, "") => line.to_owned(),
            (first, fatal) => format!("{fatal} ({first})"),
        };
        // restic often loses the words of ssh.
        if text.contains("unable to start the sftp session") {
            return format!("{text}. Can root on that node log in with ssh, without any question?");
        }
        text
    }

    /// Classifies the end of a restic that has failed with these `words`. The exit codes from 10 on exist
    /// since version 0.17. Older versions are recognised by their words.
    pub(super) fn failure(status: ExitStatus, mut words: String) -> BackupError {
        if words.is_empty() {
            words = format!("it ended with {status}");
        }
        let is = |code, older_words| status.code() == Some(code) || words.contains(older_words);
        if status.code() == Some(3) {
            BackupError::Unread(words)
        } else if is(10, "unable to open config file") {
            BackupError::NoRepository(words)
        } else if is(11, "repository is already locked") {
            BackupError::Locked(words)
        } else if is(12, "wrong password or no key") {
            BackupError::WrongKey
        } else if words.contains("invalid backend") {
            BackupError::Refused("restic does not know this kind of address: for SSH, put sftp: before it, as in sftp:root@nas:/bramble".into())
        } else {
            BackupError::Restic(words)
        }
    }
}

/// Turns an error line of a command with `--json` into the form that it has without that option. `None` if
/// the line is no such error.
fn plain_text(line: &str) -> Option<String> {
    let json: Value = serde_json::from_str(line).ok()?;
    if json["message_type"] == "exit_error" {
        let message = json["message"].as_str()?.lines().next()?;
        return Some(format!("Fatal: {}", message.trim_start_matches("Fatal: ")));
    }
    let cause = json["error"]["message"].as_str().unwrap_or("cannot be read");
    Some(format!("{}: {cause}", json["item"].as_str()?))
}

//! Runs the commands of `bramble alert`.
//!
//! They run in the daemon, so that a test message meets the same sandbox and network as a real one. A command
//! reads the settings from the replicated state, changes a copy, and commits that. An address is saved only
//! after a test message to it has been delivered.

use std::fmt::Write as _;
use std::sync::Arc;

use bramble_base::human::{human_table, human_time, parse};
use bramble_cluster::client::wire::WireError;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::acknowledge::{self, ACKNOWLEDGEMENTS_MAX, AckAction};
use super::executable::SendError;
use super::message::AlertMessage;
use super::rules::{AlertRule, NEVER_S, OTHER_DELAY_S, URGENT_DELAY_S_MAX};
use super::sender::AlertSender;
use super::settings::AlertSettings;
use super::state::AlertState;
use super::target::{AlertTarget, WebAddress};
use crate::document::Status;
use crate::findings::FindingKind;

const TARGETS_MAX: usize = 16;

/// What the command line sends to the daemon.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertCommand {
    Add(AlertTarget),
    /// Takes the number of an address, or the address.
    Remove(String),
    /// Sets the address that gets a regular sign of life, or switches that off.
    Heartbeat(Option<WebAddress>),
    /// Sets how long a finding must last for its alert. Without a time, the default applies again.
    Delay {
        finding: String,
        delay_s: Option<u64>,
    },
    Acknowledge {
        finding: String,
        subject: Option<String>,
        undo: bool,
    },
    ListFindings,
    Test,
    List,
}

#[derive(Debug, thiserror::Error)]
pub enum AlertError {
    #[error("the test message did not arrive, so the address was not saved: {0}")]
    Undelivered(#[from] SendError),
    #[error("there are {TARGETS_MAX} addresses already: remove one with `bramble alert rm NUMBER`")]
    TooMany,
    #[error("there is no such address: `bramble alert ls` lists them")]
    UnknownTarget,
    #[error("there is no alert {0:?}: `bramble alert ls` lists them")]
    UnknownFinding(String),
    #[error("the status has no such finding now: `bramble alert ack` lists the findings")]
    AbsentFinding,
    #[error("a finding with the urgency ACT cannot be acknowledged: {0}")]
    Urgent(String),
    #[error("at most {ACKNOWLEDGEMENTS_MAX} findings can be acknowledged")]
    TooManyAcknowledgements,
    #[error("alerts go nowhere yet: add an address, for example with `bramble alert to ntfy`")]
    NoTargets,
    #[error("not all test messages arrived:\n{0}")]
    TestFailed(String),
    #[error(transparent)]
    Cluster(#[from] WireError),
}

pub struct AlertCommands {
    pub state: Arc<AlertState>,
    pub sender: Arc<dyn AlertSender>,
}

impl AlertCommands {
    /// Returns the text for the administrator.
    pub async fn run(&self, command: AlertCommand, status: &Status) -> Result<String, AlertError> {
        let records = &*self.state.records;

        // Catch up with the leader, which needs a quorum. Listing and testing also work without one, from the
        // local copy.
        if status.cluster.quorum
            || !matches!(
                command,
                AlertCommand::List | AlertCommand::ListFindings | AlertCommand::Test
            )
        {
            records.refresh().await?;
        }

        let mut record = self.state.settings()?;
        let settings = &mut record.value;
        let text = match command {
            AlertCommand::Add(target) => self.add(settings, target, status).await?,
            AlertCommand::Remove(text) => remove(settings, &text)?,
            AlertCommand::Heartbeat(Some(address)) => {
                let target = AlertTarget::Webhook(address.clone());
                self.sender
                    .send(&target, &AlertMessage::heartbeat(status))
                    .await?;
                settings.heartbeat = Some(address);
                "The address has taken a heartbeat. It gets one every five minutes while the cluster works."
                    .into()
            }
            AlertCommand::Heartbeat(None) => {
                settings.heartbeat = None;
                "The heartbeat is off.".into()
            }
            AlertCommand::Delay { finding, delay_s } => set_delay(settings, &finding, delay_s)?,
            AlertCommand::Acknowledge {
                finding,
                subject,
                undo,
            } => {
                let mut known = self.state.acknowledgements()?;
                let action = if undo {
                    AckAction::Undo
                } else {
                    AckAction::Acknowledge
                };
                let text =
                    acknowledge::change(&mut known.value, status, &finding, subject.as_deref(), action)?;
                records.commit(&mut known).await?;
                text
            }
            AlertCommand::ListFindings => acknowledge::list(status),
            AlertCommand::Test => self.test(settings, status).await?,
            AlertCommand::List => list(settings),
        };

        // This commits nothing if the settings are unchanged.
        records.commit(&mut record).await?;
        Ok(text)
    }

    /// Tests the target, and adds it. A known address keeps its number, and gets the new login or mail
    /// account.
    async fn add(
        &self,
        settings: &mut AlertSettings,
        target: AlertTarget,
        status: &Status,
    ) -> Result<String, AlertError> {
        let number = match settings.number_of(&target) {
            Some(number) => number,
            None if settings.targets.len() >= TARGETS_MAX => return Err(AlertError::TooMany),
            None => {
                settings.last_number += 1;
                settings.last_number
            }
        };
        self.sender.send(&target, &AlertMessage::test(status)).await?;

        let hint = match &target {
            AlertTarget::Ntfy(address) => &format!(
                "Subscribe to the topic {} in the ntfy app, and check that the test message has reached you.",
                address.path().rsplit('/').next().unwrap_or_default()
            ),
            AlertTarget::Executable(_) => "Each node needs this program at the same path.",
            _ => "Check that the test message has reached you.",
        };
        let text = format!("Alerts now go to {target} (address {number}). {hint}");
        settings.targets.insert(number, target);
        Ok(text)
    }

    /// Sends a test message to all targets and to the address of the heartbeat.
    async fn test(&self, settings: &AlertSettings, status: &Status) -> Result<String, AlertError> {
        let heartbeat = settings.heartbeat.clone().map(AlertTarget::Webhook);
        let targets: Vec<_> = settings.targets.values().chain(&heartbeat).collect();
        if targets.is_empty() {
            return Err(AlertError::NoTargets);
        }

        let message = AlertMessage::test(status);
        let outcomes = join_all(targets.iter().map(|target| self.sender.send(target, &message))).await;
        let lines = targets
            .iter()
            .zip(&outcomes)
            .map(|(target, outcome)| match outcome {
                Ok(()) => format!("sent    {target}"),
                Err(error) => format!("FAILED  {target}: {error}"),
            });
        let text = lines.collect::<Vec<_>>().join("\n");
        if outcomes.iter().all(Result::is_ok) {
            Ok(text)
        } else {
            Err(AlertError::TestFailed(text))
        }
    }
}

/// `text` is the number of an address, or the address.
fn remove(settings: &mut AlertSettings, text: &str) -> Result<String, AlertError> {
    let number = parse::count(text)
        .ok()
        .or_else(|| settings.number_of(&text.parse().ok()?));
    let target = number
        .and_then(|number| settings.targets.remove(&number))
        .ok_or(AlertError::UnknownTarget)?;
    Ok(format!("The address {target} was removed."))
}

/// The rule for a name as the administrator has typed it: in any case, and with `-` or spaces for `_`.
pub(super) fn typed_rule(name: &str) -> Result<AlertRule, AlertError> {
    AlertRule::named(&parse::keyword(name).replace(['-', ' '], "_"))
        .ok_or_else(|| AlertError::UnknownFinding(name.into()))
}

fn set_delay(
    settings: &mut AlertSettings,
    finding: &str,
    delay_s: Option<u64>,
) -> Result<String, AlertError> {
    let rule = typed_rule(finding)?;
    let name = rule.kind.name();
    match delay_s.filter(|delay_s| *delay_s != rule.delay_s) {
        Some(delay_s) => settings.delays_s.insert(name.into(), delay_s),
        None => settings.delays_s.remove(name),
    };
    Ok(match settings.delay_s(&rule) {
        NEVER_S => format!("The alert {name} is off. `bramble alert delay {name} default` switches it on."),
        delay_s => format!("The alert {name} is sent {}.", when(delay_s)),
    })
}

fn when(delay_s: u64) -> String {
    match delay_s {
        NEVER_S => "off".into(),
        0 => "at once".into(),
        _ => format!("after {}", human_time(delay_s)),
    }
}

fn list(settings: &AlertSettings) -> String {
    let mut text = String::new();
    if settings.targets.is_empty() {
        let _ = writeln!(text, "{}", AlertError::NoTargets);
    }
    for (number, target) in &settings.targets {
        let _ = match target {
            AlertTarget::Mail { account, .. } => {
                writeln!(text, "address {number:<9}{target} through {}", account.server)
            }
            _ => writeln!(text, "address {number:<9}{target}"),
        };
    }

    let heartbeat = settings.heartbeat.as_ref().map_or("off", |address| &address.0);
    let _ = writeln!(text, "{:<17}{heartbeat}", "heartbeat");

    // Show the kinds with an alert of their own, and those others whose delay the administrator has set.
    let changed = settings.delays_s.keys().filter_map(|name| AlertRule::named(name));
    let rules = FindingKind::ALL
        .iter()
        .map(|kind| AlertRule::of(*kind))
        .filter(|rule| rule.over.is_some())
        .chain(changed.filter(|rule| rule.over.is_none()));
    let mut rows: Vec<_> = rules
        .map(|rule| [rule.kind.name().into(), when(settings.delay_s(&rule))])
        .collect();
    rows.push([
        "other findings".into(),
        format!("{}, with ACT {}", when(OTHER_DELAY_S), when(URGENT_DELAY_S_MAX)),
    ]);
    format!("{text}\n{}", human_table(&rows, "  ").trim_end())
}

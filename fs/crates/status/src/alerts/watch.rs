//! The periodic check of a node: turns a status into events of alerts, and sends them.
//!
//! The daemon collects a status after each [`AlertWatch::interval`], and calls [`AlertWatch::check`]. Every
//! node times the findings (`tracker.rs`), but a target should get each message once. So there are two
//! histories:
//!
//! - The *cluster's* history is in the replicated state, and only the leader changes it. The leader commits
//!   an event, sends it, and then commits the receipt. If it fails before the receipt, its successor sends a
//!   second message. The other order could lose the only one. A record is accepted only with the next version
//!   number, so a deposed leader cannot overwrite its successor.
//! - A missing quorum cannot be committed. Each node records that one alert in its *own* history, and sends
//!   it itself. `majority.rs` avoids duplicates afterwards.
//!
//! Committing an unchanged record does nothing, so an idle, healthy cluster writes nothing for alerts.
//!
//! The leader also sends the *heartbeat*: a regular message to a service outside of the cluster, which raises
//! the alarm when the messages stop.

use std::sync::Arc;
use std::time::Duration;

use bramble_cluster::client::wire::WireError;
use raftstore::clock::Clock;

use super::history::AlertHistory;
use super::majority::is_left_to_others;
use super::message::AlertMessage;
use super::outbox::AlertOutbox;
use super::rules::AlertRule;
use super::sender::AlertSender;
use super::settings::AlertSettings;
use super::state::AlertState;
use super::target::AlertTarget;
use super::tracker::AlertTracker;
use crate::document::Status;
use crate::findings::FindingKind;

const CHECK_INTERVAL_S: u64 = 20;
/// The interval while a finding has just begun or ended.
const CHANGING_INTERVAL_S: u64 = 5;
/// While a target seems out of reach, probes hold back the alert about a lost majority. They stop this long
/// after its delay, in case they fail where a message would pass.
const PROBING_S_MAX: u64 = 600;
const HEARTBEAT_INTERVAL_S: u64 = 300;
const HEARTBEAT_RETRY_S: u64 = 60;
/// A home connection drops for a moment now and then. `status` reports the heartbeat after this many failures in a row.
const HEARTBEAT_FAILURES_MIN: u32 = 5;

pub struct AlertWatch {
    state: Arc<AlertState>,
    sender: Arc<dyn AlertSender>,
    clock: Arc<dyn Clock>,
    tracker: AlertTracker,
    own_outbox: AlertOutbox,
    cluster_outbox: AlertOutbox,
    /// When the next heartbeat is due, by the monotonic clock.
    heartbeat_at_s: u64,
    heartbeat_failures: u32,
}

impl AlertWatch {
    #[must_use]
    pub fn new(state: Arc<AlertState>, sender: Arc<dyn AlertSender>, clock: Arc<dyn Clock>) -> Self {
        state.majority.lock().kept_since_s = Some(clock.monotonic().since_start().as_secs());
        Self {
            state,
            sender,
            clock,
            tracker: AlertTracker::default(),
            own_outbox: AlertOutbox::default(),
            cluster_outbox: AlertOutbox::default(),
            heartbeat_at_s: 0,
            heartbeat_failures: 0,
        }
    }

    /// The time until the next check. It is no longer than the shortest delay that the administrator has set,
    /// but at least a second.
    #[must_use]
    pub fn interval(&self) -> Duration {
        let usual_s = if self.tracker.is_changing() {
            CHANGING_INTERVAL_S
        } else {
            CHECK_INTERVAL_S
        };
        let delays_s = self
            .state
            .settings()
            .map(|settings| settings.value.delays_s)
            .unwrap_or_default();
        Duration::from_secs(delays_s.into_values().fold(usual_s, u64::min).max(1))
    }

    /// Whether this node has an open alert about a missing quorum.
    #[must_use]
    pub fn has_own_alert(&self) -> bool {
        !self.state.own_history().open.is_empty()
    }

    /// Never fails. If this node could not send an alert, its next status has a warning that says why.
    pub async fn check(&mut self, status: &Status) {
        let warning = match self.record_and_send(status).await {
            Ok(settings) => self.missing_executable(&settings).await,
            Err(error) => Some(format!("alerts cannot be sent: {error}")),
        };
        *self.state.warning.lock() = warning;
    }

    async fn record_and_send(&mut self, status: &Status) -> Result<AlertSettings, WireError> {
        let settings = self.state.settings()?.value;
        let cluster = self.state.cluster_history()?.value;
        let own = self.state.own_history();
        let now_s = self.clock.monotonic().since_start().as_secs();
        self.tracker
            .observe(status, own.open.iter().chain(&cluster.open), now_s);
        self.watch_majority(status, &settings, own, now_s).await;

        let leads = status.cluster.quorum && status.cluster.leader.as_ref() == Some(&status.node.name);
        if leads && let Err(error) = self.lead(status, &settings, now_s).await {
            tracing::warn!(%error, "cannot record the alerts; the next check tries again");
        }
        Ok(settings)
    }

    /// Records and sends the alert `no_quorum`, with this node's `own` history.
    async fn watch_majority(
        &mut self,
        status: &Status,
        settings: &AlertSettings,
        mut own: AlertHistory,
        now_s: u64,
    ) {
        if let Some((outage_s, rule)) = self
            .tracker
            .outage_s()
            .zip(AlertRule::named(FindingKind::NoQuorum.name()))
        {
            let delay_s = settings.delay_s(&rule);
            if outage_s >= delay_s {
                self.state.majority.lock().kept_since_s = Some(now_s);
            }

            // Begin to probe before the alert is due, so that a dead network is known by then.
            if (delay_s / 2..delay_s.saturating_add(PROBING_S_MAX)).contains(&outage_s) {
                self.own_outbox.probe(&*self.sender, settings, &own, now_s).await;
            }
        }

        // Take the age first, because `record` may close the alert.
        let age_s = own
            .open
            .first()
            .map(|open| self.tracker.age_s(open, &own, self.clock.wall().sec));
        self.record(status, settings, &mut own, |name| {
            name == FindingKind::NoQuorum.name()
        });

        if !own.open.is_empty() {
            self.state.majority.lock().alerted_at_s = Some(now_s);
        } else if age_s.is_some_and(|age_s| is_left_to_others(status, age_s)) {
            own.withdraw_last_alert();
        }
        // Send before saving, because a hanging device may be why there is no quorum.
        self.own_outbox
            .send(&*self.sender, settings, &mut own, &self.tracker, status, now_s)
            .await;
        self.state.set_own_history(own).await;
    }

    /// The leader's part: removes expired acknowledgements, records and sends all other alerts, and sends the
    /// heartbeat.
    async fn lead(&mut self, status: &Status, settings: &AlertSettings, now_s: u64) -> Result<(), WireError> {
        let records = Arc::clone(&self.state.records);
        // A new leader may not have applied the last receipts of its predecessor yet.
        records.refresh().await?;
        let mut history = self.state.cluster_history()?;

        let mut known = self.state.acknowledgements()?;
        known.value.retain(|known| !self.tracker.has_expired(known));
        records.commit(&mut known).await?;
        // An acknowledged alert closes without a message, so that a worse finding opens a new one.
        history
            .value
            .open
            .retain(|open| !self.tracker.is_acknowledged(open));
        self.record(status, settings, &mut history.value, |name| {
            name != FindingKind::NoQuorum.name()
        });
        records.commit(&mut history).await?;

        self.cluster_outbox
            .send(
                &*self.sender,
                settings,
                &mut history.value,
                &self.tracker,
                status,
                now_s,
            )
            .await;
        records.commit(&mut history).await?;

        self.beat(status, settings, &mut history.value, now_s).await;
        records.commit(&mut history).await
    }

    /// Records the events of the findings that belong into this history.
    fn record(
        &self,
        status: &Status,
        settings: &AlertSettings,
        history: &mut AlertHistory,
        belongs: fn(&str) -> bool,
    ) {
        history.follow(settings);
        let at_s = self.clock.wall().sec;
        let over = self.tracker.over(status, settings, history, at_s);
        let due = self.tracker.due(status, settings, at_s);
        for event in over.into_iter().chain(due).filter(|event| belongs(&event.name)) {
            history.record(event);
        }
    }

    /// Sends the heartbeat if it is due.
    async fn beat(
        &mut self,
        status: &Status,
        settings: &AlertSettings,
        history: &mut AlertHistory,
        now_s: u64,
    ) {
        let Some(address) = &settings.heartbeat else {
            history.heartbeat_error = None;
            return;
        };
        // A late heartbeat would be a false alarm, so the last check before its time sends it.
        if now_s + CHECK_INTERVAL_S <= self.heartbeat_at_s {
            return;
        }

        let target = AlertTarget::Webhook(address.clone());
        match self.sender.send(&target, &AlertMessage::heartbeat(status)).await {
            Ok(()) => {
                self.heartbeat_failures = 0;
                history.heartbeat_error = None;
                self.heartbeat_at_s = now_s + HEARTBEAT_INTERVAL_S;
            }
            Err(error) => {
                self.heartbeat_failures += 1;
                let mut pause_s = HEARTBEAT_RETRY_S;
                if self.heartbeat_failures >= HEARTBEAT_FAILURES_MIN {
                    history.heartbeat_error.get_or_insert(error.to_string());
                    pause_s = HEARTBEAT_INTERVAL_S;
                }
                self.heartbeat_at_s = now_s + pause_s;
            }
        }
    }

    /// A warning if this machine cannot run the executable of a target. Any node can become the sender, but
    /// the test message has left from only one.
    async fn missing_executable(&self, settings: &AlertSettings) -> Option<String> {
        for (number, target) in &settings.targets {
            if let Err(error) = self.sender.check(target).await {
                return Some(format!("alerts to address {number} cannot be sent: {error}"));
            }
        }
        None
    }
}

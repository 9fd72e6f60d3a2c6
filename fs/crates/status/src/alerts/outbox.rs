//! Sends each target the events that it lacks, and tries again after a failure without flooding the target.
//!
//! Each check of `watch.rs` calls `AlertOutbox::send` with a history. The history has a receipt for each
//! target: the number of events that the target has received. The outbox itself lies in memory, and adds the
//! pauses.
//!
//! - A receipt advances only after the delivery, so a failure repeats a message and loses none.
//! - After a failure, the pause doubles. Events that have piled up leave as one message, a *digest*.
//! - Targets are independent: the failure of one does not keep a message from another.

use std::collections::BTreeMap;

use bramble_base::backoff::next_backoff;
use futures::future::join_all;

use super::history::{AlertHistory, AlertReceipt};
use super::message::AlertMessage;
use super::sender::AlertSender;
use super::settings::AlertSettings;
use super::target::AlertTarget;
use super::tracker::AlertTracker;
use crate::document::{Status, Urgency};

/// More events than this go into one message.
const SEPARATE_EVENTS_MAX: usize = 3;
/// The pause after a failure doubles from the first value up to the second.
const RETRY_S_MIN: u64 = 10;
const RETRY_S_MAX: u64 = 900;
/// For how long a failed probe holds an alert back. This covers the time until the next probe, and the time
/// that the nodes need to find each other when the network returns.
const RECONNECT_S: u64 = 45;

/// By the number of each target.
#[derive(Default)]
pub(super) struct AlertOutbox(BTreeMap<u64, TargetProgress>);

#[derive(Default)]
struct TargetProgress {
    /// A copy of the history's receipt. It is ahead while the history cannot be saved. Without it, each check
    /// would then send the same message.
    receipt: AlertReceipt,
    pause_s: u64,
    /// By the monotonic clock, like all times here.
    retry_at_s: u64,
    /// Until then, a problem that is still present is not reported.
    held_until_s: u64,
}

impl AlertOutbox {
    /// While this node has no majority: tests whether the targets that still lack the alert can be reached,
    /// and holds the alert back for those that cannot. Otherwise it would leave in the seconds between the
    /// return of the network and the return of the majority, when it is about to become untrue.
    pub(super) async fn probe(
        &mut self,
        sender: &dyn AlertSender,
        settings: &AlertSettings,
        history: &AlertHistory,
        now_s: u64,
    ) {
        let has_alert = |number| {
            !history.open.is_empty()
                && history
                    .receipts
                    .get(number)
                    .is_some_and(|receipt| receipt.count == history.count)
        };

        let waiting = settings.targets.iter().filter(|(number, _)| !has_alert(*number));
        let probes = waiting.map(|(number, target)| async move { (*number, sender.reaches(target).await) });
        for (number, is_reached) in join_all(probes).await {
            if !is_reached {
                self.0.entry(number).or_default().held_until_s = now_s + RECONNECT_S;
            }
        }
    }

    /// Sends to all addresses at the same time, and updates their receipts in `history`.
    pub(super) async fn send(
        &mut self,
        sender: &dyn AlertSender,
        settings: &AlertSettings,
        history: &mut AlertHistory,
        tracker: &AlertTracker,
        status: &Status,
        now_s: u64,
    ) {
        self.0.retain(|number, _| settings.targets.contains_key(number));

        // Take over the receipts of the history. One that is ahead means that another leader has reached the
        // target, so the pause ends.
        for (number, receipt) in &history.receipts {
            let progress = self.0.entry(*number).or_default();
            if receipt.count > progress.receipt.count {
                progress.pause_s = 0;
                progress.retry_at_s = 0;
            }
            if receipt.count >= progress.receipt.count {
                progress.receipt = receipt.clone();
            }
        }

        let sending = self.0.iter_mut().filter_map(|(number, progress)| {
            let target = settings.targets.get(number)?;
            (progress.receipt.count < history.count && now_s >= progress.retry_at_s).then(|| {
                // Hide this target's own failure, or the message would tell its reader that it does not
                // arrive.
                let mut status = status.clone();
                let history = &*history;
                status
                    .alerts
                    .targets
                    .retain(|shown| shown.label != target.label(*number));
                async move {
                    progress
                        .send(sender, target, history, tracker, &status, now_s)
                        .await
                }
            })
        });
        join_all(sending).await;

        history.receipts = self
            .0
            .iter()
            .map(|(number, progress)| (*number, progress.receipt.clone()))
            .collect();
    }
}

impl TargetProgress {
    /// Sends the events that this target lacks, unless they must wait.
    async fn send(
        &mut self,
        sender: &dyn AlertSender,
        target: &AlertTarget,
        history: &AlertHistory,
        tracker: &AlertTracker,
        status: &Status,
        now_s: u64,
    ) {
        let events = history.after(self.receipt.count);
        let must_wait = if events.iter().any(|event| tracker.is_present(event)) {
            now_s < self.held_until_s
        } else {
            // The problem has gone before its alert could be sent. Wait for the event of its end, so that one
            // message has both.
            events.iter().any(|event| tracker.is_ending(event, history))
        };
        if must_wait {
            return;
        }

        let is_outdated = events
            .iter()
            .any(|event| event.urgency > Urgency::Ok && !tracker.is_present(event));
        let is_digest = is_outdated || events.len() > SEPARATE_EVENTS_MAX || self.receipt.error.is_some();

        // The count before the first of these events. It is above the receipt if the history has dropped
        // events.
        let mut count = history.count.saturating_sub(events.len() as u64);
        for events in events.chunks(if is_digest { usize::MAX } else { 1 }) {
            if let Err(error) = sender
                .send(target, &AlertMessage::of(events, is_outdated, status))
                .await
            {
                self.pause_s = next_backoff(self.pause_s, RETRY_S_MIN, RETRY_S_MAX);
                self.retry_at_s = now_s + self.pause_s;
                tracing::warn!(%error, to = target.kind(), retry_s = self.pause_s, "cannot send an alert");
                self.receipt.error = Some(error.to_string());
                return;
            }
            count += events.len() as u64;
            self.receipt = AlertReceipt { count, error: None };
            self.pause_s = 0;
        }
    }
}

//! Sends each address the events that it lacks, and tries again without a flood.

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
/// Covers the time until the next probe, and the time that the nodes need to find each other when the network returns.
const RECONNECT_S: u64 = 45;

#[derive(Default)]
pub(super) struct AlertOutbox(BTreeMap<u64, TargetProgress>);

#[derive(Default)]
struct TargetProgress {
    /// Ahead of the history while that cannot be saved. Without it, each check would send the same message.
    receipt: AlertReceipt,
    pause_s: u64,
    retry_at_s: u64,
    /// Until then, a problem that is still present is not reported.
    held_until_s: u64,
}

impl AlertOutbox {
    /// Holds back the alert for each address that is out of reach. Otherwise the alert would leave in the seconds
    /// between the return of the network and the return of the majority.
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
        for (number, receipt) in &history.receipts {
            let progress = self.0.entry(*number).or_default();
            if receipt.count > progress.receipt.count {
                (progress.pause_s, progress.retry_at_s) = (0, 0);
            }
            if receipt.count >= progress.receipt.count {
                progress.receipt = receipt.clone();
            }
        }
        let sending = self.0.iter_mut().filter_map(|(number, progress)| {
            let target = settings.targets.get(number)?;
            (progress.receipt.count < history.count && now_s >= progress.retry_at_s).then(|| {
                // A message must not tell its reader that it does not arrive.
                let (mut status, history) = (status.clone(), &*history);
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
            // A late alert must arrive together with its end.
            events.iter().any(|event| tracker.is_ending(event, history))
        };
        if must_wait {
            return;
        }
        let is_outdated = events
            .iter()
            .any(|event| event.urgency > Urgency::Ok && !tracker.is_present(event));
        let is_digest = is_outdated || events.len() > SEPARATE_EVENTS_MAX || self.receipt.error.is_some();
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
            (self.receipt, self.pause_s) = (AlertReceipt { count, error: None }, 0);
        }
    }
}

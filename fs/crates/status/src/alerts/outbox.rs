//! Sends each address the events that it lacks, and tries again without a flood.

use std::collections::BTreeMap;

use bramble_base::backoff::next_backoff;
use futures::future::join_all;

use super::history::{AlertHistory, AlertReceipt};
use super::message::AlertMessage;
use super::sender::AlertSender;
use super::settings::AlertSettings;
use super::target::AlertTarget;
use crate::document::Status;

/// More events than this go into one message.
const SEPARATE_EVENTS_MAX: usize = 3;
/// The pause after a failure doubles from the first value up to the second.
const RETRY_S_MIN: u64 = 10;
const RETRY_S_MAX: u64 = 900;

#[derive(Default)]
pub(super) struct AlertOutbox(BTreeMap<u64, TargetProgress>);

#[derive(Default)]
struct TargetProgress {
    /// Ahead of the history while that cannot be saved. Without it, each check would send the same message.
    receipt: AlertReceipt,
    pause_s: u64,
    retry_at_s: u64,
}

impl AlertOutbox {
    /// Sends to all addresses at the same time, and updates their receipts in `history`.
    pub(super) async fn send(
        &mut self,
        sender: &dyn AlertSender,
        settings: &AlertSettings,
        history: &mut AlertHistory,
        status: &Status,
        now_s: u64,
    ) {
        self.0.retain(|number, _| settings.targets.contains_key(number));
        for (number, receipt) in &history.receipts {
            let progress = self.0.entry(*number).or_default();
            if receipt.count >= progress.receipt.count {
                progress.receipt = receipt.clone();
            }
        }
        let sending = self.0.iter_mut().filter_map(|(number, progress)| {
            let target = settings.targets.get(number)?;
            (now_s >= progress.retry_at_s).then_some(progress.send(sender, target, history, status, now_s))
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
        status: &Status,
        now_s: u64,
    ) {
        let events = history.after(self.receipt.count);
        // A late alert must arrive together with its end.
        let is_digest = events.len() > SEPARATE_EVENTS_MAX || self.receipt.error.is_some();
        let mut count = history.count.saturating_sub(events.len() as u64);
        for events in events.chunks(if is_digest { usize::MAX } else { 1 }) {
            if let Err(error) = sender.send(target, &AlertMessage::of(events, status)).await {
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

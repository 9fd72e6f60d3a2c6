//! Where the settings and the histories of alerts are kept.
//!
//! The settings and the cluster's history are shared records. A missing quorum cannot be recorded there, so each node has
//! a history of its own for that.

use std::sync::Arc;

use bramble_cluster::client::wire::WireError;
use bramble_cluster::shared_records::SharedRecords;
use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use parking_lot::Mutex;
use raftstore::meta::{RecordCopy, record_names};

use super::history::AlertHistory;
use super::majority::{MajorityReport, MajorityTimes};
use super::settings::AlertSettings;
use crate::document::{AlertsStatus, TargetStatus};
use crate::findings::Acknowledgement;

const EVENTS_SHOWN: usize = 20;

pub struct AlertState {
    pub(super) records: Arc<dyn SharedRecords>,
    layout: Layout,
    own: Mutex<AlertHistory>,
    pub(super) majority: Mutex<MajorityTimes>,
    pub(super) warning: Mutex<Option<String>>,
}

impl AlertState {
    /// Blocks.
    #[must_use]
    pub fn load(records: Arc<dyn SharedRecords>, layout: Layout) -> Self {
        let own = files::read_json(&**layout.disk(), &layout.alerts()).unwrap_or_default();
        Self {
            records,
            layout,
            own: Mutex::new(own),
            majority: Mutex::default(),
            warning: Mutex::default(),
        }
    }

    pub(super) fn settings(&self) -> Result<RecordCopy<AlertSettings>, WireError> {
        self.records.copy(record_names::ALERT_SETTINGS)
    }

    pub(super) fn cluster_history(&self) -> Result<RecordCopy<AlertHistory>, WireError> {
        self.records.copy(record_names::ALERT_HISTORY)
    }

    pub(super) fn acknowledgements(&self) -> Result<RecordCopy<Vec<Acknowledgement>>, WireError> {
        self.records.copy(record_names::ALERT_ACKNOWLEDGEMENTS)
    }

    pub(crate) fn majority_report(&self, now_s: u64) -> MajorityReport {
        self.majority.lock().report(now_s)
    }

    pub(super) fn own_history(&self) -> AlertHistory {
        self.own.lock().clone()
    }

    pub(super) async fn set_own_history(&self, history: AlertHistory) {
        if std::mem::replace(&mut *self.own.lock(), history.clone()) == history {
            return;
        }
        let layout = self.layout.clone();
        let save = move || files::replace_json(&**layout.disk(), &layout.alerts(), &history);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(save).await {
            tracing::warn!(%error, "cannot save this node's alerts; a restart may repeat one");
        }
    }

    /// Why this node could not send an alert if it had to.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        self.warning.lock().clone()
    }

    /// Empty if the records cannot be read. [`AlertState::warning`] then says so.
    #[must_use]
    pub fn status(&self) -> AlertsStatus {
        self.status_with(false)
    }

    pub(crate) fn status_with(&self, has_all_events: bool) -> AlertsStatus {
        let events_max = if has_all_events { usize::MAX } else { EVENTS_SHOWN };
        let (Ok(settings), Ok(cluster)) = (self.settings(), self.cluster_history()) else {
            return AlertsStatus::default();
        };
        let (settings, cluster, own) = (settings.value, cluster.value, self.own_history());
        let targets = settings.targets.iter().map(|(number, target)| TargetStatus {
            label: target.label(*number),
            error: [&cluster, &own]
                .iter()
                .find_map(|history| history.receipts.get(number)?.error.clone()),
        });
        let heartbeat = settings.heartbeat.as_ref().map(|_| TargetStatus {
            label: "the heartbeat address".into(),
            error: cluster.heartbeat_error.clone(),
        });
        let targets = targets.chain(heartbeat).collect();
        let mut events: Vec<_> = cluster.events.into_iter().chain(own.events).collect();
        events.sort_by_key(|event| event.at_s);
        AlertsStatus {
            targets,
            acknowledgements: self
                .acknowledgements()
                .map(|known| known.value)
                .unwrap_or_default(),
            events: events.into_iter().rev().take(events_max).collect(),
        }
    }
}

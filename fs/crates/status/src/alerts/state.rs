//! Where the settings and the histories of alerts are kept.
//!
//! The settings, the acknowledgements and the cluster's history are *shared records*: small named values in
//! the replicated state. Each node reads its local copy, and a change needs a quorum. So the alert about a
//! missing quorum cannot be recorded there. For that one alert, each node has a history of its *own*, in a
//! file of its store.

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

/// Which events of alerts a status has.
#[derive(Clone, Copy)]
pub(crate) enum ListedAlerts {
    Newest,
    All,
}

/// Shared by the periodic check, the commands and the inspector.
pub struct AlertState {
    pub(super) records: Arc<dyn SharedRecords>,
    layout: Layout,
    own: Mutex<AlertHistory>,
    pub(super) majority: Mutex<MajorityTimes>,
    pub(super) warning: Mutex<Option<String>>,
}

impl AlertState {
    /// Reads this node's own history. A missing or damaged file gives an empty one. Blocks.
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

    /// Replaces this node's own history, and saves it if it has changed.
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
        self.status_with(ListedAlerts::Newest)
    }

    pub(crate) fn status_with(&self, listed: ListedAlerts) -> AlertsStatus {
        let events_max = match listed {
            ListedAlerts::Newest => EVENTS_SHOWN,
            ListedAlerts::All => usize::MAX,
        };
        let (Ok(settings), Ok(cluster)) = (self.settings(), self.cluster_history()) else {
            return AlertsStatus::default();
        };
        let settings = settings.value;
        let cluster = cluster.value;
        let own = self.own_history();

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

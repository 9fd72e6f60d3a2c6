//! Where the settings and the histories of alerts are kept.
//!
//! The settings and the cluster's history are shared records. A missing quorum cannot be recorded there, so each node has
//! a history of its own for that.

use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::meta::{Op, SHARED_RECORDS_LEVEL, SharedRecord};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::history::AlertHistory;
use super::settings::AlertSettings;
use crate::cluster::client::wire::WireError;
use crate::cluster::system_changes::SystemChanges;
use crate::data_dir::files;
use crate::data_dir::layout::Layout;
use crate::status::document::{AlertsStatus, TargetStatus};

const EVENTS_SHOWN: usize = 20;

#[async_trait::async_trait]
pub trait SharedRecords: Send + Sync + 'static {
    /// Whether the cluster's feature level has shared records.
    fn are_supported(&self) -> bool;

    /// Reads this node's copy, which needs no quorum.
    fn read(&self, name: &str) -> Result<SharedRecord, WireError>;

    /// Brings this node's copy up to date.
    async fn refresh(&self) -> Result<(), WireError>;

    async fn write(&self, name: &str, record: SharedRecord) -> Result<(), WireError>;
}

#[async_trait::async_trait]
impl SharedRecords for SystemChanges {
    fn are_supported(&self) -> bool {
        self.meta
            .reader()
            .feature_level()
            .is_ok_and(|level| level >= SHARED_RECORDS_LEVEL)
    }

    fn read(&self, name: &str) -> Result<SharedRecord, WireError> {
        Ok(self.meta.reader().shared_record(name)?)
    }

    async fn refresh(&self) -> Result<(), WireError> {
        self.catch_up().await
    }

    async fn write(&self, name: &str, record: SharedRecord) -> Result<(), WireError> {
        self.commit(Op::SetRecord {
            name: name.into(),
            record,
        })
        .await
    }
}

/// The JSON value of a shared record, for reading and changing.
pub(super) struct RecordCopy<T> {
    pub(super) value: T,
    name: &'static str,
    version: u64,
    committed: T,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> RecordCopy<T> {
    fn read(records: &dyn SharedRecords, name: &'static str) -> Result<Self, WireError> {
        let SharedRecord { version, value } = records.read(name)?;
        let value = match version {
            0 => T::default(),
            _ => serde_json::from_slice(&value)
                .map_err(|error| WireError::Malformed(format!("{name}: {error}")))?,
        };
        Ok(Self {
            committed: value.clone(),
            value,
            name,
            version,
        })
    }

    /// Commits the value if it has changed. Fails if another writer came first.
    pub(super) async fn commit(&mut self, records: &dyn SharedRecords) -> Result<(), WireError> {
        if self.value != self.committed {
            let value =
                serde_json::to_vec(&self.value).map_err(|error| WireError::Malformed(error.to_string()))?;
            let version = self.version + 1;
            records
                .write(
                    self.name,
                    SharedRecord {
                        version,
                        value: value.into(),
                    },
                )
                .await?;
            (self.version, self.committed) = (version, self.value.clone());
        }
        Ok(())
    }
}

pub struct AlertState {
    pub(super) records: Arc<dyn SharedRecords>,
    layout: Layout,
    own: Mutex<AlertHistory>,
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
            warning: Mutex::default(),
        }
    }

    pub(super) fn settings(&self) -> Result<RecordCopy<AlertSettings>, WireError> {
        RecordCopy::read(&*self.records, "alert-settings")
    }

    pub(super) fn cluster_history(&self) -> Result<RecordCopy<AlertHistory>, WireError> {
        RecordCopy::read(&*self.records, "alert-history")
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
        let (Ok(settings), Ok(cluster)) = (self.settings(), self.cluster_history()) else {
            return AlertsStatus::default();
        };
        let (settings, cluster, own) = (settings.value, cluster.value, self.own_history());
        let targets = settings.targets.iter().map(|(number, target)| TargetStatus {
            label: format!("address {number} ({})", target.kind()),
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
            events: events.into_iter().rev().take(EVENTS_SHOWN).collect(),
        }
    }
}

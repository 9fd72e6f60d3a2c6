//! Reads and changes the shared records of the schedules.

use std::collections::BTreeMap;

use bramble_backend::BackendError;
use bytes::Bytes;
use raftstore::meta::record_names::{SNAPSHOT_LEDGER, SNAPSHOT_SCHEDULES, SNAPSHOTS_HIDDEN};
use raftstore::meta::{
    MetaError, OUTSIDE_NAME, Reader, RecordCopy, RecordError, RecordValue, Refusal, SHARED_RECORD_BYTES_MAX,
    VolumeError,
};
use serde::{Deserialize, Serialize};

use super::ledger::{SnapshotLedger, SnapshotShortage};
use super::value::ScheduleChoice;
use crate::{Volumes, VolumesError};

/// The default schedule of a new cluster. A snapshot holds at most the size of its volume, so these hold at most twice that.
pub const INITIAL_SCHEDULE: &str = "daily:2";

/// The shared records of a new cluster, by their names. They are all its settings, whichever command has created it.
#[must_use]
pub fn initial_records() -> [(&'static str, String); 2] {
    let schedules = serde_json::json!({ "default": INITIAL_SCHEDULE, "is_initial": true, "volumes": {} });
    [
        (SNAPSHOTS_HIDDEN, "true".into()),
        (SNAPSHOT_SCHEDULES, schedules.to_string()),
    ]
}

/// Whether the record of the schedules is still that of a new cluster.
#[must_use]
pub fn is_initial_schedule_record(record: &[u8]) -> bool {
    serde_json::from_slice(record)
        .is_ok_and(|table: ScheduleTable| table.is_initial && table.volumes.is_empty())
}

impl From<RecordError> for VolumesError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Unreadable(error) => error.into(),
            RecordError::Malformed(..) => VolumeError::BadOption(error.to_string()).into(),
        }
    }
}

/// All schedules. They are text, so that a period of a later version does not make the others unreadable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ScheduleTable {
    /// For volumes that have no schedule of their own.
    pub(crate) default: Option<String>,
    /// Nobody has chosen `default`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_initial: bool,
    /// By the volume's name. An entry stays as long as the volume or one of its snapshots exists.
    pub(crate) volumes: BTreeMap<String, String>,
}

impl SnapshotShortage {
    /// Empty if the record cannot be read. The scheduler logs the error.
    #[must_use]
    pub fn read(reader: &Reader) -> Self {
        let ledger = reader.record_copy::<SnapshotLedger>(SNAPSHOT_LEDGER);
        ledger.map(|ledger| ledger.value.shortage).unwrap_or_default()
    }
}

impl ScheduleTable {
    pub(crate) fn read(reader: &Reader) -> Result<Self, RecordError> {
        Ok(reader.record_copy(SNAPSHOT_SCHEDULES)?.value)
    }

    /// Empty if the record cannot be read, because Docker must get its volumes all the same. The scheduler logs the error.
    pub(crate) fn read_or_empty(reader: &Reader) -> Self {
        Self::read(reader).unwrap_or_default()
    }

    /// The schedule that holds for a volume.
    pub(crate) fn of(&self, volume: &str) -> Option<&String> {
        self.volumes.get(volume).or(self.default.as_ref())
    }

    /// Checks the option `snapshots` of a request to create a volume.
    pub(crate) fn check_new(
        reader: &Reader,
        volume: &str,
        choice: &ScheduleChoice,
    ) -> Result<(), VolumesError> {
        // A volume without an entry gets the schedule, because an earlier attempt may have ended between its two steps.
        let own = Self::read(reader)?.volumes.remove(volume);
        if own.is_some() && own != stored_text(choice) && reader.volume(volume)?.is_some() {
            let (name, option) = (volume.to_owned(), "schedule".into());
            return Err(VolumeError::Differs { name, option }.into());
        }
        Ok(())
    }
}

fn stored_text(choice: &ScheduleChoice) -> Option<String> {
    match choice {
        ScheduleChoice::Default => None,
        ScheduleChoice::Own(schedule) => Some(schedule.to_string()),
    }
}

impl Volumes {
    /// Sets whether the root's listing leaves the directory of the snapshots out.
    pub async fn hide_snapshots(&self, is_hidden: bool) -> Result<(), VolumesError> {
        self.change_record(SNAPSHOTS_HIDDEN, |value| *value = is_hidden)
            .await
    }

    /// Gives a volume a schedule of its own, or lets it follow the default again.
    pub async fn set_schedule(&self, volume: &str, choice: &ScheduleChoice) -> Result<(), VolumesError> {
        let reader = self.reader().await?;
        if volume != OUTSIDE_NAME && reader.volume(volume)?.is_none() {
            return Err(VolumeError::Unknown(volume.to_owned()).into());
        }
        drop(reader);
        self.change_schedules(|table| match stored_text(choice) {
            Some(text) => drop(table.volumes.insert(volume.to_owned(), text)),
            None => drop(table.volumes.remove(volume)),
        })
        .await
    }

    /// Sets the schedule of all volumes that have none of their own, also of later ones.
    pub async fn set_default_schedule(&self, choice: &ScheduleChoice) -> Result<(), VolumesError> {
        let ScheduleChoice::Own(schedule) = choice else {
            let what = "--all sets the default: give a schedule, such as hourly:24,daily:7,weekly:4, or none";
            return Err(VolumeError::BadOption(what.into()).into());
        };
        let text = (!schedule.0.is_empty()).then(|| schedule.to_string());
        self.change_schedules(|table| (table.default, table.is_initial) = (text.clone(), false))
            .await
    }

    /// Drops the schedule of a volume if nothing is left of the volume.
    pub(crate) async fn drop_unused_schedule(&self, volume: &str) {
        let is_unused = |reader: Reader| {
            ScheduleTable::read_or_empty(&reader).volumes.contains_key(volume)
                && volume != OUTSIDE_NAME
                && matches!(reader.volume(volume), Ok(None))
                && reader.snapshots(Some(volume)).is_ok_and(|left| left.is_empty())
        };
        if is_unused(self.parts.cluster.reader())
            && let Err(error) = self
                .change_schedules(|table| drop(table.volumes.remove(volume)))
                .await
        {
            tracing::warn!(volume, %error, "cannot drop the schedule: a new volume with this name gets it");
        }
    }

    async fn change_schedules(&self, change: impl Fn(&mut ScheduleTable)) -> Result<(), VolumesError> {
        self.change_record(SNAPSHOT_SCHEDULES, change).await
    }

    async fn change_record<T: RecordValue>(
        &self,
        name: &'static str,
        change: impl Fn(&mut T),
    ) -> Result<(), VolumesError> {
        // Each repeat follows the success of another writer.
        loop {
            let mut copy = self.reader().await?.record_copy(name)?;
            change(&mut copy.value);
            if self.commit_record(&mut copy).await? {
                return Ok(());
            }
        }
    }

    /// Returns false if another writer came first.
    pub(super) async fn commit_record<T: RecordValue>(
        &self,
        copy: &mut RecordCopy<T>,
    ) -> Result<bool, VolumesError> {
        let Some(change) = copy.change()? else {
            return Ok(true);
        };
        if change.value.len() > SHARED_RECORD_BYTES_MAX {
            return Err(VolumeError::TooMany("schedules of single volumes".into()).into());
        }
        let op = change.clone().into_op(copy.name);
        match self.parts.cluster.submit(op, Bytes::new()).await {
            Ok(_) => {
                copy.confirm(change);
                Ok(true)
            }
            Err(BackendError::Meta(MetaError::Refused(Refusal::Busy))) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

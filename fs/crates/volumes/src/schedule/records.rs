//! Reads and changes the shared records of the schedules.

use std::collections::BTreeMap;

use bramble_backend::BackendError;
use bytes::Bytes;
use raftstore::meta::{
    HIDDEN_SNAPSHOTS_RECORD, MetaError, Op, Reader, Refusal, SHARED_RECORD_BYTES_MAX, SHARED_RECORDS_LEVEL,
    SharedRecord, VolumeError,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::ledger::{SnapshotLedger, SnapshotShortage};
use super::value::ScheduleChoice;
use crate::{Volumes, VolumesError};

/// The JSON value of a shared record.
pub(crate) trait ScheduleRecord: Default + Serialize + DeserializeOwned {
    const NAME: &'static str;

    /// Returns the value and its version.
    fn read(reader: &Reader) -> Result<(Self, u64), VolumesError> {
        let SharedRecord { version, value } = reader.shared_record(Self::NAME)?;
        if version == 0 {
            return Ok((Self::default(), version));
        }
        Ok((serde_json::from_slice(&value).map_err(Self::malformed)?, version))
    }

    fn malformed(error: serde_json::Error) -> VolumesError {
        let what = format!("the shared record {} is malformed: {error}", Self::NAME);
        VolumeError::BadOption(what).into()
    }
}

/// All schedules. They are text, so that a period of a later version does not make the others unreadable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ScheduleTable {
    /// For volumes that have no schedule of their own.
    pub(crate) default: Option<String>,
    /// By the volume's name. An entry stays as long as the volume or one of its snapshots exists.
    pub(crate) volumes: BTreeMap<String, String>,
}

impl ScheduleRecord for ScheduleTable {
    const NAME: &'static str = "snapshot-schedules";
}

impl ScheduleRecord for SnapshotLedger {
    const NAME: &'static str = "snapshot-ledger";
}

#[derive(Default, Serialize, Deserialize)]
struct HiddenSnapshots(bool);

impl ScheduleRecord for HiddenSnapshots {
    const NAME: &'static str = HIDDEN_SNAPSHOTS_RECORD;
}

impl SnapshotShortage {
    /// Empty if the record cannot be read. The scheduler logs the error.
    #[must_use]
    pub fn read(reader: &Reader) -> Self {
        SnapshotLedger::read(reader).unwrap_or_default().0.shortage
    }
}

impl ScheduleTable {
    /// Empty if the record cannot be read, because Docker must get its volumes all the same. The scheduler logs the error.
    pub(crate) fn read_or_empty(reader: &Reader) -> Self {
        Self::read(reader).map(|(table, _)| table).unwrap_or_default()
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
        check_level(reader)?;
        // A volume without an entry gets the schedule, because an earlier attempt may have ended between its two steps.
        let own = Self::read(reader)?.0.volumes.remove(volume);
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

fn check_level(reader: &Reader) -> Result<(), VolumesError> {
    if reader.feature_level()? < SHARED_RECORDS_LEVEL {
        let what = "schedules need this version of Bramble on all nodes: update the others first";
        return Err(VolumeError::BadOption(what.into()).into());
    }
    Ok(())
}

impl Volumes {
    /// Sets whether the root's listing leaves the directory of the snapshots out.
    pub async fn hide_snapshots(&self, is_hidden: bool) -> Result<(), VolumesError> {
        loop {
            let reader = self.reader().await?;
            check_level(&reader)?;
            if self
                .replace_record(&HiddenSnapshots(is_hidden), HiddenSnapshots::read(&reader)?.1)
                .await?
            {
                return Ok(());
            }
        }
    }

    /// Gives a volume a schedule of its own, or lets it follow the default again.
    pub async fn set_schedule(&self, volume: &str, choice: &ScheduleChoice) -> Result<(), VolumesError> {
        let reader = self.reader().await?;
        check_level(&reader)?;
        if reader.volume(volume)?.is_none() {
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
        check_level(&self.reader().await?)?;
        let text = (!schedule.0.is_empty()).then(|| schedule.to_string());
        self.change_schedules(|table| table.default.clone_from(&text))
            .await
    }

    /// Drops the schedule of a volume if nothing is left of the volume.
    pub(crate) async fn drop_unused_schedule(&self, volume: &str) {
        let is_unused = |reader: Reader| {
            ScheduleTable::read_or_empty(&reader).volumes.contains_key(volume)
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
        // Each repeat follows the success of another writer.
        loop {
            let (old, version) = ScheduleTable::read(&self.reader().await?)?;
            let mut table = old.clone();
            change(&mut table);
            if table == old || self.replace_record(&table, version).await? {
                return Ok(());
            }
        }
    }

    /// Returns false if another writer has replaced `version` first.
    pub(super) async fn replace_record<T: ScheduleRecord>(
        &self,
        value: &T,
        version: u64,
    ) -> Result<bool, VolumesError> {
        let value = Bytes::from(serde_json::to_vec(value).map_err(T::malformed)?);
        if value.len() > SHARED_RECORD_BYTES_MAX {
            return Err(VolumeError::TooMany("schedules of single volumes".into()).into());
        }
        let version = version + 1;
        let op = Op::SetRecord {
            name: T::NAME.into(),
            record: SharedRecord { version, value },
        };
        match self.parts.cluster.submit(op, Bytes::new()).await {
            Ok(_) => Ok(true),
            Err(BackendError::Meta(MetaError::Refused(Refusal::Busy))) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

//! Stores which volume has which snapshot schedule.
//!
//! All schedules are in one *shared record*: a small, named JSON value in the replicated state. It has a
//! default, and an entry for each volume with a schedule of its own. The entry is no part of the volume,
//! because it must outlive it: the snapshots of a removed volume still expire by it.
//!
//! A record has a version, and a write succeeds only if that is still the version which the writer has read.
//! `change_record` repeats a change until it wins. The crate's other shared records are written through it,
//! too.

use std::collections::{BTreeMap, BTreeSet};

use bramble_backend::BackendError;
use bytes::Bytes;
use raftstore::meta::record_names::{SNAPSHOT_SCHEDULES, SNAPSHOTS_HIDDEN};
use raftstore::meta::{
    FIRST_CHANGES_LEVEL, MetaError, OUTSIDE_NAME, Reader, RecordCopy, RecordError, RecordValue, Refusal,
    SHARED_RECORD_BYTES_MAX, VolumeError,
};
use serde::{Deserialize, Serialize};

use super::period::SnapshotPeriod;
use super::value::{ScheduleChoice, SnapshotSchedule};
use crate::{Volumes, VolumesError};

/// The default schedule of each cluster whose administrator has chosen none.
pub const INITIAL_SCHEDULE: &str = "hourly:24,daily:7,weekly:4";

/// The shared records of a new cluster, by their names. They are all its settings, whichever command has
/// created it.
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
    /// The schedule of the volumes that have none of their own. `None` means no snapshots.
    default: Option<String>,
    /// Nobody has chosen `default`. So the leader replaces that of an earlier release with
    /// [`INITIAL_SCHEDULE`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_initial: bool,
    /// By the volume's name. An entry stays as long as the volume or one of its snapshots exists.
    pub(crate) volumes: BTreeMap<String, String>,
    /// How often the administrator has changed the schedule of existing volumes. Their first snapshots follow
    /// at once.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) choices: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// A schedule that cannot be parsed counts as `none`, so it takes and removes nothing. Only a later release
/// can have written it.
fn parse_stored(text: Option<&str>) -> SnapshotSchedule {
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

impl ScheduleTable {
    pub(crate) fn read(reader: &Reader) -> Result<Self, RecordError> {
        Ok(reader.record_copy(SNAPSHOT_SCHEDULES)?.value)
    }

    /// Empty if the record cannot be read, because Docker must get its volumes all the same. The scheduler
    /// logs the error.
    pub(crate) fn read_or_empty(reader: &Reader) -> Self {
        Self::read(reader).unwrap_or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.default_text().is_none() && self.volumes.is_empty()
    }

    pub(crate) fn default_text(&self) -> Option<&str> {
        self.default.as_deref()
    }

    fn text_of(&self, volume: &str) -> Option<&str> {
        self.volumes
            .get(volume)
            .map(String::as_str)
            .or(self.default_text())
    }

    /// The schedule that holds for a volume, unless that is `none`.
    pub(crate) fn shown_for(&self, volume: &str) -> Option<String> {
        self.text_of(volume)
            .filter(|text| *text != "none")
            .map(String::from)
    }

    pub(super) fn schedule_of(&self, volume: &str) -> SnapshotSchedule {
        parse_stored(self.text_of(volume))
    }

    pub(crate) fn takes_snapshots_of(&self, volume: &str) -> bool {
        self.schedule_of(volume).periods().next().is_some()
    }

    /// The periods of which any schedule takes snapshots.
    pub(super) fn periods(&self) -> BTreeSet<SnapshotPeriod> {
        let own = self.volumes.values().map(String::as_str);
        let mut periods = BTreeSet::new();
        for text in own.chain(self.default_text()) {
            periods.extend(parse_stored(Some(text)).periods());
        }
        periods
    }

    fn set(&mut self, volume: &str, choice: &ScheduleChoice) {
        match stored_text(choice) {
            Some(text) => self.volumes.insert(volume.to_owned(), text),
            None => self.volumes.remove(volume),
        };
    }

    /// Checks the option `snapshots` of a request to create a volume. Docker repeats that request for an
    /// existing volume, and it fails only if the volume has another schedule of its own.
    pub(crate) fn check_new(
        reader: &Reader,
        volume: &str,
        choice: &ScheduleChoice,
    ) -> Result<(), VolumesError> {
        // An existing volume without an entry passes, and then gets the schedule. An earlier request may have
        // ended between the creation and the setting of the schedule.
        let own = Self::read(reader)?.volumes.remove(volume);
        if own.is_some() && own != stored_text(choice) && reader.volume(volume)?.is_some() {
            return Err(VolumeError::Differs {
                name: volume.to_owned(),
                option: "schedule".into(),
            }
            .into());
        }
        Ok(())
    }
}

/// A volume's entry in the table. One that follows the default has none.
fn stored_text(choice: &ScheduleChoice) -> Option<String> {
    match choice {
        ScheduleChoice::Default => None,
        ScheduleChoice::Own(schedule) => Some(schedule.to_string()),
    }
}

impl Volumes {
    /// Sets whether a listing of the mount point leaves the directory `.snapshots` out.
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
        self.choose_schedules(|table| table.set(volume, choice)).await
    }

    /// Sets the schedule of a new volume. That does not count as a choice: the volume is still empty, so its
    /// first snapshot waits for the next round.
    pub(crate) async fn set_first_schedule(
        &self,
        volume: &str,
        choice: &ScheduleChoice,
    ) -> Result<(), VolumesError> {
        self.change_schedules(|table| table.set(volume, choice)).await
    }

    /// Sets the schedule of all volumes that have none of their own, also of later ones.
    /// [`ScheduleChoice::Default`] here means [`INITIAL_SCHEDULE`].
    pub async fn set_default_schedule(&self, choice: &ScheduleChoice) -> Result<(), VolumesError> {
        let text = match choice {
            ScheduleChoice::Default => Some(INITIAL_SCHEDULE.to_owned()),
            ScheduleChoice::Own(schedule) if schedule.0.is_empty() => None,
            ScheduleChoice::Own(schedule) => Some(schedule.to_string()),
        };
        self.choose_schedules(|table| {
            table.default.clone_from(&text);
            table.is_initial = *choice == ScheduleChoice::Default;
        })
        .await
    }

    /// If nobody has chosen the default, replaces that of an earlier release with [`INITIAL_SCHEDULE`]. That
    /// waits until all nodes are updated, because a node of 0.7.0 counts each snapshot as used space, and as
    /// leader would let no hourly one expire.
    pub(super) async fn renew_initial_schedule(&self, reader: &Reader) -> Result<(), VolumesError> {
        let mut table = reader.record_copy::<ScheduleTable>(SNAPSHOT_SCHEDULES)?;
        if table.value.is_initial && reader.feature_level()? >= FIRST_CHANGES_LEVEL {
            table.value.default = Some(INITIAL_SCHEDULE.to_owned());
            self.commit_record(&mut table).await?;
        }
        Ok(())
    }

    /// Changes the table, and counts that as a choice of the administrator. The scheduler then takes the
    /// first snapshots at once.
    async fn choose_schedules(&self, change: impl Fn(&mut ScheduleTable)) -> Result<(), VolumesError> {
        self.change_schedules(|table| {
            let earlier = table.clone();
            change(table);
            if *table != earlier {
                table.choices += 1;
            }
        })
        .await
    }

    /// Drops the schedule of a volume if neither the volume nor any of its snapshots is left.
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

    /// Applies `change` to the newest value of a shared record, and commits it. `change` can run several
    /// times.
    pub(crate) async fn change_record<T: RecordValue>(
        &self,
        name: &'static str,
        change: impl Fn(&mut T),
    ) -> Result<(), VolumesError> {
        // The loop needs no limit, because each repeat means that another writer has succeeded.
        loop {
            let mut copy = self.reader().await?.record_copy(name)?;
            change(&mut copy.value);
            if self.commit_record(&mut copy).await? {
                return Ok(());
            }
        }
    }

    /// Commits the changed value of `copy`, if it has changed. Returns false if another writer has changed
    /// the record since `copy` was read.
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

//! Chooses the backups that bring a whole cluster back, for `bramble backup restore --all`.
//!
//! That is the newest backup of each volume, except for volumes that were removed on purpose, whose backups
//! stay in the repository. The *description* of each backup lists all volumes that its cluster had. So a
//! volume counts as removed if a later backup does not list it.
//!
//! Only a later backup of the same cluster is such evidence. A new cluster that uses the same repository also
//! lacks the volumes that nobody has restored yet. The tag `cluster:ID` tells the clusters apart. If no
//! description can be read, no volume counts as removed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bramble_base::human::moment::WantedMoment;

use super::catalog::{BackupCatalog, StoredBackup};
use super::repository::ResticRepository;
use crate::outside::OUTSIDE_NAME;

/// The search for descriptions ends after so many failures. Each can take a minute, and a damaged index makes
/// all of them unreadable.
const UNREADABLE_MAX: usize = 4;

#[derive(Default)]
pub struct RestoreSelection<'a> {
    /// In the order of their restore.
    pub backups: Vec<&'a StoredBackup>,
    /// The volumes that are left out, because the cluster that has saved them has removed them later.
    pub removed: Vec<&'a str>,
    /// The last cluster had these, and the repository has no backup of them.
    pub unsaved: Vec<String>,
    /// The snapshot schedules of the last cluster.
    pub(super) schedules_base64: String,
}

impl<'a> RestoreSelection<'a> {
    /// With `until_s`, it chooses the state up to that time.
    #[must_use]
    pub fn of(catalog: &'a BackupCatalog, repository: &ResticRepository, until_s: Option<i64>) -> Self {
        let mut complete: Vec<_> = catalog.volumes.values().flatten().collect();
        complete.retain(|backup| backup.time.sec <= until_s.unwrap_or(i64::MAX));
        complete.sort_by_key(|backup| Reverse(backup.position()));

        // Find the last readable description of each cluster, with its position in the order of all backups.
        let mut last_of_cluster = BTreeMap::new();
        let mut unreadable = 0;
        for backup in &complete {
            if unreadable < UNREADABLE_MAX && !last_of_cluster.contains_key(&backup.cluster) {
                match repository.description(backup) {
                    Ok(description) => {
                        last_of_cluster.insert(&backup.cluster, (backup.position(), description));
                    }
                    Err(_) => unreadable += 1,
                }
            }
        }

        let names: BTreeSet<_> = complete
            .into_iter()
            .chain(&catalog.incomplete)
            .map(|backup| &backup.volume)
            .collect();
        let wanted = WantedMoment::new(None, until_s);
        let mut selection = Self::default();
        for backup in names.into_iter().filter_map(|name| catalog.best(name, &wanted)) {
            match last_of_cluster.get(&backup.cluster) {
                Some((position, last)) if *position > backup.position() && last.lacks(&backup.volume) => {
                    selection.removed.push(&backup.volume)
                }
                _ => selection.backups.push(backup),
            }
        }

        let (_, last) = last_of_cluster
            .into_values()
            .max_by_key(|(position, _)| *position)
            .unwrap_or_default();
        // If two backups want one path, the first gets it. So what the last cluster had comes first, and
        // volumes come before the files outside of them.
        selection
            .backups
            .sort_by_key(|backup| (last.lacks(&backup.volume), backup.volume == OUTSIDE_NAME));

        let outside = (last.has_outside == Some(true)).then(|| OUTSIDE_NAME.to_owned());
        let expected = last.cluster_volumes.into_iter().chain(outside);
        selection
            .unsaved
            .extend(expected.filter(|name| catalog.best(name, &wanted).is_none()));
        selection.schedules_base64 = last.schedules_base64;
        selection
    }
}

//! Opens or creates the restic repository that the administrator names in `bramble backup to`.
//!
//! This is where a mistake can cost the backups, so the module guards against three:
//!
//! - A repository in the cluster's own filesystem is refused, and one on a node's system disk gets a warning.
//!   Either would be lost together with the files.
//! - If the cluster's repository is on a disk that is not mounted, no new one is created in the empty mount
//!   point.
//! - A repository that has backups already must not lose them to this cluster's rules for deletion
//!   ([`FoundBackups::carry_over`]).

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bramble_data_dir::token::hex;
use rand::TryRng as _;

use super::catalog::BackupCatalog;
use super::error::BackupError;
use super::repository::ResticRepository;
use crate::calls::BackupOverview;
use crate::retention::BackupRetention;
use crate::settings::{BackupPolicy, BackupSettings};

const KEY_BYTES: usize = 20;
/// restic gets less time than at night, because the administrator waits for the answer.
const TIMEOUT_S_MAX: u64 = 60;

#[derive(Debug)]
pub enum RepositoryOrigin {
    Found(FoundBackups),
    Created,
}

/// What an existing repository contains.
#[derive(Debug)]
pub struct FoundBackups {
    pub(super) catalog: BackupCatalog,
    /// The settings that the newest backup records. `None` if it records none, or if a newer backup may be
    /// unreadable.
    pub(super) policy: Option<BackupPolicy>,
}

impl FoundBackups {
    /// Changes the settings so that the next run deletes only what the repository's own rules would delete.
    /// `old` are the cluster's settings so far. Returns whether the deletion was switched off, because these
    /// rules are not certain.
    pub fn carry_over(&self, settings: &mut BackupSettings, old: &BackupSettings) -> bool {
        let catalog = &self.catalog;
        let is_empty = catalog.volumes.is_empty() && catalog.unreadable.is_empty();
        if is_empty || (settings.has_repository_of(old) && settings.key == old.key) {
            return false;
        }

        // A cluster without a repository takes over the recorded rules. Another cluster keeps its own if they
        // are the same, or if none are recorded and its own delete nothing now.
        let is_first = old.repository.is_empty();
        let is_certain = match &self.policy {
            Some(policy) if is_first => {
                settings.adopt(policy.clone());
                true
            }
            Some(policy) => policy.retention == old.retention,
            None => {
                !is_first
                    && catalog
                        .volumes
                        .keys()
                        .all(|name| catalog.expired(name, &old.retention).is_empty())
            }
        };
        if is_certain || settings.retention == BackupRetention::ALL {
            return false;
        }

        settings.retention = BackupRetention::ALL;
        true
    }
}

/// Warns if the repository is on the filesystem of this node's system or store. The repository need not exist
/// yet: then its parent directory counts.
#[must_use]
pub fn own_disk_warning(settings: &BackupSettings, store: &Path) -> Option<String> {
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    let disk = Path::new(settings.local_path()?)
        .ancestors()
        .take(2)
        .find_map(device)?;
    let text =
        "The repository is on a node's own disk, and would be lost with it. Is the other disk mounted?";
    [Path::new("/"), store]
        .map(device)
        .contains(&Some(disk))
        .then(|| text.into())
}

/// Opens the repository in `settings`, or creates it if there is none. Makes a key if the settings have none.
pub fn prepare_repository(
    settings: &mut BackupSettings,
    store: &Path,
    cluster: &BackupOverview,
) -> Result<RepositoryOrigin, BackupError> {
    if let Some(path) = settings.local_path() {
        check_location(Path::new(path), &cluster.mount)?;
    }
    if settings.key.is_empty() {
        let mut key = [0; KEY_BYTES];
        rand::rngs::SysRng.try_fill_bytes(&mut key).map_err(|error| {
            BackupError::Refused(format!("the operating system has no random numbers: {error}"))
        })?;
        settings.key = hex(&key);
    }

    let impatient = BackupSettings {
        timeout_s: settings.timeout_s.min(TIMEOUT_S_MAX),
        ..settings.clone()
    };
    let repository = ResticRepository::new(impatient, store);
    match repository.catalog() {
        Ok(catalog) => {
            let newest = if catalog.unreadable.is_empty() {
                catalog.newest_of_all(None)
            } else {
                None
            };
            let policy = newest.and_then(|backup| repository.description(backup).ok()?.policy);
            Ok(RepositoryOrigin::Found(FoundBackups { catalog, policy }))
        }
        Err(BackupError::NoRepository(_)) => {
            if settings.has_repository_of(&cluster.settings) && own_disk_warning(settings, store).is_some() {
                return Err(BackupError::Refused("the cluster's repository is not at this path, and a new one would be on this node's own disk: mount \
                     the other disk, or run this command on the node that has it".into()));
            }
            // This is safe even if restic was wrong, because `init` refuses to replace a repository.
            repository.run(&["init"])?;
            settings.repositories_created += 1;
            Ok(RepositoryOrigin::Created)
        }
        Err(error) => Err(error),
    }
}

/// Fails unless a local repository, or its parent directory, exists outside of the cluster's `mount`.
fn check_location(path: &Path, mount: &Path) -> Result<(), BackupError> {
    let refuse = |why: String| Err(BackupError::Refused(why));
    let parent = path.parent().unwrap_or(path);
    let Ok(resolved) = path.canonicalize().or_else(|_| parent.canonicalize()) else {
        return refuse(format!(
            "{} does not exist on this node: is the disk mounted?",
            parent.display()
        ));
    };
    if resolved.starts_with(mount) {
        return refuse("a repository on the cluster filesystem would be lost with the cluster: choose another disk or machine".into());
    }
    Ok(())
}

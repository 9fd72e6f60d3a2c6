//! Opens or creates the repository that the administrator has named.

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
/// The administrator waits for the answer.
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
    /// `None` if the newest backup records none, or may be unreadable.
    pub(super) policy: Option<BackupPolicy>,
}

impl FoundBackups {
    /// Changes the settings so that the next run deletes only what the repository's own rules would delete. `old` are the
    /// cluster's settings so far. Returns whether the deletion was switched off, because these rules are not certain.
    pub fn carry_over(&self, settings: &mut BackupSettings, old: &BackupSettings) -> bool {
        let catalog = &self.catalog;
        let is_empty = catalog.volumes.is_empty() && catalog.unreadable.is_empty();
        if is_empty || (settings.has_repository_of(old) && settings.key == old.key) {
            return false;
        }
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
        !is_certain
            && std::mem::replace(&mut settings.retention, BackupRetention::ALL) != BackupRetention::ALL
    }
}

/// Warns if the repository is on the filesystem of this node's system or store. It need not exist yet.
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

/// Makes a key if the settings have none.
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
            let newest = catalog
                .newest_of_all(None)
                .filter(|_| catalog.unreadable.is_empty());
            let policy = newest.and_then(|backup| repository.description(backup).ok()?.policy);
            Ok(RepositoryOrigin::Found(FoundBackups { catalog, policy }))
        }
        Err(BackupError::NoRepository(_)) => {
            if settings.has_repository_of(&cluster.settings) && own_disk_warning(settings, store).is_some() {
                return Err(BackupError::Refused("the cluster's repository is not at this path, and a new one would be on this node's own disk: mount \
                     the other disk, or run this command on the node that has it".into()));
            }
            // `init` refuses to replace a repository.
            repository.run(&["init"])?;
            settings.repositories_created += 1;
            Ok(RepositoryOrigin::Created)
        }
        Err(error) => Err(error),
    }
}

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

//! Opens or creates the repository that the administrator has named.

use std::path::Path;

use rand::TryRngCore as _;

use super::error::BackupError;
use super::repository::ResticRepository;
use crate::backup::settings::BackupSettings;
use crate::data_dir::token::hex;

const KEY_BYTES: usize = 20;
/// The administrator waits for the answer.
const TIMEOUT_S_MAX: u64 = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepositoryOrigin {
    Found,
    Created,
}

/// Makes a key if the settings have none.
pub fn prepare_repository(
    settings: &mut BackupSettings,
    store: &Path,
    mount: &Path,
) -> Result<RepositoryOrigin, BackupError> {
    if let Some(path) = settings.local_path() {
        check_place(Path::new(path), mount)?;
    }
    if settings.key.is_empty() {
        let mut key = [0; KEY_BYTES];
        rand::rngs::OsRng.try_fill_bytes(&mut key).map_err(|error| {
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
        Ok(_) => Ok(RepositoryOrigin::Found),
        Err(error) if error.restic_says("wrong password") => Err(BackupError::WrongKey),
        // `init` refuses to replace a repository.
        Err(error) if error.restic_says("unable to open config file") => {
            repository.run(&["init"]).map(|()| RepositoryOrigin::Created)
        }
        Err(error) => Err(error),
    }
}

fn check_place(path: &Path, mount: &Path) -> Result<(), BackupError> {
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

//! Checks that a volume's directory is on this daemon's mount, before Docker gets its path.
//!
//! **Problem.** Docker binds whatever it finds at the path. If the filesystem is not mounted, or a symbolic
//! link leads elsewhere, a container would write to the local disk, and nobody would notice.
//!
//! **Method.** The check walks from the mount point down to the directory, through the kernel as Docker will.
//! Each step must be a real directory with the mount's device number, and the last must have the volume's
//! inode.
//!
//! The daemon must never wait for its own mount, so a child process makes the calls, and prints
//! [`check_for_parent`]'s result. Without a quorum, that process hangs. So checks have a time limit, and only
//! a few run at once.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_base::mount::{mount_point, probe};
use bramble_base::task;
use tokio::process::Command;
use tokio::sync::Semaphore;

/// If a check takes longer, there is most likely no quorum.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Limit for concurrent checks. A check that hangs occupies a process until there is a quorum again.
const CHECKS_MAX: usize = 4;

/// Why Docker cannot use a directory.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DirectoryError {
    /// The path leads to the local disk or to another mount, not to this daemon's.
    #[error(
        "the filesystem is not mounted at {0}, and files must not go to the local disk instead: `systemctl \
         status bramble` says why"
    )]
    NotMounted(PathBuf),
    /// The volume's directory is missing, or something else has its name.
    #[error("the volume's directory {0} is not there: {1}")]
    NoDirectory(PathBuf, String),
    /// The filesystem does not answer.
    #[error("the filesystem does not answer")]
    Silent,
}

/// The mount below which the volumes' directories are.
#[derive(Debug)]
pub struct VolumeMount {
    mount: PathBuf,
    device: u64,
    checks: std::sync::Arc<Semaphore>,
    /// Whether another process does the check. The process that serves the mount must not use it itself (see
    /// [`probe`]).
    uses_process: bool,
}

impl VolumeMount {
    /// For the filesystem that this daemon has just mounted at `mount`. Fails if no Bramble filesystem is
    /// mounted there.
    pub fn at(mount: &Path) -> Result<Self, DirectoryError> {
        let not_mounted = || DirectoryError::NotMounted(mount.to_owned());
        let device = mount_point::device(mount).map_err(|_| not_mounted())?;
        let tree = Self::new(mount, device.ok_or_else(not_mounted)?);
        Ok(Self {
            uses_process: true,
            ..tree
        })
    }

    /// For a mount that another process serves. All its files have the device number `device` (`st_dev`).
    #[must_use]
    pub fn new(mount: &Path, device: u64) -> Self {
        Self {
            mount: mount.to_owned(),
            device,
            checks: std::sync::Arc::new(Semaphore::new(CHECKS_MAX)),
            uses_process: false,
        }
    }

    /// Converts a path in the filesystem to a path on this machine.
    #[must_use]
    pub fn path(&self, path: &str) -> PathBuf {
        self.mount.join(path)
    }

    /// Like [`VolumeMount::path`], but first checks that the path leads to the directory with the inode
    /// `ino` on this mount, and through no symbolic link.
    pub async fn directory(&self, path: &str, ino: u64) -> Result<PathBuf, DirectoryError> {
        let directory = self.path(path);
        let device = self.device;
        let mount = self.mount.clone();
        let checks = std::sync::Arc::clone(&self.checks);
        let uses_process = self.uses_process;
        let check = async move {
            let permit = checks.acquire_owned().await.map_err(|_| DirectoryError::Silent)?;
            // The check goes through the kernel, like Docker's later access. Its task continues after the
            // timeout, and keeps its permit until the check ends.
            let checking = task::spawn(async move {
                let found = if uses_process {
                    check_in_process(&mount, directory, device).await
                } else {
                    let checking = tokio::task::spawn_blocking(move || check(&mount, directory, device));
                    checking.await.unwrap_or(Err(DirectoryError::Silent))
                };
                drop(permit);
                found
            });
            checking.await.map_err(|_| DirectoryError::Silent)?
        };

        match tokio::time::timeout(CHECK_TIMEOUT, check).await {
            Ok(Ok(found)) if found == ino => Ok(self.path(path)),
            Ok(Ok(_)) => Err(DirectoryError::NoDirectory(
                self.path(path),
                "another directory has its name".into(),
            )),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(DirectoryError::Silent),
        }
    }
}

/// Starts another process that runs [`check_for_parent`], and parses its output.
async fn check_in_process(mount: &Path, directory: PathBuf, device: u64) -> Result<u64, DirectoryError> {
    let output = Command::new(probe::THIS_BINARY)
        .args([probe::COMMAND, "--device", &device.to_string(), "--mount"])
        .arg(mount)
        .arg("--directory")
        .arg(&directory)
        .output()
        .await;
    let output = output.map_err(|_| DirectoryError::Silent)?;

    let said = String::from_utf8_lossy(&output.stdout);
    if let Some(ino) = said.strip_prefix(FOUND).and_then(|ino| ino.trim().parse().ok()) {
        return Ok(ino);
    }
    match said.trim() {
        NOT_MOUNTED => Err(DirectoryError::NotMounted(mount.to_owned())),
        why if output.status.success() => Err(DirectoryError::NoDirectory(directory, why.to_owned())),
        _ => Err(DirectoryError::Silent),
    }
}

/// Output of [`check_for_parent`] if the directory is on the mount. Its inode follows.
const FOUND: &str = "found";
/// Output of [`check_for_parent`] if the filesystem is not mounted.
const NOT_MOUNTED: &str = "not mounted";

/// Checks `directory`, and returns the result as text for the parent process.
#[must_use]
pub fn check_for_parent(mount: &Path, directory: &Path, device: u64) -> String {
    match check(mount, directory.to_owned(), device) {
        Ok(ino) => format!("{FOUND} {ino}"),
        Err(DirectoryError::NoDirectory(_, why)) => why,
        Err(_) => NOT_MOUNTED.to_owned(),
    }
}

/// Returns the inode of `directory`, if each step from `mount` down to it is a directory on `device`.
fn check(mount: &Path, directory: PathBuf, device: u64) -> Result<u64, DirectoryError> {
    let root = std::fs::metadata(mount).map_err(|_| DirectoryError::NotMounted(mount.to_owned()))?;
    if root.dev() != device {
        return Err(DirectoryError::NotMounted(mount.to_owned()));
    }

    let steps: Vec<&Path> = directory.ancestors().take_while(|step| *step != mount).collect();
    let mut ino = root.ino();
    for step in steps.into_iter().rev() {
        let why = match std::fs::symlink_metadata(step) {
            Err(error) => error.to_string(),
            Ok(found) if found.is_symlink() => format!("{} is a symbolic link", step.display()),
            Ok(found) if found.dev() != device => "the path leads to another filesystem".into(),
            Ok(found) if !found.is_dir() => "it is a file".into(),
            Ok(found) => {
                ino = found.ino();
                continue;
            }
        };
        return Err(DirectoryError::NoDirectory(directory.clone(), why));
    }
    Ok(ino)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "files of a test")]
mod tests {
    use super::*;

    fn device_of(path: &Path) -> u64 {
        std::fs::metadata(path).unwrap().dev()
    }

    #[tokio::test]
    async fn only_directories_of_the_mount_are_handed_out() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("volumes/db")).unwrap();
        std::fs::write(dir.path().join("volumes/file"), "x").unwrap();
        std::os::unix::fs::symlink("/proc", dir.path().join("volumes/out")).unwrap();
        std::os::unix::fs::symlink("volumes", dir.path().join("link")).unwrap();
        let ino = std::fs::metadata(dir.path().join("volumes/db")).unwrap().ino();
        let tree = VolumeMount::new(dir.path(), device_of(dir.path()));
        assert_eq!(
            tree.directory("volumes/db", ino).await,
            Ok(dir.path().join("volumes/db"))
        );
        for bad in [
            "volumes/none",
            "volumes/file",
            "volumes/out",
            "link/db",
            "volumes",
        ] {
            let refused = tree.directory(bad, ino).await;
            assert!(
                matches!(refused, Err(DirectoryError::NoDirectory(..))),
                "{bad}: {refused:?}"
            );
        }
    }

    #[tokio::test]
    async fn the_local_disk_is_never_handed_out() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("volumes/db")).unwrap();
        let elsewhere = VolumeMount::new(dir.path(), device_of(Path::new("/proc")));
        let refused = elsewhere.directory("volumes/db", 0).await;
        assert_eq!(refused, Err(DirectoryError::NotMounted(dir.path().into())));
        assert!(VolumeMount::at(dir.path()).is_err(), "nothing is mounted there");
        let directory = dir.path().join("volumes/db");
        assert!(check_for_parent(dir.path(), &directory, device_of(dir.path())).starts_with(FOUND));
        assert_eq!(check_for_parent(dir.path(), &directory, 0), NOT_MOUNTED);
        let none = check_for_parent(dir.path(), &dir.path().join("none"), device_of(dir.path()));
        assert!(none.contains("No such file"), "{none}");
    }
}

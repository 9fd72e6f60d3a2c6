//! What `bramble status` says about the applications that have lost the mount, or a directory of it.
//!
//! The daemon repairs or restarts what it safely can. Its scans and its loop of starts write the names of the
//! remaining applications into [`LostApplications`], which turns them into warnings for the administrator.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// The most names that are listed of one kind. The others are only counted.
const NAMES_MAX: usize = 20;

/// The names of the affected applications, by what they have lost.
#[derive(Debug, Default)]
pub struct LostApplications {
    /// Containers that run with a dead mount.
    pub(crate) containers: Mutex<BTreeSet<String>>,
    /// Processes and bind mounts outside of containers that have a dead mount.
    pub(crate) others: Mutex<BTreeSet<String>>,
    /// Applications that have ended with the mount, and have not run since.
    pub(crate) down: Mutex<BTreeSet<String>>,
    /// Applications that still have a directory which was removed, or replaced by a restore.
    pub(crate) with_removed: Mutex<BTreeSet<String>>,
    pub(crate) fenced_s: Mutex<Option<u64>>,
}

impl LostApplications {
    /// Returns one warning for each kind of loss. But each application that is down has its own, so that the
    /// administrator's acknowledgement of it stays valid when another one returns.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let listed =
            |names: &Mutex<_>| Some(limited(&names.lock()).join(", ")).filter(|names| !names.is_empty());

        let containers = listed(&self.containers).map(|names| {
            format!("these containers cannot use the filesystem until they are restarted: {names}")
        });
        let others = listed(&self.others).map(|names| {
            format!(
                "these programs have lost the filesystem: {names}. Restart them, and repeat a bind mount. In a shell, run \
                 `cd \"$PWD\"`"
            )
        });
        let with_removed = listed(&self.with_removed).map(|names| {
            format!(
                "these programs still have a directory that was removed or restored: {names}. `bramble undelete PATH` brings \
                 a removed one back. Otherwise restart them, and repeat a bind mount. In a shell, run `cd \"$PWD\"`"
            )
        });
        let down = limited(&self.down.lock()).into_iter();
        let down = down.map(|name| format!("{name} had lost the filesystem, and has not run again"));

        containers
            .into_iter()
            .chain(others)
            .chain(with_removed)
            .chain(down)
            .collect()
    }

    /// When this node has last ended its mount after a lost session, in seconds since the boot.
    #[must_use]
    pub fn fenced_s(&self) -> Option<u64> {
        *self.fenced_s.lock()
    }
}

fn limited(names: &BTreeSet<String>) -> Vec<String> {
    let rest = (names.len() > NAMES_MAX).then(|| format!("each of {} more", names.len() - NAMES_MAX));
    names.iter().take(NAMES_MAX).cloned().chain(rest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_programs_beyond_the_limit_share_a_warning() {
        let lost = LostApplications::default();
        lost.down
            .lock()
            .extend((0..NAMES_MAX + 2).map(|number| format!("job{number}")));
        let warnings = lost.warnings();
        assert_eq!(warnings.len(), NAMES_MAX + 1);
        assert!(warnings[NAMES_MAX].starts_with("each of 2 more had lost"));
    }
}

//! What `status` says about the programs that have lost the mount.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// The findings know the warnings by these beginnings.
const LOST_CONTAINERS_WORDS: &str = "these containers cannot use the filesystem";
const LOST_PROGRAMS_WORDS: &str = "these programs have lost the filesystem";
const NAMES_MAX: usize = 20;

#[derive(Debug, Default)]
pub struct LostPrograms {
    /// They run with a dead mount.
    pub(crate) containers: Mutex<BTreeSet<String>>,
    /// Processes and bind mounts outside of containers that have a dead mount.
    pub(crate) others: Mutex<BTreeSet<String>>,
    /// Containers and services that have ended with the mount, and do not run again.
    pub(crate) down: Mutex<BTreeSet<String>>,
    pub(crate) fenced_s: Mutex<Option<u64>>,
}

impl LostPrograms {
    #[must_use]
    pub fn container_warning(&self) -> Option<String> {
        let names = listed(&self.containers.lock())?;
        Some(format!(
            "{LOST_CONTAINERS_WORDS} until they are restarted: {names}"
        ))
    }

    #[must_use]
    pub fn program_warnings(&self) -> Vec<String> {
        let running = listed(&self.others.lock()).map(|names| {
            format!(
                "{LOST_PROGRAMS_WORDS}: {names}. Restart them, and repeat a bind mount. In a shell, run `cd \"$PWD\"`"
            )
        });
        let down = listed(&self.down.lock())
            .map(|names| format!("{LOST_PROGRAMS_WORDS}, and do not run: {names}. Their logs say why"));
        running.into_iter().chain(down).collect()
    }

    /// When this node has last ended its mount after a lost session, in seconds since the boot.
    #[must_use]
    pub fn fenced_s(&self) -> Option<u64> {
        *self.fenced_s.lock()
    }
}

pub(crate) fn listed(names: &BTreeSet<String>) -> Option<String> {
    let mut shown = Vec::from_iter(names.iter().take(NAMES_MAX).cloned());
    shown.extend((names.len() > NAMES_MAX).then(|| format!("and {} more", names.len() - NAMES_MAX)));
    (!shown.is_empty()).then(|| shown.join(", "))
}

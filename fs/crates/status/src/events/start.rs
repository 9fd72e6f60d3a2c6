//! Finds out at the start of a daemon how the last one has ended, and what has changed since.
//!
//! A daemon that crashes or loses power records nothing. So a running daemon keeps the file `running` in its
//! store, and a clean stop removes it. If the next daemon finds the file, the kernel's boot id tells the
//! rest: the same id means a crash, and another one a loss of power. Comparing the two daemons'
//! [`DaemonSetup`] also reveals an upgrade, a new address and new keys.

use std::io;

use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use serde::{Deserialize, Serialize};

use super::event::EventKind;
use crate::commit::{commit, version_text};

/// The file `running` of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    /// The daemon runs, or has ended without a chance to say so.
    Running,
    /// The daemon has ended itself after an error.
    Failed,
    /// A clean stop. It is stored as the absence of the file.
    Stopped,
    /// The daemon has lost its session during this absence, and has ended before it could report that absence.
    Away(EventKind),
}

impl RunState {
    pub(super) fn load(layout: &Layout) -> Self {
        files::read_json(&**layout.disk(), &layout.running()).unwrap_or(Self::Stopped)
    }

    pub(super) fn save(self, layout: &Layout) -> io::Result<()> {
        let disk = &**layout.disk();
        let path = layout.running();
        if self != Self::Stopped {
            return files::replace_json(disk, &path, &self);
        }

        // A removal also works on a full device.
        match disk.remove(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| files::sync_parent(disk, &path)),
        }
    }
}

/// The facts that can change only between two daemons.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DaemonSetup {
    pub(super) boot_id: String,
    pub(super) version: String,
    pub(super) listen: String,
    /// The fingerprint of the certificate authority.
    pub(super) authority: [u8; 32],
}

impl DaemonSetup {
    #[must_use]
    pub fn new(boot_id: String, listen: String, authority: [u8; 32]) -> Self {
        let version = version_text(env!("CARGO_PKG_VERSION"), &commit());
        Self {
            boot_id,
            version,
            listen,
            authority,
        }
    }
}

/// In which state the daemon has found its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreOrigin {
    /// As an earlier daemon has left it.
    Used,
    Empty,
    /// Its journal or its metadata had to be rebuilt.
    Repaired,
    /// `bramble recover` has made it the start of a cluster without the other nodes.
    Recovered,
    /// The store of a temporary node.
    Memory,
}

pub struct DaemonStart {
    pub node: String,
    pub setup: DaemonSetup,
    pub origin: StoreOrigin,
    /// Whether the node was drained for a shutdown. Pulling its plug then counts as a planned reboot.
    pub is_drained: bool,
}

impl DaemonStart {
    /// The events of this start. `last` and `end` describe the last daemon. The first event explains the
    /// absence, and the others report changes.
    pub(super) fn events(&self, last: Option<&DaemonSetup>, end: RunState) -> Vec<(EventKind, String)> {
        let now = &self.setup;
        let differs = |fact: fn(&DaemonSetup) -> &[u8]| last.is_some_and(|last| fact(last) != fact(now));
        let has_booted = differs(|setup| setup.boot_id.as_bytes());

        // A used store without a setup is from a binary that did not record one yet.
        let is_upgrade =
            differs(|setup| setup.version.as_bytes()) || (last.is_none() && self.origin == StoreOrigin::Used);

        let absence = match end {
            _ if self.origin == StoreOrigin::Memory => Some(unplanned(EventKind::DeviceFailure)),
            _ if last.is_none() && self.origin == StoreOrigin::Empty => {
                Some((EventKind::Node, "started as a new node".into()))
            }
            RunState::Away(kind) => Some(unplanned(kind)),
            RunState::Failed => Some((EventKind::Crash, "ended the daemon after an error".into())),
            RunState::Running if !self.is_drained && has_booted => Some(unplanned(EventKind::PowerLoss)),
            RunState::Running if !has_booted => Some(unplanned(EventKind::Crash)),
            _ if has_booted => Some((EventKind::Restart, "rebooted as planned".into())),
            // The event of the upgrade explains the restart.
            _ if is_upgrade => None,
            _ => Some((EventKind::Restart, "restarted the daemon as planned".into())),
        };

        let changes = [
            (
                is_upgrade,
                EventKind::Upgrade,
                format!("started version {}", now.version),
            ),
            (
                differs(|setup| setup.listen.as_bytes()),
                EventKind::Node,
                format!("moved to {}", now.listen),
            ),
            (
                differs(|setup| &setup.authority),
                EventKind::Node,
                "got new keys".into(),
            ),
            (
                self.origin == StoreOrigin::Repaired,
                EventKind::Repair,
                "rebuilt its journal or its metadata".into(),
            ),
            (
                self.origin == StoreOrigin::Recovered,
                EventKind::Node,
                "recovered the cluster without the other nodes".into(),
            ),
        ];

        let changes = changes
            .into_iter()
            .filter_map(|(applies, kind, text)| applies.then_some((kind, text)));
        absence.into_iter().chain(changes).collect()
    }
}

/// The kind and the standard text for an unplanned absence.
pub(super) fn unplanned(kind: EventKind) -> (EventKind, String) {
    (kind, kind.cause().unwrap_or_default().0.into())
}

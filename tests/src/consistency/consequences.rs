//! What the faults of a round may have done to programs.

use std::collections::BTreeSet;
use std::ops::Range;

use super::model::DaemonRun;

/// A node that may have lost its unsynced changes, at some time between `start_us` and `end_us`.
#[derive(Debug, Clone)]
pub struct Loss {
    /// The run of the daemon that lost them.
    pub daemon: DaemonRun,
    /// Earliest time of the loss.
    pub start_us: u64,
    /// Latest time of the loss.
    pub end_us: u64,
    /// True if the session ended, so that the next fsync must report the loss.
    pub is_reported: bool,
}

#[derive(Debug, Default)]
pub struct Consequences {
    /// Nodes that got a new mount, and when.
    starts: Vec<(usize, u64)>,
    /// Changes that may have been lost.
    pub losses: Vec<Loss>,
    /// Nodes on which calls may fail, and the time from which they may.
    errors: Vec<(usize, u64)>,
    /// Nodes that the leader may have bypassed, and when.
    bypasses: Vec<(usize, Range<u64>)>,
}

impl Consequences {
    /// Returns which run of a node's daemon handled a call that began at `at_us`.
    #[must_use]
    pub fn daemon_run(&self, node: usize, at_us: u64) -> DaemonRun {
        let is_earlier = |(started, start_us): &&(usize, u64)| *started == node && *start_us <= at_us;
        let run = self.starts.iter().filter(is_earlier).count();
        DaemonRun { node, run }
    }

    /// Whether a fault explains that a call on `node` failed at `end_us`.
    #[must_use]
    pub fn explain_error(&self, node: usize, end_us: u64) -> bool {
        self.errors
            .iter()
            .any(|(hit, from_us)| *hit == node && *from_us <= end_us)
    }

    /// Records that the mount of `node` has ended after `start_us`, with its unsynced changes.
    pub fn killed(&mut self, node: usize, start_us: u64) {
        self.errors.push((node, start_us));
        self.losses.push(Loss {
            daemon: self.daemon_run(node, start_us),
            start_us,
            // What the daemon sent before it died may take effect later.
            end_us: u64::MAX,
            is_reported: false,
        });
    }

    /// Records that `node` gets a new mount after `at_us`.
    pub fn started(&mut self, node: usize, at_us: u64) {
        self.starts.push((node, at_us));
    }

    /// Records that the leader may have granted leases without asking `node` in this time.
    pub fn may_have_been_bypassed(&mut self, node: usize, time_us: Range<u64>) {
        self.bypasses.push((node, time_us));
    }

    /// Whether a read of another node between these times may miss the unsynced changes of `node`.
    #[must_use]
    pub fn may_hide_changes(&self, node: usize, start_us: u64, end_us: u64) -> bool {
        let mut own = self.bypasses.iter().filter(|(bypassed, _)| *bypassed == node);
        own.any(|(_, time_us)| time_us.start <= end_us && start_us <= time_us.end)
    }

    /// Records that the session of `node` may have ended between these times, and that calls may have failed.
    pub fn may_have_expired(&mut self, node: usize, start_us: u64, end_us: u64) {
        self.errors.push((node, start_us));
        let daemons = BTreeSet::from([self.daemon_run(node, start_us), self.daemon_run(node, end_us)]);
        self.losses.extend(daemons.into_iter().map(|daemon| Loss {
            daemon,
            start_us,
            end_us,
            is_reported: true,
        }));
    }
}

//! The feature levels, and the releases that have them.
//!
//! All nodes must change the state in the same way, also during a rolling upgrade, when they run different
//! versions. So the state contains a number, the cluster's *feature level*, and a change to what `apply` does
//! with a log entry takes effect only from a new level on. The leader raises the level through the log, once
//! every node supports it. `apply` reads the level from the state for each entry, so all nodes switch rules
//! at the same entry, whenever they apply it. The level never falls, and a daemon refuses to start if its
//! store has a level above [`FEATURE_LEVEL`]. A release adds one level, and all its new rules use that level.
//! The first releases added several.
//!
//! A cluster works only at the newest level and at the one before it ([`LEVEL_MIN`]). But a node can still
//! replay log entries that were written at an older level, and must get the same result as the binary of that
//! time. That is the only purpose of the constants of older levels, so they are private.
//!
//! In the comments below, a *project* is a directory tree whose use is counted, such as a volume, and an
//! *orphan* is an inode without a name.

use super::Op;

/// The highest feature level that this binary supports. No release has it yet.
pub const FEATURE_LEVEL: u32 = 16;

/// The minimum level: the level of the previous release. In a cluster below it, a node of this binary mounts
/// nothing. It only takes part in Raft and in changes of the membership, until the leader raises the level.
pub const LEVEL_MIN: u32 = FEATURE_LEVEL - 1;

/// The commit and the feature level of each release, the oldest first.
#[cfg(test)]
const RELEASES: [(&str, u32); 9] = [
    ("c512385", 0),
    ("4cc762f", 3),
    ("7ec512a", 6),
    ("f1d4d27", 10),
    ("3448c528", 11),
    ("434a0778", 12),
    ("b8a4cdfc", 13),
    ("27d25fb7", 14),
    ("22e9e315", 15),
];

/// From this feature level on, `apply` records the first log entry that changes a snapshot's files after the
/// snapshot was taken.
pub const FIRST_CHANGES_LEVEL: u32 = 16;

/// From this feature level on, a file that has outlived its removed volume through a hard link can get
/// further hard links in plain directories.
pub(super) const SURVIVOR_LINKS_LEVEL: u32 = 16;

/// From this feature level on, the files outside of volumes have snapshots, a removed volume keeps its
/// options, and nodes may propose the operations from [`super::VolumeOp::Together`] on.
pub(super) const UNDO_LEVEL: u32 = 15;

/// From this feature level on, if a session skips many proposal numbers, `apply` deletes its stored answers
/// only up to the last one that exists.
pub(super) const LISTED_ANSWERS_LEVEL: u32 = 13;

/// From this feature level on, an orphan shows that the leader has begun to free it.
pub(super) const PARTLY_FREED_LEVEL: u32 = 13;

/// From this feature level on, nodes may propose [`super::VolumeOp::Dissolve`] and
/// [`super::VolumeOp::SetLabel`].
pub(super) const DISSOLUTIONS_LEVEL: u32 = 12;

/// From this feature level on, a shared flock needs only a shared lease, and a batch contains no blocked
/// lock.
pub(super) const SHARED_FLOCKS_LEVEL: u32 = 11;

/// From this feature level on, a file can begin without a name, and get one later.
pub(super) const UNNAMED_FILES_LEVEL: u32 = 10;

/// From this feature level on, a large directory becomes a project in steps.
pub(super) const ADOPTIONS_LEVEL: u32 = 9;

/// From this feature level on, a snapshot keeps no row that repeats the next version, and none of a deleted
/// file.
pub(super) const MINIMAL_HISTORY_LEVEL: u32 = 8;

/// From this feature level on, a step of a copy, of a removal or of a recount reads a limited number of rows.
pub(super) const BOUNDED_WALKS_LEVEL: u32 = 8;

/// From this feature level on, the state counts the bytes that are allocated and not written.
pub(super) const RESERVATIONS_LEVEL: u32 = 8;

/// From this feature level on, applications can change a file of a removed volume while it has a name.
pub(super) const SURVIVING_FILES_LEVEL: u32 = 7;

/// From this feature level on, the state lists each name that a project has for a file of another project.
pub(super) const CROSS_PROJECT_NAMES_LEVEL: u32 = 7;

/// From this feature level on, a snapshot copies nothing, and nodes may propose the operations from
/// [`super::VolumeOp::BeginCopy`] on.
pub(super) const SAVED_ROWS_LEVEL: u32 = 6;

/// From this feature level on, names and extents count for the size of their project.
pub(super) const CHARGED_ROWS_LEVEL: u32 = 4;

/// From this feature level on, a directory that existed before its volume stays when the volume is removed.
pub(super) const KEPT_DIRECTORIES_LEVEL: u32 = 4;

/// From this feature level on, the directories above a volume cannot be renamed.
pub(super) const FIXED_VOLUME_PATHS_LEVEL: u32 = 4;

/// From this feature level on, an operation changes at most 4,096 extents or locks, instead of 16,384.
pub(super) const SMALL_BUDGET_LEVEL: u32 = 2;

/// From this feature level on, the work of one log entry is limited, extended attributes count for their
/// project, and only root can enter the directories that contain volumes and snapshots.
pub(super) const ENTRY_LIMITS_LEVEL: u32 = 1;

/// From this feature level on, a change replaces a stored time that lies far in the future, where only a
/// wrong clock can have put it.
pub(super) const WRONG_TIMES_LEVEL: u32 = 1;

impl Op {
    /// Whether a node may propose this while the cluster is below [`LEVEL_MIN`]. Binaries of any older
    /// release may then have to apply the entry, so only operations that keep the cluster together are
    /// allowed.
    #[must_use]
    pub fn is_allowed_below_minimum_level(&self) -> bool {
        // A witness (a voter without file data) may have to take over the data of a dead node, which changes
        // this record. A cluster has witnesses only at a level that knows the record.
        if let Self::SetRecord { name, .. } = self {
            return name == super::record_names::NODES_WITHOUT_DATA;
        }

        matches!(
            self,
            Self::InitCluster(_)
                | Self::AddNode { .. }
                | Self::UpdateNode(_)
                | Self::RemoveNode { .. }
                | Self::SetPlacement { .. }
                | Self::ExpireSession { .. }
                | Self::ExpireToken { .. }
                // The leader raises the level only after all nodes have reported that they support it. The
                // other two operations finish what an earlier entry of their own level has begun.
                | Self::SetFeatureLevel { .. }
                | Self::RemoveTemporaryNode { .. }
                | Self::Join(super::JoinOp::Finish { .. })
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_has_a_heading_a_sample_store_and_a_lower_level() {
        let changelog = include_str!("../../../CHANGELOG.md");
        let headings = changelog.lines().filter(|line| line.starts_with("## "));
        let commits: Vec<_> = headings
            .rev()
            .filter_map(|line| line.split(['(', ')']).nth(1))
            .collect();
        assert_eq!(commits, RELEASES.map(|(commit, _)| commit));
        for commit in commits {
            assert!(
                std::fs::exists(format!("../tests/stores/{commit}.tar.gz")).unwrap(),
                "{commit}"
            );
        }
        assert_eq!(RELEASES.last().unwrap().1 + 1, FEATURE_LEVEL);
    }
}

//! The feature levels, and the releases that have them.
//!
//! All nodes must change the state in the same way, also while they run different versions. So a change to what `apply`
//! does with an entry takes effect only from a new level on. The leader raises the cluster's level once every node
//! supports it. Each release adds one level, and all its new rules use that level.

/// The highest feature level that this program supports. No release has it yet.
pub const FEATURE_LEVEL: u32 = 15;

/// The commit and the feature level of each release, the oldest first.
pub const RELEASES: [(&str, u32); 8] = [
    ("c512385", 0),
    ("4cc762f", 3),
    ("7ec512a", 6),
    ("f1d4d27", 10),
    ("3448c528", 11),
    ("434a0778", 12),
    ("b8a4cdfc", 13),
    ("27d25fb7", 14),
];

/// From this feature level on, all nodes record their locks, and can decode [`super::Suspension::LeasesBypassedBy`]. So
/// a silent session resumes although other nodes have read its files.
pub const LOOKS_LEVEL: u32 = 14;

/// From this feature level on, each node takes the lock of an exclusive volume before a container gets it.
pub const EXCLUSIVE_VOLUMES_LEVEL: u32 = 14;

/// From this feature level on, a daemon that continues a session deletes only those answers that exist.
pub const LISTED_ANSWERS_LEVEL: u32 = 13;

/// From this feature level on, an orphan shows that the leader has begun to free it.
pub(super) const PARTLY_FREED_LEVEL: u32 = 13;

/// From this feature level on, shared locks of all kinds need only a shared lease.
pub const SHARED_LOCKS_LEVEL: u32 = 12;

/// From this feature level on, the leader may propose [`super::Op::SetSuspension`], and all nodes record their opens.
pub const SUSPENSIONS_LEVEL: u32 = 12;

/// From this feature level on, nodes may propose [`super::VolumeOp::Dissolve`] and [`super::VolumeOp::SetLabel`].
pub const DISSOLUTIONS_LEVEL: u32 = 12;

/// From this feature level on, a node may compress the data in its store. Below it, the node can go back to a release.
pub const COMPRESSION_LEVEL: u32 = 12;

/// From this feature level on, a shared flock needs only a shared lease, and a batch contains no blocked lock.
pub const SHARED_FLOCKS_LEVEL: u32 = 11;

/// From this feature level on, a follower cleans in place of a leader that lacks the garbage.
pub const CLEANER_ORDER_LEVEL: u32 = 11;

/// From this feature level on, all nodes report their writes, and no daemon takes a replayed call for a real one.
pub const REPLAYS_LEVEL: u32 = 10;

/// From this feature level on, a file can begin without a name, and get one later.
pub const UNNAMED_FILES_LEVEL: u32 = 10;

/// From this feature level on, every leader knows nodes without data.
pub const DATA_ROLES_LEVEL: u32 = 10;

/// From this feature level on, a large directory becomes a project in steps.
pub const ADOPTIONS_LEVEL: u32 = 9;

/// From this feature level on, each node saves the files outside of volumes, and knows the rule `yearly`.
pub const WHOLE_TREE_LEVEL: u32 = 9;

/// From this feature level on, one operation can move bytes that several files or snapshots share.
pub const RELOCATIONS_LEVEL: u32 = 8;

/// From this feature level on, a snapshot keeps no row that repeats the next version, and none of a deleted file.
pub(super) const MINIMAL_HISTORY_LEVEL: u32 = 8;

/// From this feature level on, a step of a copy, of a removal or of a recount reads a limited number of rows.
pub(super) const BOUNDED_WALKS_LEVEL: u32 = 8;

/// From this feature level on, the state counts the bytes that are allocated and not written.
pub(super) const RESERVATIONS_LEVEL: u32 = 8;

/// From this feature level on, any node with room may stand in for a home of a chunk.
pub const STAND_INS_LEVEL: u32 = 7;

/// From this feature level on, programs can change a file of a removed volume while it has a name.
pub const SURVIVING_FILES_LEVEL: u32 = 7;

/// From this feature level on, the state lists each name that a project has for a file of another project.
pub const FOREIGN_NAMES_LEVEL: u32 = 7;

/// From this feature level on, each leader records the id from which a node has rejoined.
pub const RECORDED_REJOINS_LEVEL: u32 = 7;

/// From this feature level on, no node deletes a backup because its id in the repository has changed.
pub const CHANGED_IDS_LEVEL: u32 = 7;

/// From this feature level on, a snapshot copies nothing, and nodes may propose the operations from
/// [`super::VolumeOp::BeginCopy`] on.
pub const SAVED_ROWS_LEVEL: u32 = 6;

/// From this feature level on, nodes may propose [`super::Op::SetRecord`].
pub const SHARED_RECORDS_LEVEL: u32 = 5;

/// From this feature level on, the leader may propose a [`super::JoinOp`].
pub const JOIN_OPS_LEVEL: u32 = 4;

/// From this feature level on, names and extents count for the size of their project.
pub const CHARGED_ROWS_LEVEL: u32 = 4;

/// From this feature level on, a directory that existed before its volume stays when the volume is removed.
pub const KEPT_DIRECTORIES_LEVEL: u32 = 4;

/// From this feature level on, the directories above a volume cannot be renamed.
pub const FIXED_VOLUME_PATHS_LEVEL: u32 = 4;

/// From this feature level on, all nodes can decode [`super::LockKind::Execution`].
pub const EXECUTION_LOCKS_LEVEL: u32 = 4;

/// From this feature level on, a node whose device has failed may add a [temporary node](super::NodeInfo::owner).
pub const TEMPORARY_NODES_LEVEL: u32 = 3;

/// From this feature level on, an operation changes at most 4,096 extents or locks, instead of 16,384.
pub(super) const SMALL_BUDGET_LEVEL: u32 = 2;

/// Feature level from which on files may share a merged chunk.
pub const SHARED_CHUNKS_LEVEL: u32 = 1;

/// From this feature level on, every node supports checkpoints.
pub const CHECKPOINT_LEVEL: u32 = 1;

/// From this feature level on, log entries have limits, attributes count for their project, and only root enters
/// the directories of volumes and snapshots.
pub(super) const ENTRY_LIMITS_LEVEL: u32 = 1;

/// From this feature level on, a change replaces a stored time that a wrong clock has set.
pub(super) const WRONG_TIMES_LEVEL: u32 = 1;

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

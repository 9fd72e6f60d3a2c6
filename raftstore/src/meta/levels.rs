//! The feature levels, and the releases that have them.
//!
//! All nodes must change the state in the same way, also while they run different versions. So a change to what `apply`
//! does with an entry takes effect only from a new level on. The leader raises the cluster's level once every node
//! supports it. Each release adds one level, and all its new rules use that level.
//!
//! The constants of released levels serve only to replay old logs. Other crates see [`LEVEL_MIN`] and the new level.

use super::Op;

/// The highest feature level that this binary supports. No release has it yet.
pub const FEATURE_LEVEL: u32 = 16;

/// The minimum level: the level of the previous release. Below it, a node has no mount, and only keeps the cluster together.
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

/// From this feature level on, a snapshot knows the first later change of its files.
pub const FIRST_CHANGES_LEVEL: u32 = 16;

/// From this feature level on, a file that outlives its project through a hard link can get further plain names.
pub(super) const SURVIVOR_LINKS_LEVEL: u32 = 16;

/// From this feature level on, the files outside of volumes have snapshots, a removed volume keeps its options, and nodes may
/// propose the operations from [`super::VolumeOp::Together`] on.
pub(super) const UNDO_LEVEL: u32 = 15;

/// From this feature level on, a daemon that continues a session deletes only those answers that exist.
pub(super) const LISTED_ANSWERS_LEVEL: u32 = 13;

/// From this feature level on, an orphan shows that the leader has begun to free it.
pub(super) const PARTLY_FREED_LEVEL: u32 = 13;

/// From this feature level on, nodes may propose [`super::VolumeOp::Dissolve`] and [`super::VolumeOp::SetLabel`].
pub(super) const DISSOLUTIONS_LEVEL: u32 = 12;

/// From this feature level on, a shared flock needs only a shared lease, and a batch contains no blocked lock.
pub(super) const SHARED_FLOCKS_LEVEL: u32 = 11;

/// From this feature level on, a file can begin without a name, and get one later.
pub(super) const UNNAMED_FILES_LEVEL: u32 = 10;

/// From this feature level on, a large directory becomes a project in steps.
pub(super) const ADOPTIONS_LEVEL: u32 = 9;

/// From this feature level on, a snapshot keeps no row that repeats the next version, and none of a deleted file.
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

/// From this feature level on, log entries have limits, attributes count for their project, and only root enters
/// the directories of volumes and snapshots.
pub(super) const ENTRY_LIMITS_LEVEL: u32 = 1;

/// From this feature level on, a change replaces a stored time that a wrong clock has set.
pub(super) const WRONG_TIMES_LEVEL: u32 = 1;

impl Op {
    /// Whether a node may propose this below [`LEVEL_MIN`], where binaries of each release can get the entry.
    #[must_use]
    pub fn is_allowed_below_minimum_level(&self) -> bool {
        // A witness may have to take the data of a dead node. Only a level that knows witnesses has one.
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
                // These three follow only from a report of all nodes, or from an entry of the same level.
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

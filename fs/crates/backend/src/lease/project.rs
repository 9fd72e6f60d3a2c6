//! Leases of projects. Such a lease covers which inodes belong to a project, and whether programs may change them.
//!
//! A node needs the shared lease to acknowledge a change in the project. A command that removes the project, or takes
//! inodes out of it, needs the exclusive one. Files outside of all volumes and quotas count as one project here.
//!
//! The lease has a number that no inode reaches. So the leader needs no rule for it, whatever its version.

use raftstore::meta::{Ino, ProjectId};

/// The last numbers below those of ranges.
const FIRST_PROJECT_LEASE: Ino = (1 << 63) - (1 << ProjectId::BITS);

/// The number that stands for the project wherever a lease names an inode.
#[must_use]
pub fn project_lease(project: ProjectId) -> Ino {
    FIRST_PROJECT_LEASE + Ino::from(project)
}

/// The inverse of [`project_lease`]. `None` for an inode or a range.
#[must_use]
pub fn leased_project(lease: Ino) -> Option<ProjectId> {
    lease.checked_sub(FIRST_PROJECT_LEASE)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::{is_range, range_of};

    #[test]
    fn a_project_is_neither_an_inode_nor_a_range() {
        for project in [0, 1, ProjectId::MAX] {
            assert_eq!(leased_project(project_lease(project)), Some(project));
            assert!(!is_range(project_lease(project)));
        }
        assert_eq!([1, 1 << 62, range_of(1)].map(leased_project), [None; 3]);
    }
}

//! Gives no program more access to a new mount than it had.
//!
//! The kernel passes a new mount on to each sandbox that follows the machine, and with the machine's options. The end of
//! the old mount has removed the sandbox's own options. So the daemon notes them before that end.

use std::collections::BTreeMap;

use bramble_base::mount::mount_table::MountEntry;
use rustix::mount::MountAttrFlags;
use serde::{Deserialize, Serialize};

use crate::copies::copies_of;
use crate::helper::{HelperError, HelperRequest, MountLimit, Restriction};
use crate::processes::{ProcessKey, SeenProcess, distinct_views};
use crate::sweep::Sweep;

/// What the processes with one mount table had of the mount at its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EarlierAccess {
    /// The oldest of them.
    pub(crate) process: ProcessKey,
    /// The flags of `mount_setattr` by mount point.
    restrictions: BTreeMap<String, u32>,
    /// The kernel will bring the next mount here.
    pub(crate) follows_machine: bool,
    /// Own mounts inside the tree hid or opened parts of it. Only a restart brings them back.
    pub(crate) needs_restart: bool,
}

/// `None` if the machine has lost the mount on `device` already, so that the sandboxes have lost it, too.
pub(crate) fn survey(all: &[SeenProcess], device: u64) -> Option<Vec<EarlierAccess>> {
    let views = distinct_views(all.iter());
    let machine = views.first().filter(|view| view.is_of_machine)?;
    let of_machine = Some(copies_of(&machine.table, &[device])).filter(|copies| !copies.is_empty())?;
    // The machine's own mounts inside the tree reach each sandbox by themselves.
    let identity = |inner: &MountEntry<'_>| (inner.device_number(), inner.root());
    let passed_on = Vec::from_iter(of_machine.iter().flat_map(|copy| &copy.inner).map(identity));
    let sandboxes = views.iter().filter(|view| !view.is_of_machine).map(|view| {
        let copies = copies_of(&view.table, &[device]);
        let mut inner = copies.iter().flat_map(|copy| &copy.inner);
        EarlierAccess {
            process: view.process,
            restrictions: BTreeMap::from_iter(
                copies
                    .iter()
                    .map(|copy| (copy.entry.point(), copy.restrictions().bits())),
            ),
            follows_machine: copies.iter().any(|copy| copy.follows_machine()),
            needs_restart: inner.any(|inner| !passed_on.contains(&identity(inner))),
        }
    });
    Some(sandboxes.collect())
}

/// What must change about the mounts of `device` that the kernel has brought into `table`.
fn limits(table: &str, device: u64, earlier: Option<&EarlierAccess>) -> Vec<MountLimit> {
    let copies = copies_of(table, &[device]).into_iter();
    let limits = copies.filter(|copy| copy.entry.is_slave()).filter_map(|copy| {
        let point = copy.entry.point();
        let flags = match earlier {
            Some(earlier) => earlier
                .restrictions
                .get(&point)
                .copied()
                .filter(|_| !earlier.needs_restart),
            // This sandbox was made without the mount, so its rules lie on the directory below.
            None if copy.parent?.has_option("ro") => Some(MountAttrFlags::MOUNT_ATTR_RDONLY.bits()),
            None => return None,
        };
        let mount_id = copy.entry.id.to_owned();
        let lacks = |flags| flags & !copy.restrictions().bits() != 0;
        flags.is_none_or(lacks).then_some(MountLimit {
            point,
            mount_id,
            flags,
        })
    });
    limits.collect()
}

impl Sweep<'_> {
    /// Call this when the machine has got mounts of `device`. `is_new` tells these by their mount points in a sandbox.
    pub(crate) async fn restrict_sandboxes(&self, device: u64, is_new: impl Fn(&str) -> bool) {
        let all = self.scan().await;
        for view in distinct_views(all.iter())
            .into_iter()
            .filter(|view| !view.is_of_machine)
        {
            let mut limits = limits(&view.table, device, self.rescue.earlier_access(view).as_ref());
            limits.retain(|limit| is_new(&limit.point));
            if limits.is_empty() {
                continue;
            }
            let process = view.process;
            match self
                .ask(HelperRequest::Restrict(Restriction { process, limits }))
                .await
            {
                Ok(()) => {}
                Err(HelperError::Refused(reason)) => {
                    tracing::warn!(
                        process = process.id,
                        reason,
                        "cannot restrict the mount of a sandbox"
                    );
                    let access = EarlierAccess {
                        process,
                        restrictions: BTreeMap::new(),
                        follows_machine: true,
                        needs_restart: true,
                    };
                    self.rescue
                        .change_record(|record| record.access.insert(0, access));
                }
                Err(error) => return tracing::error!(%error, "cannot restrict the mounts of sandboxes"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::makedev;

    use super::*;
    use crate::processes::tests::seen;

    const ROOT: &str = "1 0 8:1 / / OPTION master:1 - ext4 sda rw\n";
    const TREE: &str = "2 1 0:42 / /mnt/cluster OPTION master:2 - fuse.bramble bramble rw\n";
    const INNER: &str = "3 2 0:9 / /mnt/cluster/part rw - tmpfs tmpfs rw\n";
    const RDONLY: u32 = MountAttrFlags::MOUNT_ATTR_RDONLY.bits();

    fn table(root: &str, tree: &str) -> String {
        ROOT.replace("OPTION", root) + &TREE.replace("OPTION", tree)
    }

    fn access_of(machine: &str, sandbox: &str) -> Option<EarlierAccess> {
        let all = [seen(1, machine, true), seen(2, sandbox, false)];
        survey(&all, makedev(0, 42))?.pop()
    }

    #[test]
    fn a_sandbox_gets_the_options_that_it_had() {
        let machine = table("rw", "rw");
        let inaccessible = ROOT.replace("OPTION", "rw") + "2 1 0:9 / /mnt/cluster ro - tmpfs tmpfs rw";
        for (before, root, change) in [
            (table("rw", "rw"), "rw", None),
            (table("ro", "rw"), "ro", None),
            (table("ro", "ro"), "ro", Some(Some(RDONLY))),
            (table("rw", "ro"), "rw", Some(Some(RDONLY))),
            (inaccessible, "rw", Some(None)),
            (table("rw", "rw") + INNER, "rw", Some(None)),
        ] {
            let earlier = access_of(&machine, &before).unwrap();
            let found = limits(&table(root, "rw"), makedev(0, 42), Some(&earlier));
            assert_eq!(found.first().map(|limit| limit.flags), change, "{before}");
        }
    }

    #[test]
    fn a_new_sandbox_gets_a_read_only_mount_below_a_read_only_one() {
        for (root, flags) in [("rw", None), ("ro", Some(RDONLY))] {
            let found = limits(&table(root, "rw"), makedev(0, 42), None);
            assert_eq!(found.first().and_then(|limit| limit.flags), flags);
        }
    }

    #[test]
    fn what_the_machine_has_done_is_no_rule_of_a_sandbox() {
        let with_inner = table("rw", "rw") + INNER;
        assert!(!access_of(&with_inner, &with_inner).unwrap().needs_restart);
        let unmounted = ROOT.replace("OPTION", "rw");
        assert_eq!(access_of(&unmounted, &unmounted), None);
    }
}

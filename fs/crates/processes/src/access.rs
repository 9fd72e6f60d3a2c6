//! Gives no application more access to a new mount than it had to the old one. This is step 2 of the rescue.
//!
//! **Problem.** A *sandbox* is a service or a container with its own mount table. The kernel passes a new
//! mount on to each sandbox that follows the machine's mounts, and with the machine's options. That would
//! undo `ProtectSystem=strict`, `ReadOnlyPaths=`, `InaccessiblePaths=` and `-v /:/host:ro`, because the
//! sandbox's own options have gone with the old mount.
//!
//! **Method.** Just before a mount ends, a [`survey`] notes what each mount table has of it. After the next
//! mount, while the first calls to it still wait, [`ProcessScan::restrict_sandboxes`] has the privileged
//! helper add the missing flags. Where the tree was hidden, the helper mounts a *cover*, an empty directory,
//! over the mount point.
//!
//! Special cases:
//!
//! - A sandbox that had its own mounts inside the tree cannot get them back. It gets a cover, and needs a
//!   restart.
//! - A sandbox without a note gets a read-only mount if the mount around it is read-only. That is exact for a
//!   sandbox that was made while nothing was mounted.
//! - A mount can end without a survey: after a person's `umount`, or a minute of failing daemons. A service
//!   whose unit has a rule for the tree then needs a restart. So does a sandbox that the helper cannot
//!   restrict.

use std::collections::BTreeMap;

use bramble_base::mount::mount_table::{self, MountEntry};
use rustix::mount::MountAttrFlags;
use serde::{Deserialize, Serialize};

use crate::copies::{MountCopy, copies_of};
use crate::helper::{HelperError, HelperRequest, MountLimit, Restriction};
use crate::process_scan::ProcessScan;
use crate::processes::{ProcessKey, SeenProcess, distinct_views};

/// What the processes with one mount table had of the mount at its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EarlierAccess {
    /// The oldest of these processes.
    pub(crate) process: ProcessKey,
    /// The flags of `mount_setattr` by mount point. `None` where the tree must be hidden.
    restrictions: BTreeMap<String, Option<u32>>,
    /// Whether the kernel will pass the next mount on to this table by itself.
    pub(crate) follows_machine: bool,
    /// The sandbox had its own mounts inside the tree, which hid or opened parts of it. Only a restart brings
    /// them back.
    pub(crate) needs_restart: bool,
}

impl EarlierAccess {
    /// Whether the tree must be hidden anywhere in this table.
    pub(crate) fn has_cover(&self) -> bool {
        self.restrictions.values().any(Option::is_none)
    }
}

/// Notes the access of each sandbox to the mount `device`. `None` if the machine has lost that mount already:
/// the sandboxes have then lost it too, and their tables show nothing any more.
pub(crate) fn survey(all: &[SeenProcess], device: u64) -> Option<Vec<EarlierAccess>> {
    let views = distinct_views(all.iter());
    let machine = views.first().filter(|view| view.is_of_machine)?;
    let of_machine = Some(copies_of(&machine.table, &[device])).filter(|copies| !copies.is_empty())?;

    // The machine's own mounts inside the tree reach each sandbox by themselves, so they are no rule of a
    // sandbox.
    let identity = |inner: &MountEntry<'_>| (inner.device_number(), inner.root());
    let passed_on: Vec<_> = of_machine
        .iter()
        .flat_map(|copy| &copy.inner)
        .map(identity)
        .collect();
    let sandboxes = views.iter().filter(|view| !view.is_of_machine).map(|view| {
        let copies = copies_of(&view.table, &[device]);
        let has_own_inner = |copy: &MountCopy<'_>| {
            copy.inner
                .iter()
                .any(|inner| !passed_on.contains(&identity(inner)))
        };

        // Whatever lies on one of the machine's mount points counts as hiding the tree, unless the loop below
        // finds it to be a visible copy. A container can have such a mount point below a prefix.
        let mounts = mount_table::entries(&view.table).filter(|entry| {
            of_machine
                .iter()
                .any(|copy| entry.escaped_point.ends_with(copy.entry.escaped_point))
        });
        let mut restrictions: BTreeMap<String, Option<u32>> =
            mounts.map(|entry| (entry.point(), None)).collect();
        for copy in &copies {
            restrictions.insert(
                copy.entry.point(),
                (!has_own_inner(copy)).then(|| copy.restrictions().bits()),
            );
        }

        EarlierAccess {
            process: view.process,
            restrictions,
            follows_machine: copies.iter().any(MountCopy::follows_machine),
            needs_restart: copies.iter().any(has_own_inner),
        }
    });
    Some(sandboxes.collect())
}

/// The changes that give `table` its earlier limits again. `device` is that of the new mount, once that
/// exists.
fn limits(table: &str, device: Option<u64>, earlier: Option<&EarlierAccess>) -> Vec<MountLimit> {
    let limit = |point: String, mount: MountEntry<'_>, flags| MountLimit {
        point,
        mount_id: mount.id.to_owned(),
        flags,
    };

    // A point that must be hidden, and has nothing mounted on it yet, gets a cover.
    let hidden = earlier
        .iter()
        .flat_map(|earlier| &earlier.restrictions)
        .filter(|(_, flags)| flags.is_none());
    let uncovered = hidden.filter_map(|(point, _)| {
        let mount = mount_table::containing(table, point.as_ref())?;
        (mount.point() != *point).then(|| limit(point.clone(), mount, None))
    });

    // A copy that the kernel has passed on gets the flags that it lacks, or a cover.
    let copies = copies_of(table, device.as_slice()).into_iter();
    let too_open = copies.filter(|copy| copy.entry.is_slave()).filter_map(|copy| {
        let point = copy.entry.point();
        let flags = match earlier.and_then(|earlier| earlier.restrictions.get(&point)) {
            Some(flags) => *flags,
            // This sandbox was made without the mount, so its rules lie on the directory below.
            None if copy.parent?.has_option("ro") => Some(MountAttrFlags::MOUNT_ATTR_RDONLY.bits()),
            None => return None,
        };
        let lacks = |flags| flags & !copy.restrictions().bits() != 0;
        flags.is_none_or(lacks).then(|| limit(point, copy.entry, flags))
    });

    uncovered.chain(too_open).collect()
}

impl ProcessScan<'_> {
    /// Restricts the mounts of `device` that the machine has just got, in all sandboxes. `is_new` selects
    /// these by their mount points in a sandbox.
    ///
    /// Without a `device`, this only places the covers. They must come before the mount, which the kernel
    /// then puts beneath them. A later cover would not stop a call that already waits in the mount.
    pub(crate) async fn restrict_sandboxes(&self, device: Option<u64>, is_new: impl Fn(&str) -> bool) {
        let all = self.read_processes().await;
        let mut is_helper_silent = false;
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
            // Each further request to a silent helper would keep all applications waiting.
            let answer = if is_helper_silent {
                Err(HelperError::Silent(std::io::ErrorKind::TimedOut.into()))
            } else {
                self.ask(HelperRequest::Restrict(Restriction { process, limits }))
                    .await
            };
            if let Err(error) = answer {
                tracing::warn!(process = process.id, %error, "cannot restrict the mount of a sandbox");
                is_helper_silent = matches!(error, HelperError::Silent(_));
                self.note_lost_rules(process);
            }
        }
    }

    /// Marks for a restart each service that has no note from a survey, but whose unit has a rule for the
    /// tree. Its rule has gone with the old mount.
    pub(crate) async fn note_unsurveyed_services(&self) {
        let mut all = self.read_processes().await;
        let mount_point = &self.rescue.settings.mount_point;

        // A sandbox that was made without the mount still has its rules on the mount point, and has lost
        // nothing.
        all.retain(|process| {
            let view = &process.view;
            !view.is_of_machine
                && self.rescue.earlier_access(view).is_none()
                && mount_table::mounted_on(&view.table, mount_point).next().is_none()
        });

        let services = self.whole_services(&all).await;
        let has_rule = |process: &&SeenProcess| {
            let state = process.unit.as_ref().and_then(|unit| services.get(unit));
            state.is_some_and(|state| {
                state
                    .sandbox_paths
                    .iter()
                    .any(|path| path.starts_with(mount_point))
            })
        };
        for view in distinct_views(all.iter().filter(has_rule)) {
            self.note_lost_rules(view.process);
        }
    }

    /// Notes that a sandbox must not see the tree until it has restarted. The note goes first, so that it
    /// wins over an older one for the same sandbox.
    fn note_lost_rules(&self, process: ProcessKey) {
        let access = EarlierAccess {
            process,
            restrictions: [(self.rescue.settings.mount_point.display().to_string(), None)].into(),
            follows_machine: true,
            needs_restart: true,
        };
        self.rescue
            .change_record(|record| record.access.insert(0, access));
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
        let (machine, unmounted) = (table("rw", "rw"), ROOT.replace("OPTION", "rw"));
        let inaccessible = unmounted.clone() + "2 1 0:9 / /mnt/cluster ro - tmpfs tmpfs rw";
        for (before, root, change) in [
            (table("rw", "rw"), "rw", None),
            (table("ro", "rw"), "ro", None),
            (table("ro", "ro"), "ro", Some(Some(RDONLY))),
            (table("rw", "ro"), "rw", Some(Some(RDONLY))),
            (inaccessible, "rw", Some(None)),
            (table("rw", "rw") + INNER, "rw", Some(None)),
        ] {
            let earlier = access_of(&machine, &before);
            let found = limits(&table(root, "rw"), Some(makedev(0, 42)), earlier.as_ref());
            assert_eq!(found.first().map(|limit| limit.flags), change, "{before}");
            let covers = limits(&unmounted, None, earlier.as_ref());
            assert_eq!(covers.len(), usize::from(change == Some(None)), "{before}");
            assert_eq!(limits(&before, None, earlier.as_ref()).len(), 0, "{before}");
        }
    }

    #[test]
    fn a_new_sandbox_gets_a_read_only_mount_below_a_read_only_one() {
        for (root, flags) in [("rw", None), ("ro", Some(RDONLY))] {
            let found = limits(&table(root, "rw"), Some(makedev(0, 42)), None);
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

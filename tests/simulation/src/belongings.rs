//! Volumes that claim space in special ways. Each is made before an outage, and checked during it.

use std::thread::sleep;
use std::time::Duration;

use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeCreate, VolumeRemove};
use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::{AtFlags, FallocateFlags, OFlags};

use crate::cluster::{JOIN_TIME_MAX, must_work, wait_for};
use crate::injector::pick;
use crate::leftovers::FREEING_TIME_MAX;
use crate::node::Node;
use crate::progress::{self, write_synced};
use crate::{admin, os};

const MIB: u64 = 1 << 20;
const QUOTA_BYTES: u64 = MIB;
const PIECE_BYTES: u64 = 256 << 10;
/// Then the leader counts a node as away, and has checked the schedules since.
const SCHEDULE_TIME: Duration = Duration::from_secs(25);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// A file with two names fills the quota.
    FullQuota,
    /// A file has allocated more than half of the free space.
    Reservation,
    /// Scheduled snapshots hold overwritten bytes.
    Schedule,
}

pub struct Belonging {
    pub claim: Claim,
    volume: String,
    snapshots: usize,
}

impl Belonging {
    pub fn make(claim: Claim, node: &Node) -> Self {
        let mut made = Self {
            claim,
            volume: format!("claim{}", os::now().as_millis()),
            snapshots: 0,
        };
        let option = match claim {
            Claim::FullQuota => Some(("size".to_owned(), QUOTA_BYTES.to_string())),
            Claim::Reservation | Claim::Schedule => None,
        };
        let create = VolumeCreate {
            name: made.volume.clone(),
            options: option.into_iter().collect(),
            ..VolumeCreate::default()
        };
        admin::volume(node, Action::Create(create)).unwrap();
        let path = format!("{}/file", made.dir());
        match claim {
            Claim::FullQuota => made.fill_quota(node, &path),
            Claim::Reservation => made.reserve(node, &path),
            Claim::Schedule => {
                let write = || {
                    must_work("a write", || {
                        (0..2).try_for_each(|at| write_synced(node, &path, at * MIB, MIB))
                    })
                };
                write();
                // The default schedule would wait for the next hour.
                admin::set_schedule(node, Some(&made.volume), "daily:9,weekly:9").unwrap();
                wait_for(JOIN_TIME_MAX, "the schedule takes no snapshot", || {
                    made.count_snapshots(node) > 0
                });
                write();
                made.snapshots = made.count_snapshots(node);
            }
        }
        made
    }

    fn dir(&self) -> String {
        format!("volumes/{}", self.volume)
    }

    fn count_snapshots(&self, node: &Node) -> usize {
        let list = admin::volumes(node).unwrap();
        let own = list["volumes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|volume| volume["name"] == self.volume);
        own.unwrap()["snapshots"].as_array().unwrap().len()
    }

    fn fill_quota(&self, node: &Node, path: &str) {
        let refusal = must_work("a link", || {
            write_synced(node, path, 0, 1)?;
            node.open(&self.dir(), OFlags::DIRECTORY)?.link("file", "link")?;
            Ok((0..=QUOTA_BYTES / PIECE_BYTES)
                .find_map(|at| write_synced(node, path, at * PIECE_BYTES, PIECE_BYTES).err()))
        });
        assert_eq!(refusal.and_then(|error| error.raw_os_error()), Some(libc::EDQUOT));
    }

    fn reserve(&self, node: &Node, path: &str) {
        let bytes = progress::free_bytes(node, "") / 100 * 55;
        must_work("fallocate", || {
            node.open(path, OFlags::CREATE | OFlags::WRONLY)?
                .allocate(FallocateFlags::empty(), 0, bytes)
        });
        let (volume, name) = (self.volume.clone(), "s".to_owned());
        match pick(0..4) {
            0 => {
                let clone = VolumeCreate {
                    name: format!("{volume}-clone"),
                    source_volume: volume,
                    ..VolumeCreate::default()
                };
                admin::volume(node, Action::Create(clone))
                    .expect_err("invariant 13: a clone has reserved more than all space");
            }
            1 => {
                admin::volume(node, Action::Snapshot(admin::snapshot(&[&volume], &name))).unwrap();
                let _replaced = node.open(path, OFlags::RDONLY).unwrap();
                admin::volume(node, admin::restore(&[&volume], &name)).unwrap();
                assert!(
                    progress::free_bytes(node, "") > bytes / 2,
                    "invariant 13: a restore reserves twice"
                );
            }
            _ => {}
        }
    }

    /// Checks the volume, and removes it.
    pub fn check(self, node: &Node) {
        match self.claim {
            Claim::FullQuota => {
                let remove = |name| {
                    must_work("a removal", || {
                        node.open(&self.dir(), OFlags::DIRECTORY)?
                            .remove(name, AtFlags::empty())
                    })
                };
                remove("file");
                assert!(
                    progress::free_bytes(node, &self.dir()) <= PIECE_BYTES,
                    "the second name holds no space"
                );
                remove("link");
                wait_for(
                    FREEING_TIME_MAX,
                    "invariant 14: an empty volume uses its quota",
                    || progress::free_bytes(node, &self.dir()) > QUOTA_BYTES - PIECE_BYTES,
                );
                assert!(progress::check_offered_room(node, &self.dir()));
            }
            Claim::Reservation => {}
            Claim::Schedule => {
                sleep(SCHEDULE_TIME);
                assert!(
                    self.count_snapshots(node) >= self.snapshots,
                    "invariant 12: a snapshot has gone early"
                );
            }
        }
        admin::volume(
            node,
            Action::Remove(VolumeRemove {
                name: self.volume,
                force: true,
                ..VolumeRemove::default()
            }),
        )
        .unwrap();
    }
}

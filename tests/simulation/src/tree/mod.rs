//! The files that last for a whole run, and their model.
//!
//! The tree has three *branches*: a plain directory, a volume, and a volume with a small quota. Each branch has one writer
//! at a time, so its versions have one order. Programs on all nodes read it meanwhile.

mod changes;
mod history;
mod order;
mod reader;
mod shell;
mod snapshots;
mod state;
mod writer;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_proto::VolumeCreate;
use bramble_proto::volume_request::Action;
use bramble_tests::consistency::consequences::Consequences;
use bramble_tests::consistency::history::now_us;
use bramble_tests::consistency::mount::{OpenFile as _, ProgramHost};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use self::changes::Change;
use self::history::BranchHistory;
pub use self::order::checked_orders;
use self::reader::BranchReader;
use self::snapshots::BranchCopy;
use self::state::{BranchState, FileId, differences, read_listing};
use self::writer::BranchWriter;
use crate::admin;
use crate::cluster::{Cluster, must_work};
use crate::injector::pick;
use crate::node::Node;
use crate::report::Report;

const RETRY_PAUSE: Duration = Duration::from_millis(300);
const PLAIN_TOP: &str = "plain";
const LIMITED_VOLUME: &str = "limited";
const QUOTA_BYTES: usize = 1 << 20;

struct Branch {
    /// Its directory below the mount.
    top: String,
    history: Mutex<BranchHistory>,
    copies: Mutex<Vec<BranchCopy>>,
    /// Counts the beginnings and the ends of restores in this round.
    restores: AtomicU32,
    /// A node can remember an fsync for as long as the file lives.
    synced_files: Mutex<BTreeSet<FileId>>,
}

impl Branch {
    fn create(node: &Node, top: String) -> Self {
        let branch = Self {
            top,
            history: Mutex::new(BranchHistory::new(BranchState::empty())),
            copies: Mutex::default(),
            restores: AtomicU32::default(),
            synced_files: Mutex::default(),
        };
        if let Some(name) = branch.volume() {
            let size = (name == LIMITED_VOLUME).then(|| ("size".to_owned(), QUOTA_BYTES.to_string()));
            let create = VolumeCreate {
                name: name.to_owned(),
                options: size.into_iter().collect(),
                ..VolumeCreate::default()
            };
            admin::volume(node, Action::Create(create)).unwrap();
        } else {
            must_work("mkdir", || {
                let root = node.open_root()?;
                root.make_dir(&branch.top)?;
                root.sync()
            });
        }
        branch
    }

    fn volume(&self) -> Option<&str> {
        self.top.strip_prefix("volumes/")
    }

    fn restores(&self) -> u32 {
        self.restores.load(Ordering::Relaxed)
    }

    /// Whether a change may fail with `error` although no fault lasts.
    fn may_refuse(&self, change: &Change, error: &io::Error) -> bool {
        !matches!(change, Change::Remove | Change::SetMode(_))
            && error.raw_os_error() == Some(libc::EDQUOT)
            && self.volume() == Some(LIMITED_VOLUME)
    }
}

pub struct Tree([Branch; 3]);

impl Tree {
    pub fn create(node: &Node) -> Self {
        let tops = [
            PLAIN_TOP.into(),
            "volumes/unlimited".into(),
            format!("volumes/{LIMITED_VOLUME}"),
        ];
        Self(tops.map(|top| Branch::create(node, top)))
    }

    /// Writes without a pause until the quota refuses. The model does not know that file, so this ends the tree.
    pub fn exceed_quota(self, node: &Node) {
        let error = must_work("a burst of writes", || {
            let file = node.open(
                &format!("volumes/{LIMITED_VOLUME}/burst"),
                OFlags::CREATE | OFlags::WRONLY | OFlags::APPEND,
            );
            Ok(file
                .and_then(|file| (0..=8).try_for_each(|_| file.append(&vec![1; QUOTA_BYTES / 8]).map(drop)))
                .err())
        });
        assert_eq!(
            error.and_then(|error| error.raw_os_error()),
            Some(libc::EDQUOT),
            "invariant 10: a quota does not hold"
        );
    }

    /// Compares all branches, snapshots and clones with the model. No fault may last.
    pub fn verify(&self, node: &Node, report: &mut Report) {
        let compare = |top: &str, state: &BranchState| {
            let what = format!("invariant 2: a walk of {top} on {}", node.name());
            let wrong = differences(
                &must_work(&what, || read_listing(&node.open_root()?, top)),
                &state.listing(),
            );
            assert!(wrong.is_empty(), "{what} differs from the synced files:{wrong}");
        };
        for branch in &self.0 {
            compare(&branch.top, branch.history.lock().newest());
            for copy in &*branch.copies.lock() {
                compare(&copy.top(), &copy.state);
                report.snapshots += 1;
            }
        }
    }
}

pub struct FailedCall {
    node: usize,
    end_us: u64,
    what: String,
}

/// The programs of the tree in one round.
pub struct TreeWork<'a> {
    pub tree: &'a Tree,
    pub cluster: &'a Cluster,
    pub hosts: &'a [Arc<dyn ProgramHost>],
    pub stop: &'a AtomicBool,
    pub failed_calls: Mutex<Vec<FailedCall>>,
}

impl<'a> TreeWork<'a> {
    fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn random_node(&self) -> &'a Node {
        &self.cluster.nodes[pick(0..self.cluster.nodes.len())]
    }

    fn note_error(&self, node: &Node, what: String, error: &io::Error) {
        self.failed_calls.lock().push(FailedCall {
            node: node.host,
            end_us: now_us(),
            what: format!("{what}: {error}"),
        });
    }

    fn repeat(&self, program: impl Fn()) {
        while !self.is_over() {
            program();
            sleep(RETRY_PAUSE);
        }
    }

    /// Works until `stop` is set.
    pub fn run(&self) {
        scope(|scope| {
            for branch in &self.tree.0 {
                scope.spawn(|| self.repeat(|| BranchWriter::run(self, branch)));
                // A reader makes the writer commit early. Without readers, a fault can take more.
                let has_readers = pick(0..3) > 0;
                for node in self.cluster.nodes.iter().filter(|_| has_readers) {
                    scope.spawn(|| {
                        self.repeat(|| BranchReader::run(self, branch, node, BranchReader::watch_one_path))
                    });
                }
            }
        });
    }

    pub fn read_all_files(&self, node: &Node) {
        for branch in &self.tree.0 {
            BranchReader::run(self, branch, node, BranchReader::read_all_files);
        }
    }

    pub fn finish(self, consequences: &Consequences, report: &mut Report) {
        for FailedCall { node, end_us, what } in self.failed_calls.into_inner() {
            assert!(
                consequences.explain_error(node, end_us),
                "an error without a fault on node{node} at {:.4?}: {what}",
                Duration::from_micros(end_us)
            );
        }
        for branch in &self.tree.0 {
            let mut history = branch.history.lock();
            // A reader may have ended after the writer.
            history.note_full_sync();
            report.tree_changes += history.returned as u64;
            *history = BranchHistory::new(history.newest().clone());
            branch.restores.store(0, Ordering::Relaxed);
        }
    }
}

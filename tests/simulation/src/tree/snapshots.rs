//! Snapshots, clones and restores of a branch. A command that fails may still take effect.

use std::sync::atomic::Ordering;
use std::thread::sleep;

use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeCreate, VolumeRemove, VolumeSnapshot};

use raftstore::meta::OUTSIDE_NAME;

use super::state::{BranchState, differences, read_listing};
use super::writer::{BranchWriter, StateUnknown};
use super::{PLAIN_TOP, RETRY_PAUSE};
use crate::injector::pick;
use crate::node::Node;
use crate::{admin, os, trace};

const COPIES_MAX: usize = 4;

/// A snapshot or a clone. Nobody changes it.
#[derive(Clone)]
pub struct BranchCopy {
    volume: String,
    /// Empty for a clone.
    snapshot: String,
    pub state: BranchState,
}

impl BranchCopy {
    pub fn top(&self) -> String {
        match self.snapshot.as_str() {
            "" => format!("volumes/{}", self.volume),
            snapshot if self.volume == OUTSIDE_NAME => format!(".snapshots/_outside/{snapshot}/{PLAIN_TOP}"),
            snapshot => format!(".snapshots/{}/{snapshot}", self.volume),
        }
    }
}

fn succeeds(node: &Node, command: Action) -> bool {
    trace::detail(node.host, format_args!("command {command:?}"));
    let outcome = admin::volume(node, command);
    trace::detail(node.host, format_args!("command ends: {outcome:?}"));
    outcome.is_ok()
}

fn new_name() -> String {
    format!("copy{}", os::now().as_nanos())
}

impl BranchWriter<'_> {
    pub(super) fn run_volume_command(&mut self) -> Result<(), StateUnknown> {
        let (node, at) = (self.work.random_node(), pick(0..COPIES_MAX));
        let chosen = self.branch.copies.lock().get(at).cloned();
        let Some(BranchCopy {
            volume,
            snapshot,
            state,
        }) = chosen
        else {
            self.take_snapshot(node);
            return Ok(());
        };
        match pick(0..6) {
            0 if !snapshot.is_empty() => {
                let part = if volume == OUTSIDE_NAME {
                    format!("/{PLAIN_TOP}")
                } else {
                    volume
                };
                return self.restore(node, admin::restore(&[&part], &snapshot), state);
            }
            1 if !snapshot.is_empty() && volume != OUTSIDE_NAME => {
                let name = new_name();
                let clone = VolumeCreate {
                    name: name.clone(),
                    source_volume: volume,
                    source_snapshot: snapshot,
                    ..VolumeCreate::default()
                };
                if succeeds(node, Action::Create(clone)) {
                    self.branch.copies.lock().push(BranchCopy {
                        volume: name,
                        snapshot: String::new(),
                        state,
                    });
                }
            }
            _ => self.remove_copy(node, at),
        }
        Ok(())
    }

    fn remove_copy(&self, node: &Node, at: usize) {
        let BranchCopy { volume, snapshot, .. } = self.branch.copies.lock().remove(at);
        let remove = VolumeRemove {
            name: volume,
            snapshot,
            ..VolumeRemove::default()
        };
        succeeds(node, Action::Remove(remove));
    }

    /// Takes a snapshot, and then removes the oldest copy if there are too many.
    pub(super) fn take_further_snapshot(&self, node: &Node) {
        self.take_snapshot(node);
        if self.branch.copies.lock().len() > COPIES_MAX {
            self.remove_copy(node, 0);
        }
    }

    /// The snapshot of another node shows what a power cut of the writer would leave.
    fn take_snapshot(&self, node: &Node) {
        let (volume, name) = (
            self.branch.volume().unwrap_or(OUTSIDE_NAME).to_owned(),
            new_name(),
        );
        let mut copy = BranchCopy {
            volume: volume.clone(),
            snapshot: name.clone(),
            state: BranchState::empty(),
        };
        let request = VolumeSnapshot {
            is_committed_only: true,
            ..admin::snapshot(&[&volume], &name)
        };
        if !succeeds(node, Action::Snapshot(request)) {
            return;
        }
        let top = copy.top();
        let found = match node.open_root().and_then(|root| read_listing(&root, &top)) {
            Ok(found) => found,
            Err(error) => return self.work.note_error(node, format!("a walk of {top}"), &error),
        };
        let mut history = self.branch.history.lock();
        copy.state = history.explain(&top, &found, self.is_small());
        let missing = differences(&found, &history.newest().listing());
        if node.host == self.node().host && !missing.is_empty() {
            history
                .needs_loss
                .push(format!("{top} lacks changes of the node that took it:{missing}"));
        }
        self.branch.copies.lock().push(copy);
    }

    fn restore(&mut self, node: &Node, restore: Action, state: BranchState) -> Result<(), StateUnknown> {
        self.sync_all()?;
        self.branch.restores.fetch_add(1, Ordering::Relaxed);
        self.branch.history.lock().versions.push(state);
        if !succeeds(node, restore) {
            // Only a healthy cluster has surely finished the restore, or given it up.
            while !self.work.is_over() {
                sleep(RETRY_PAUSE);
            }
            return Err(StateUnknown);
        }
        let mut history = self.branch.history.lock();
        history.note_return();
        history.note_full_sync();
        self.branch.restores.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

//! The one program that changes a branch. It moves from node to node.

use std::io;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::{OFlags, RenameFlags};

use super::changes::{ByteEdit, Change, EditLengths, LARGE_EDIT_BYTES, NewBytes, random_letter, random_path};
use super::state::{FileId, read_listing};
use super::{Branch, RETRY_PAUSE, TreeWork};
use crate::injector::pick;
use crate::kernel::KernelFile;
use crate::node::Node;
use crate::{records, trace};

/// The history of a round keeps each version in memory.
const VERSIONS_MAX: usize = 600;

/// A call has failed, so the writer does not know the state of its branch.
pub struct StateUnknown;

struct EditedFile<'a> {
    node: &'a Node,
    id: FileId,
    file: KernelFile,
    /// The version that the edit has made.
    version: usize,
    /// Its close must wait for the commit.
    is_large: bool,
}

pub struct BranchWriter<'a> {
    pub(super) work: &'a TreeWork<'a>,
    pub(super) branch: &'a Branch,
    /// The writer's own mount, and that of a node which it visits. An fsync of a root reports each loss since its open.
    roots: Vec<(&'a Node, KernelFile)>,
    /// An fsync has failed. The next one would not report the same loss.
    has_loss: bool,
    /// Stays open until the next edit, as a database's file does.
    last_file: Option<EditedFile<'a>>,
    pub(super) lengths: EditLengths,
    /// [`KernelFile::mount_written_bytes`] before a sync of the whole node. Only a writer of tiny edits makes one.
    synced_bytes: Option<u64>,
}

impl<'a> BranchWriter<'a> {
    /// Makes some changes on one node. Afterwards, all that is left of them is synced.
    pub fn run(work: &'a TreeWork<'a>, branch: &'a Branch) {
        if branch.history.lock().versions.len() >= VERSIONS_MAX {
            return;
        }
        let node = work.random_node();
        let Ok(root) = node.open_root() else { return };
        let mut writer = Self {
            work,
            branch,
            roots: vec![(node, root)],
            has_loss: false,
            last_file: None,
            lengths: [EditLengths::Any, EditLengths::Any, EditLengths::Tiny][pick(0..3)],
            synced_bytes: None,
        };
        if writer.lengths == EditLengths::Tiny {
            let written_bytes = writer.root().mount_written_bytes();
            writer.synced_bytes = writer.sync_root().ok().map(|()| written_bytes);
        }
        for _ in 0..pick(1..20) {
            if work.is_over() || writer.step().is_err() {
                break;
            }
        }
        writer.read_back();
    }

    pub(super) fn node(&self) -> &'a Node {
        self.roots.last().unwrap().0
    }

    fn root(&self) -> &KernelFile {
        &self.roots.last().unwrap().1
    }

    /// Whether one batch could carry all that the programs of this node have written since this writer began.
    pub(super) fn is_small(&self) -> bool {
        let written_bytes = self
            .synced_bytes
            .map(|before| self.root().mount_written_bytes() - before);
        let limits = written_bytes.zip(self.work.cluster.moment_bytes_max);
        limits.is_some_and(|(bytes, bytes_max)| bytes < bytes_max as u64)
    }

    fn file_at(&self, path: &str) -> Option<FileId> {
        self.branch.history.lock().newest().resolve(path)
    }

    pub(super) fn random_path(&self, letter: char) -> String {
        random_path(self.branch.history.lock().newest(), letter)
    }

    fn random_change(&self, path: &str) -> Change {
        Change::random(self.branch.history.lock().newest(), path, self.lengths)
    }

    fn step(&mut self) -> Result<(), StateUnknown> {
        match pick(0..20) {
            0..3 => self.publish()?,
            3..6 => self.commit()?,
            // Each node has an order of its own.
            6 if self.lengths == EditLengths::Any => self.edit_elsewhere()?,
            7 => self.sync_names()?,
            8..11 => {
                // These edits meet each other in the node's memory.
                let path = self.random_path('f');
                for _ in 0..pick(2..6) {
                    let edit = ByteEdit::random(self.branch.history.lock().newest(), &path, self.lengths);
                    self.change(&path, Change::Edit(edit))?;
                }
            }
            11 if self.lengths == EditLengths::Any => self.move_data()?,
            12..14 => self.run_script()?,
            _ => {
                let path = self.random_path(random_letter());
                for _ in 0..pick(1..4) {
                    self.change(&path, self.random_change(&path))?;
                }
            }
        }
        if pick(0..10) == 0 {
            self.run_volume_command()?;
        }
        self.work.hosts[self.node().host].pause(Duration::from_millis(pick(10..60)));
        Ok(())
    }

    /// Returns false if the change is impossible.
    pub(super) fn change(&mut self, path: &str, change: Change) -> Result<bool, StateUnknown> {
        let edited = self.file_at(path).filter(|_| matches!(change, Change::Edit(_)));
        let mut page_files = Vec::from_iter(self.last_file.iter().map(|last| last.id).chain(edited));
        page_files.retain(|id| self.branch.synced_files.lock().contains(id));
        if !self
            .branch
            .history
            .lock()
            .begin(self.node().host, path, &change, page_files)
        {
            return Ok(false);
        }
        let what = format!("{}{path}: {change:?}", self.branch.top);
        trace::detail(self.node().host, format_args!("call {what}"));
        let file = match change.call(self.root(), &self.branch.top, path) {
            Err(error) if self.branch.may_refuse(&change, &error) => return Err(StateUnknown),
            result => self.note(&what, result)?,
        };
        self.branch.history.lock().note_return();
        if file.is_some() || pick(0..2) == 0 {
            self.close_last_file()?;
        }
        if let Some((id, file)) = edited.zip(file) {
            let closed_bytes_max = self.work.cluster.closed_bytes_max;
            let is_large =
                matches!(change, Change::Edit(ByteEdit::Write(_, new)) if new.len > closed_bytes_max);
            self.last_file = Some(EditedFile {
                node: self.node(),
                id,
                file,
                version: self.branch.history.lock().returned,
                // The close of a visited node does not commit the names of the writer's own one.
                is_large: is_large && self.roots.len() == 1,
            });
        }
        Ok(true)
    }

    pub(super) fn close_last_file(&mut self) -> Result<(), StateUnknown> {
        if let Some(last) = self.last_file.take() {
            self.note_on(
                last.node,
                &format!("{}: close", self.branch.top),
                last.file.close_copy(),
            )?;
            let mut history = self.branch.history.lock();
            history.note_close(last.id, last.version, last.is_large);
        }
        Ok(())
    }

    fn note<T>(&self, what: &str, result: io::Result<T>) -> Result<T, StateUnknown> {
        self.note_on(self.node(), what, result)
    }

    fn note_on<T>(&self, node: &Node, what: &str, result: io::Result<T>) -> Result<T, StateUnknown> {
        trace::detail(
            node.host,
            format_args!("ends {what}: {:?}", result.as_ref().err()),
        );
        result.map_err(|error| {
            let may_be_fault = matches!(
                error.raw_os_error(),
                Some(libc::EIO | libc::ENOSPC | libc::ENOTCONN)
            );
            assert!(may_be_fault, "{} has refused {what}: {error}", node.name());
            self.work.note_error(node, what.to_owned(), &error);
            StateUnknown
        })
    }

    /// Gives new bytes their name without fsync.
    fn publish(&mut self) -> Result<(), StateUnknown> {
        let (draft, path) = (self.random_path('f'), self.random_path('f'));
        self.change(&draft, Change::creation())?;
        self.change(
            &draft,
            Change::Edit(ByteEdit::Write(0, NewBytes::random(self.lengths))),
        )?;
        if pick(0..2) == 0 || !self.change(&draft, Change::LinkTo(path.clone()))? {
            self.change(&draft, Change::RenameTo(path, RenameFlags::empty()))?;
        }
        // This commits the name, and only those bytes that the name needs.
        if pick(0..2) == 0 {
            self.sync_names()
        } else {
            Ok(())
        }
    }

    /// Writes a large copy, and then destroys its source or gives the copy a second name. A snapshot from another node shows
    /// what has committed just afterwards.
    fn move_data(&mut self) -> Result<(), StateUnknown> {
        let (source, copy) = (self.random_path('f'), self.random_path('f'));
        for (path, len) in [(&source, 100), (&copy, LARGE_EDIT_BYTES)] {
            self.sync_all()?;
            self.change(path, Change::creation())?;
            let record = pick(0..u64::MAX);
            self.change(path, Change::Edit(ByteEdit::Write(0, NewBytes { record, len })))?;
        }
        self.close_last_file()?;
        match pick(0..3) {
            0 => self.change(&source, Change::Remove)?,
            1 => self.change(&source, Change::Edit(ByteEdit::Empty))?,
            _ => self.change(&copy, Change::LinkTo(self.random_path('f')))?,
        };
        let node = self.work.random_node();
        // This read only makes the writer commit. The readers judge such calls.
        let _ = node
            .open_root()
            .and_then(|root| root.stat(&format!("{}{source}", self.branch.top)));
        self.take_further_snapshot(node);
        Ok(())
    }

    fn commit(&mut self) -> Result<(), StateUnknown> {
        let (path, new) = (self.random_path('f'), NewBytes::random(self.lengths));
        if !self.change(&path, Change::Edit(ByteEdit::Write(pick(0..8) * 4096, new)))? {
            return Ok(());
        }
        let EditedFile { id, file, .. } = self.last_file.as_ref().unwrap();
        self.branch.synced_files.lock().insert(*id);
        self.branch.history.lock().begin_sync(*id);
        self.note(&format!("{}{path}: fsync", self.branch.top), file.sync())?;
        if new.len >= records::SMALL_BYTES {
            self.work.cluster.check_synced_copies(new.record);
        }
        self.branch.history.lock().note_sync(Some(*id));
        Ok(())
    }

    fn sync_names(&self) -> Result<(), StateUnknown> {
        let top = self.root().open_file(&self.branch.top, OFlags::DIRECTORY);
        self.note(
            &format!("{}: fsync", self.branch.top),
            top.and_then(|top| top.sync()),
        )?;
        self.branch.history.lock().note_sync(None);
        Ok(())
    }

    /// Another node changes a file of which this one may have uncommitted bytes.
    fn edit_elsewhere(&mut self) -> Result<(), StateUnknown> {
        let (node, path) = (self.work.random_node(), self.random_path('f'));
        let change = self.random_change(&path);
        if matches!(&change, Change::Edit(edit) if !matches!(edit, ByteEdit::Copy { .. }))
            && self.branch.history.lock().has_synced_name(&path)
            && let Ok(root) = node.open_root()
        {
            self.roots.push((node, root));
            self.change(&path, change)?;
            // This takes the file ahead, also over a truncation that the writer's node has lost meanwhile.
            if let Some(id) = self.file_at(&path) {
                self.branch.history.lock().begin_sync(id);
            }
            self.sync_root()?;
            self.roots.pop();
        }
        Ok(())
    }

    fn sync_root(&mut self) -> Result<(), StateUnknown> {
        let synced = self.note(
            &format!("{}: fsync of the root", self.branch.top),
            self.root().sync(),
        );
        self.has_loss |= synced.is_err();
        synced
    }

    pub(super) fn sync_all(&mut self) -> Result<(), StateUnknown> {
        self.sync_root()?;
        self.branch.history.lock().note_full_sync();
        Ok(())
    }

    /// Syncs the branch, and checks what is left of it before the next writer overwrites it.
    fn read_back(mut self) {
        for (node, root) in &self.roots {
            // Afterwards, this mount has nothing that could still commit or be lost.
            while let Err(error) = root.sync() {
                self.work.note_error(node, "fsync of the root".into(), &error);
                self.has_loss = true;
                if error.raw_os_error() == Some(libc::ENOTCONN) {
                    break;
                }
                sleep(RETRY_PAUSE);
            }
        }
        if !self.has_loss {
            self.branch.history.lock().note_full_sync();
        }
        let (node, found) = loop {
            let node = self.work.random_node();
            match node
                .open_root()
                .and_then(|root| read_listing(&root, &self.branch.top))
            {
                Ok(found) => break (node, found),
                Err(error) => self
                    .work
                    .note_error(node, format!("a walk of {}", self.branch.top), &error),
            }
            sleep(RETRY_PAUSE);
        };
        trace::detail(node.host, format_args!("finds in {}: {found:?}", self.branch.top));
        let mut history = self.branch.history.lock();
        let state = history.explain(&self.branch.top, &found, self.is_small());
        history.settle(state, self.has_loss);
    }
}

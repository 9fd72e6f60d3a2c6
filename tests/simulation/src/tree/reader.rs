//! A program that only reads, as a web server does. A program that also writes soon waits on a cut-off node, and so never
//! sees that node's caches.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::OFlags;

use super::changes::{HOT_PATH, random_letter, random_path, type_letter};
use super::history::{BranchHistory, is_mixture};
use super::state::{BranchState, FileId, TOP, XATTR_NAME, names_in};
use super::{Branch, TreeWork};
use crate::injector::pick;
use crate::kernel::{Attributes, KernelFile};
use crate::node::Node;
use crate::{lease_rules, os};

const READ_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
enum Observation {
    Missing,
    Attributes(Attributes),
    Xattr(Option<Vec<u8>>),
    Names(Vec<String>),
    Bytes(Range<usize>, Vec<u8>),
}

/// The files that a walk can reach while the branch passes through `versions`. `None` stands for ENOENT.
fn reachable(versions: &[BranchState], path: &str) -> BTreeSet<Option<FileId>> {
    path.split('/').skip(1).fold([Some(TOP)].into(), |dirs, name| {
        let step = |dir: Option<FileId>| {
            versions
                .iter()
                .map(move |state| state.0.get(&dir?)?.entries.get(name).copied())
        };
        dirs.into_iter().flat_map(step).collect()
    })
}

impl Observation {
    fn fits(&self, versions: &[BranchState], id: Option<FileId>) -> bool {
        let Some(id) = id else {
            return matches!(self, Self::Missing);
        };
        let states = || versions.iter().filter(|state| state.0.contains_key(&id));
        let inodes = || states().map(|state| &state.0[&id]);
        match self {
            // Linux does not list a directory that was removed after its open.
            Self::Missing => states().any(|state| state.0[&id].is(libc::S_IFDIR) && state.links(id) == 0),
            Self::Attributes(found) => {
                let sizes = || inodes().map(|inode| inode.bytes.len() as u64);
                inodes().any(|inode| inode.mode == found.mode)
                    && states().any(|state| state.links(id) == found.links)
                    && (found.is_dir() || (sizes().min()..=sizes().max()).contains(&Some(found.size)))
            }
            Self::Xattr(found) => inodes().any(|inode| inode.xattr == *found),
            Self::Names(found) => {
                let has_stayed = |name, id| inodes().all(|dir| dir.entries.get(name) == Some(id));
                let mut entries = inodes().take(1).flat_map(|dir| &dir.entries);
                found
                    .iter()
                    .all(|name| inodes().any(|dir| dir.entries.contains_key(name)))
                    && entries.all(|(name, id)| found.contains(name) || !has_stayed(name, id))
            }
            Self::Bytes(range, found) => is_mixture(found, range.clone(), versions, id),
        }
    }
}

fn read(file: &KernelFile, range: Range<usize>) -> io::Result<Observation> {
    let mut bytes = vec![0; range.len()];
    let len = file.read_at(&mut bytes, range.start as u64)?;
    bytes.truncate(len);
    Ok(Observation::Bytes(range, bytes))
}

/// A descriptor that a reader keeps.
struct KeptDescriptor {
    /// It belongs to one of these.
    files: BTreeSet<Option<FileId>>,
    /// The versions that were synced before the call of open(2).
    opened_at: SyncedVersions,
}

/// The fields of [`BranchHistory`] with these names, at one moment.
#[derive(Clone, Copy)]
struct SyncedVersions {
    at: Duration,
    synced: usize,
    synced_names: usize,
}

impl SyncedVersions {
    fn of(history: &BranchHistory) -> Self {
        Self {
            at: os::now(),
            synced: history.synced,
            synced_names: history.synced_names,
        }
    }
}

pub struct BranchReader<'a> {
    work: &'a TreeWork<'a>,
    branch: &'a Branch,
    node: &'a Node,
    /// [`Branch::restores`] when this reader began.
    restores: u32,
}

impl<'a> BranchReader<'a> {
    /// Runs `calls` with the branch's directory, until their first error.
    pub fn run(
        work: &'a TreeWork<'a>,
        branch: &'a Branch,
        node: &'a Node,
        calls: fn(&Self, &KernelFile) -> io::Result<()>,
    ) {
        let reader = Self {
            work,
            branch,
            node,
            restores: branch.restores(),
        };
        if let Err(error) = node
            .open(&branch.top, OFlags::DIRECTORY)
            .and_then(|top| calls(&reader, &top))
            && !reader.has_met_restore()
        {
            work.note_error(node, format!("a read in {}", branch.top), &error);
        }
    }

    fn has_met_restore(&self) -> bool {
        self.restores % 2 == 1 || self.branch.restores() != self.restores
    }

    pub fn read_all_files(&self, top: &KernelFile) -> io::Result<()> {
        let paths = self.branch.history.lock().newest().paths();
        paths
            .keys()
            .filter(|path| type_letter(path) == 'f')
            .try_for_each(|path| {
                self.check(path, None, |path| {
                    read(&top.open_file(path, OFlags::RDONLY)?, 0..READ_BYTES_MAX)
                })
            })
    }

    /// Repeats one call for some seconds, so that the caches answer.
    pub fn watch_one_path(&self, top: &KernelFile) -> io::Result<()> {
        let other = random_path(self.branch.history.lock().newest(), random_letter());
        let path = [HOT_PATH, &other][pick(0..2)];
        let start = pick(0..2) * (pick(0..256 << 10) >> pick(0..8));
        let range = || start..start + (64 << 10);
        match (pick(0..10), type_letter(path)) {
            (0..4, _) => self.repeat(100, path, None, |path| {
                top.stat(path).map(Observation::Attributes)
            }),
            (_, 's') => self.repeat(500, path, None, |path| {
                Ok(Observation::Bytes(0..usize::MAX, top.read_link(path)?))
            }),
            (4, _) => self.repeat(500, path, None, |path| {
                top.xattr(path, XATTR_NAME).map(Observation::Xattr)
            }),
            (5, _) | (_, 'd') => {
                let dir = path.rsplit_once('/').unwrap().0;
                self.repeat(1000, dir, None, |dir| names_in(top, dir).map(Observation::Names))
            }
            (6, _) => self.repeat(1000, path, None, |path| {
                read(&top.open_file(path, OFlags::RDONLY)?, range())
            }),
            _ => {
                let opened_at = SyncedVersions::of(&self.branch.history.lock());
                let file = match top.open_file(path, OFlags::RDONLY) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                    opened => opened?,
                };
                let mut files = reachable(&self.branch.history.lock().versions[opened_at.synced..], path);
                files.remove(&None);
                let opened = KeptDescriptor { files, opened_at };
                self.repeat(300, path, Some(&opened), |_| match pick(0..2) {
                    0 => read(&file, range()),
                    _ => file.fstat().map(Observation::Attributes),
                })
            }
        }
    }

    fn repeat(
        &self,
        interval_ms: u64,
        path: &str,
        opened: Option<&KeptDescriptor>,
        observe: impl Fn(&str) -> io::Result<Observation>,
    ) -> io::Result<()> {
        let end = os::now() + Duration::from_secs(pick(2..20));
        while os::now() < end && !self.work.is_over() && !self.has_met_restore() {
            self.check(path, opened, &observe)?;
            sleep(Duration::from_millis(interval_ms));
        }
        Ok(())
    }

    /// The exception to invariant 4: whether `seen` is what a writer had committed when the leader bypassed it, at any time
    /// `since` that moment.
    fn misses_late_changes(
        &self,
        history: &BranchHistory,
        since: SyncedVersions,
        seen: &Observation,
        id: Option<FileId>,
    ) -> bool {
        let oldest = match (seen, id) {
            (Observation::Bytes(..) | Observation::Attributes(_), Some(id)) => {
                history.oldest_bytes(since.synced, since.synced_names, id)
            }
            _ => since.synced_names,
        };
        let is_hidden = |writer| writer != self.node.host && lease_rules::may_hide_changes(writer, since.at);
        history.writers_after(since.synced).into_iter().any(is_hidden)
            && seen.fits(&history.versions[oldest..], id)
    }

    fn check(
        &self,
        path: &str,
        opened: Option<&KeptDescriptor>,
        observe: impl FnOnce(&str) -> io::Result<Observation>,
    ) -> io::Result<()> {
        let (before, returned) = {
            let history = self.branch.history.lock();
            (SyncedVersions::of(&history), history.returned)
        };
        let (begun, synced) = (before.at, before.synced);
        let seen = match observe(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && opened.is_none() => Observation::Missing,
            seen => seen?,
        };
        let mut history = self.branch.history.lock();
        let files = |oldest: usize| {
            opened
                .map(|opened| opened.files.clone())
                .unwrap_or_else(|| reachable(&history.versions[oldest..], path))
        };
        let fits = |oldest: usize| {
            files(oldest)
                .into_iter()
                .any(|id| seen.fits(&history.versions[oldest..], id))
        };
        let is_forgotten = |id: &FileId| !history.newest().0.contains_key(id);
        let is_late = |id: Option<FileId>| {
            // A node never commits the bytes of a file that it has created and removed without a recall in between.
            let removed = opened.filter(|_| id.is_some_and(|id| history.newest().links(id) == 0));
            self.misses_late_changes(
                &history,
                removed.map_or(before, |opened| opened.opened_at),
                &seen,
                id,
            )
        };
        if self.has_met_restore()
            || fits(returned)
            || opened
                .iter()
                .flat_map(|opened| &opened.files)
                .flatten()
                .any(is_forgotten)
            || files(before.synced_names).into_iter().any(is_late)
        {
            return Ok(());
        }
        let text = format!(
            "{} has seen this in {}{path} at {begun:.4?}: {:.200}",
            self.node.name(),
            self.branch.top,
            format!("{seen:?}").as_str()
        );
        assert!(
            fits(synced)
                || files(synced)
                    .into_iter()
                    .flatten()
                    .any(|id| history.is_derived_after(synced, id)),
            "invariants 4 and 8: no version since the last fsync explains that {text}"
        );
        if history.after_loss <= returned {
            history.needs_loss.push(text);
        }
        Ok(())
    }
}

//! Copies the files of a store for `bramble move`, in passes, while the daemon still writes to them.
//!
//! Applications wait during the last pass, which runs without a daemon. So that pass must read as little as
//! possible, and still leave an exact and durable copy. Each pass lists the store, removes what the store no
//! longer has, and compares files block by block. It writes only the blocks that differ.
//!
//! A pass skips a file only if its copy is *final*. That needs two things:
//!
//! - The file's stamp (inode number, size and ctime) is the same as when it was copied.
//! - That copy began at least `SETTLE_TIME` after a pass had first seen this stamp. An earlier copy could
//!   have missed a write that had set the ctime already, but had not changed the bytes yet.
#![expect(
    clippy::disallowed_methods,
    reason = "the copy needs the times and the modes of real files"
)]

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use bramble_base::human::progress::ProgressMeter;
use bramble_daemon::is_set_aside;
use bramble_data_dir::layout::Layout;
use raftstore::clock::{Clock, Moment};
use raftstore::disk::RealDisk;
use rustix::fs::Advice;

use crate::command::Explain as _;

/// The unit that is compared and written.
const BLOCK_BYTES: u64 = 1 << 20;
/// Linux sets a file's times when a write begins, and a slow device can then hold that write up. So equal times prove
/// equal contents only for a copy that began this long after the times were first seen.
const SETTLE_TIME: Duration = Duration::from_secs(60);

/// All files and directories, relative to the store. A directory precedes its contents.
type StoreListing = BTreeMap<PathBuf, Metadata>;

/// What the passes know about one file of the source.
struct CopiedFile {
    /// Inode number, size, and the seconds and nanoseconds of the ctime.
    stamp: (u64, u64, i64, i64),
    /// When a pass first saw this stamp.
    seen_at: Moment,
    /// The copy is exact and durable as long as the stamp stays the same.
    is_final: bool,
}

/// A copy in progress. A new command starts without this knowledge, and compares each file again.
pub(super) struct StoreCopy {
    source: Layout,
    target: PathBuf,
    clock: Arc<dyn Clock>,
    files: BTreeMap<PathBuf, CopiedFile>,
}

impl StoreCopy {
    pub(super) fn new(source: &Path, target: &Path, clock: Arc<dyn Clock>) -> Self {
        Self {
            source: Layout::new(Arc::new(RealDisk), source),
            target: target.to_owned(),
            clock,
            files: BTreeMap::new(),
        }
    }

    /// The size of all that the copy will have.
    pub(super) fn source_bytes(&self) -> Result<u64> {
        Ok(self.list_source()?.values().map(Metadata::len).sum())
    }

    fn list_source(&self) -> Result<StoreListing> {
        let store = &self.source;
        // These describe the old device or its daemon. The next daemon makes new ones.
        let omitted = [
            store.device_speed(),
            store.wear(),
            store.repairs(),
            store.journal_failures(),
            store.leftovers(),
            store.reserve(),
            store.pid(),
        ];
        list(store.root(), |path| {
            !omitted.contains(&store.root().join(path)) && !is_set_aside(path)
        })
    }

    /// Brings the copy up to date, and syncs it. Returns the number of bytes that it has written.
    pub(super) fn pass(&mut self) -> Result<u64> {
        let listing = self.list_source()?;
        self.match_names(&listing)?;
        self.note_stamps(&listing);

        let due: Vec<_> = self.files.iter_mut().filter(|(_, file)| !file.is_final).collect();
        let total_bytes = due.iter().map(|(path, _)| listing[*path].len()).sum();
        let mut meter = ProgressMeter::new(Arc::clone(&self.clock), "store");
        let mut done_bytes = 0;
        let mut written_bytes = 0;

        for (path, file) in due {
            let from = self.source.root().join(path);
            let to = self.target.join(path);
            let failed = format!("cannot copy {} to the new disk", from.display());
            let Some(source) = unless_missing(File::open(&from)).explain(&failed)? else {
                continue;
            };

            let is_settled = self.clock.monotonic() >= file.seen_at + SETTLE_TIME;
            written_bytes += update_file(&source, &to, is_settled).explain(&failed)?;
            file.is_final = is_settled;
            done_bytes += listing[path].len();
            meter.update(done_bytes, total_bytes);
        }

        File::open(&self.target)
            .and_then(|dir| Ok(rustix::fs::syncfs(dir)?))
            .explain("cannot sync the new disk")?;
        Ok(written_bytes)
    }

    /// Removes each name from the copy that the source lacks, and creates the missing directories.
    fn match_names(&self, listing: &StoreListing) -> Result<()> {
        // Backwards, so that a directory is empty at its turn.
        for (name, found) in list(&self.target, |_| true)?.iter().rev() {
            let path = self.target.join(name);
            if listing
                .get(name)
                .is_none_or(|source| source.is_dir() != found.is_dir())
            {
                let remove = if found.is_dir() {
                    fs::remove_dir
                } else {
                    fs::remove_file
                };
                remove(&path).cannot("change", &path)?;
            }
        }

        let directories = listing
            .iter()
            .filter(|(_, found)| found.is_dir())
            .map(|(name, _)| self.target.join(name));
        for path in directories.chain([self.target.clone()]) {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&path)
                .cannot("change", &path)?;
        }
        Ok(())
    }

    /// Updates `files` from a listing. A file with a new stamp starts again as not final.
    fn note_stamps(&mut self, listing: &StoreListing) {
        let mut known = std::mem::take(&mut self.files);
        let seen_at = self.clock.monotonic();
        for (path, found) in listing.iter().filter(|(_, found)| found.is_file()) {
            let stamp = (found.ino(), found.len(), found.ctime(), found.ctime_nsec());
            let unchanged = known.remove(path).filter(|file| file.stamp == stamp);
            self.files.insert(
                path.clone(),
                unchanged.unwrap_or(CopiedFile {
                    stamp,
                    seen_at,
                    is_final: false,
                }),
            );
        }
    }
}

/// Turns a missing file into `None`. That is no error, because the daemon deletes files during a pass.
fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The names below `root`, relative to it. Symbolic links count as their targets.
fn list(root: &Path, is_wanted: impl Fn(&Path) -> bool) -> Result<StoreListing> {
    let mut listing = StoreListing::new();
    let mut unread = vec![PathBuf::new()];
    while let Some(directory) = unread.pop() {
        let listed = root.join(&directory);
        for entry in unless_missing(fs::read_dir(&listed))
            .cannot("list", &listed)?
            .into_iter()
            .flatten()
        {
            let path = directory.join(entry.cannot("list", &listed)?.file_name());
            if is_wanted(&path)
                && let Some(found) = unless_missing(fs::metadata(root.join(&path))).cannot("list", &listed)?
            {
                if found.is_dir() {
                    unread.push(path.clone());
                }
                listing.insert(path, found);
            }
        }
    }
    Ok(listing)
}

/// Makes the file `to` equal to `source`. Writes only the blocks that differ, and returns their size.
/// `is_settled` says that no later pass reads this copy again, unless the source changes.
fn update_file(source: &File, to: &Path, is_settled: bool) -> io::Result<u64> {
    let target = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(source.metadata()?.mode())
        .open(to)?;

    let mut new = Vec::new();
    let mut old = Vec::new();
    let mut offset = 0;
    let mut written_bytes = 0;
    while source.take(BLOCK_BYTES).read_to_end(&mut new)? > 0 {
        old.resize(new.len(), 0);
        if target.read_at(&mut old, offset)? < new.len() || old != new {
            target.write_all_at(&new, offset)?;
            written_bytes += new.len() as u64;
        }
        offset += new.len() as u64;
        new.clear();
    }

    if target.metadata()?.len() > offset {
        target.set_len(offset)?;
    }

    if is_settled {
        // Drop the copy from the page cache, because applications need that memory. Only clean pages can be
        // dropped.
        target.sync_data()?;
        rustix::fs::fadvise(&target, 0, None, Advice::DontNeed)?;
    }
    Ok(written_bytes)
}

#[cfg(test)]
mod tests {
    use raftstore::testing::ManualClock;

    use super::*;

    #[test]
    fn each_pass_follows_all_kinds_of_changes() {
        let (dir, clock) = (tempfile::tempdir().unwrap(), ManualClock::at(0));
        let sh = |script: &str| {
            let status = std::process::Command::new("sh")
                .args(["-ec", script])
                .current_dir(&dir)
                .status();
            assert!(status.unwrap().success(), "{script}");
        };
        sh("mkdir -p old/journal old/damaged-1 new/a/b; cd old; touch medium wear journal/unreadable-1");
        let mut copy = StoreCopy::new(&dir.path().join("old"), &dir.path().join("new"), clock.clone());
        for (change, written_bytes) in [
            (
                "head -c 3M /dev/zero >a; mkdir -p d/e; echo 1 >d/e/f",
                3 * BLOCK_BYTES + 2,
            ),
            ("echo x | dd of=a seek=3000 conv=notrunc status=none", BLOCK_BYTES),
            ("echo 2 >f; touch -r d/e/f f; mv f d/e", 2),
            ("truncate -s 5 a; rm -r d", 0),
        ] {
            sh(&format!("sleep 0.02; cd old; {change}"));
            assert_eq!(copy.pass().unwrap(), written_bytes, "{change}");
            assert!(copy.files.values().any(|file| !file.is_final));
            sh("diff -r -x medium -x wear -x '*-1' old new");
            clock.advance(SETTLE_TIME.as_secs() * 1000);
            assert_eq!(copy.pass().unwrap(), 0);
            assert!(copy.files.values().all(|file| file.is_final));
        }
        sh("test \"$(find new | sort | xargs)\" = 'new new/a new/journal'");
    }
}

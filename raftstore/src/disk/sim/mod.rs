//! A disk in memory, with which tests check that Bramble's stores survive power cuts and failing devices.
//!
//! Each file and directory has a durable state, the state that the running system sees, and a list of the
//! unsynced changes between them (`inode.rs`). A sync makes those changes durable. A simulated power cut
//! keeps a random part of them, chosen by a seed, so a failing test can be repeated. What was synced always
//! survives. A power cut tears writes only between sectors, and never harms bytes that nobody has written. A
//! test that wants such damage adds it with [`SimDisk::corrupt`].
//!
//! This file has the state and the controls of a test: power cuts, failing calls, bad sectors and corruption.
//! `calls.rs` implements the calls of the code under test.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Component, Path};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::inode::{SimDir, SimInode, Survival};

mod calls;
mod inode;
mod pages;

/// The root directory's inode.
const ROOT: u64 = 0;

/// Whether the power fails before or after the sync that [`SimDisk::crash_at_sync`] names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashMode {
    /// The sync has no effect.
    Before,
    /// The sync takes effect, but its caller gets an error.
    After,
}

/// Counters of calls since the disk was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SimCounters {
    /// Calls of `sync_data` and `sync_dir`, including failed ones.
    pub syncs: u64,
    /// Calls of `write_all_at`, including failed ones.
    pub writes: u64,
    /// Bytes written by successful calls of `write_all_at`.
    pub written_bytes: u64,
    /// Calls of `read_exact_at`, including failed ones.
    pub reads: u64,
    /// Calls of `drop_cached`.
    pub cache_drops: u64,
    /// Unsynced bytes that were lost in the power cut which created this disk.
    pub lost_bytes: u64,
    /// Creations, removals and renames that were lost in that power cut.
    pub lost_names: u64,
}

/// A disk in memory for crash tests.
///
/// It separates what is on the device from what the running system sees. [`SimDisk::crash`] returns the disk
/// as a power cut at this moment may leave it. Any subset of the unsynced writes survives, each whole or torn
/// into sectors of 512 bytes. So does any subset of the unsynced creations, removals and renames. Names are
/// durable after a sync of their directory, and contents after a sync of the file.
///
/// A clone is another handle for the same disk. [`SimDisk::fork`] makes an independent copy. This is cheap,
/// because the copies share pages until one of them writes.
///
/// ```
/// use raftstore::disk::{Disk, Open, SimDisk};
/// use std::path::Path;
///
/// let disk = SimDisk::new();
/// let file = disk.open(Path::new("/a"), Open::New)?;
/// disk.sync_dir(Path::new("/"))?;
/// file.write_all_at(b"kept", 0)?;
/// file.sync_data()?;
/// file.write_all_at(b"lost", 0)?; // perhaps
/// let after = disk.crash(1);
/// let bytes = after.contents(Path::new("/a"))?;
/// assert!(bytes == b"kept" || bytes == b"lost");
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<SimState>>,
    /// A test locks this to block the syncs and write-backs of files.
    gate: Arc<Mutex<()>>,
    /// A test locks this to block reads.
    read_gate: Arc<Mutex<()>>,
}

/// The whole disk. Files and directories are found by their inode numbers.
#[derive(Clone)]
struct SimState {
    files: BTreeMap<u64, SimInode>,
    dirs: BTreeMap<u64, SimDir>,
    next_inode: u64,
    /// A *group* numbers changes of names that survive a power cut together, such as both halves of a rename.
    next_group: u64,
    counters: SimCounters,
    /// The value of `counters.syncs` at which a sync fails. The next two fields work alike.
    fail_sync: Option<u64>,
    fail_write: Option<u64>,
    crash_sync: Option<(u64, CrashMode)>,
    capacity_bytes: u64,
    power: bool,
    /// Inodes and their byte ranges that the device cannot read.
    bad: Vec<(u64, Range<u64>)>,
    /// Inodes and their byte ranges that the device can read, but not write.
    unwritable: Vec<(u64, Range<u64>)>,
}

impl Default for SimState {
    fn default() -> Self {
        Self {
            files: BTreeMap::new(),
            dirs: BTreeMap::from([(ROOT, SimDir::default())]),
            next_inode: ROOT + 1,
            next_group: 0,
            counters: SimCounters::default(),
            fail_sync: None,
            fail_write: None,
            crash_sync: None,
            capacity_bytes: 1 << 40,
            power: true,
            bad: Vec::new(),
            unwritable: Vec::new(),
        }
    }
}

impl std::fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.lock();
        f.debug_struct("SimDisk")
            .field("counters", &state.counters)
            .field("power", &state.power)
            .finish()
    }
}

impl SimDisk {
    /// An empty disk of 1 TiB.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns an independent copy, including unsynced changes. A process finds this disk after it was killed
    /// and started again. The copy has power and no planned failures.
    #[must_use]
    pub fn fork(&self) -> Self {
        let mut state = self.lock().clone();
        state.power = true;
        state.fail_sync = None;
        state.fail_write = None;
        state.crash_sync = None;
        Self {
            state: Arc::new(Mutex::new(state)),
            gate: Arc::default(),
            read_gate: Arc::default(),
        }
    }

    /// Returns the disk as a power cut at this moment may leave it. The same seed gives the same result. This
    /// disk does not change. The new one has power and no planned failures, and its counters start at 0,
    /// except those for losses.
    #[must_use]
    pub fn crash(&self, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let state = self.lock();
        let survival = Survival::pick(&mut rng);

        // Decide once for each group of name changes, because a rename can concern two directories.
        let groups: BTreeSet<u64> = state.dirs.values().flat_map(SimDir::unsynced_groups).collect();
        let survived: BTreeSet<u64> = groups
            .iter()
            .copied()
            .filter(|_| survival.keeps(&mut rng))
            .collect();

        let mut lost_bytes = 0;
        let mut crashed = SimState {
            files: state
                .files
                .iter()
                .map(|(id, file)| (*id, file.crashed(survival, &mut rng, &mut lost_bytes)))
                .collect(),
            dirs: state
                .dirs
                .iter()
                .map(|(id, dir)| (*id, dir.crashed(&survived)))
                .collect(),
            next_inode: state.next_inode,
            next_group: state.next_group,
            capacity_bytes: state.capacity_bytes,
            bad: state.bad.clone(),
            unwritable: state.unwritable.clone(),
            ..SimState::default()
        };

        crashed.counters.lost_bytes = lost_bytes;
        crashed.counters.lost_names = (groups.len() - survived.len()) as u64;
        Self {
            state: Arc::new(Mutex::new(crashed)),
            gate: Arc::default(),
            read_gate: Arc::default(),
        }
    }

    /// Makes the `n`-th sync from now fail with EIO (1 is the next one). As on Linux, the unsynced bytes stay
    /// readable, but never reach the device unless they are written again.
    pub fn fail_sync_at(&self, n: u64) {
        let mut state = self.lock();
        state.fail_sync = Some(state.counters.syncs + n);
    }

    /// Makes the `n`-th write from now fail with EIO (1 is the next one). It writes nothing.
    pub fn fail_write_at(&self, n: u64) {
        let mut state = self.lock();
        state.fail_write = Some(state.counters.writes + n);
    }

    /// Makes reads of these bytes of a file fail with EIO from now on. With `0..u64::MAX`, opening the file
    /// fails, too.
    pub fn break_sectors(&self, path: &Path, bytes: Range<u64>) -> io::Result<()> {
        let mut state = self.lock();
        let inode = state.resolve(path)?;
        state.bad.push((inode, bytes));
        Ok(())
    }

    /// Makes writes to these bytes of a file fail with EIO from now on. They can still be read.
    pub fn break_writes(&self, path: &Path, bytes: Range<u64>) -> io::Result<()> {
        let mut state = self.lock();
        let inode = state.resolve(path)?;
        state.unwritable.push((inode, bytes));
        Ok(())
    }

    /// Cuts the power at the `n`-th sync from now (1 is the next one). That sync and all later calls fail.
    /// Then call [`SimDisk::crash`].
    pub fn crash_at_sync(&self, n: u64, mode: CrashMode) {
        let mut state = self.lock();
        state.crash_sync = Some((state.counters.syncs + n, mode));
    }

    /// Blocks syncs and write-backs of files until the returned guard is dropped.
    pub fn hold_device(&self) -> MutexGuard<'_, ()> {
        self.gate.lock()
    }

    /// Blocks reads of files until the returned guard is dropped.
    pub fn hold_reads(&self) -> MutexGuard<'_, ()> {
        self.read_gate.lock()
    }

    /// Whether the power is off.
    #[must_use]
    pub fn power_is_off(&self) -> bool {
        !self.lock().power
    }

    /// Cuts the power now. All later calls fail.
    pub fn power_off(&self) {
        self.lock().power = false;
    }

    /// Sets the size of the device. Writes that need more space fail with `StorageFull`. Overwriting always
    /// works.
    pub fn set_capacity_bytes(&self, bytes: u64) {
        self.lock().capacity_bytes = bytes;
    }

    /// Returns the counters of calls.
    #[must_use]
    pub fn counters(&self) -> SimCounters {
        self.lock().counters
    }

    /// Returns a file's contents as the running system sees them. Works without power.
    pub fn contents(&self, path: &Path) -> io::Result<Vec<u8>> {
        let state = self.lock();
        let file = state.file_at(path)?;
        let mut bytes = vec![0; usize::try_from(file.current.len()).map_err(io::Error::other)?];
        file.current.read(&mut bytes, 0);
        Ok(bytes)
    }

    /// Overwrites bytes of a file on the device, as damage would. Works without power.
    pub fn corrupt(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.lock();
        let id = state.resolve(path)?;
        let file = state.files.get_mut(&id).ok_or_else(not_a_file)?;
        if file.corrupt(bytes, offset) {
            Ok(())
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }

    /// Flips bits of one byte of a file on the device.
    pub fn flip_bits(&self, path: &Path, offset: u64, mask: u8) -> io::Result<()> {
        let mut byte = [0];
        if !self.lock().file_at(path)?.current.read(&mut byte, offset) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.corrupt(path, offset, &[byte[0] ^ mask])
    }

    fn lock(&self) -> MutexGuard<'_, SimState> {
        self.state.lock()
    }

    /// Returns the state. Fails if the power is off.
    fn powered(&self) -> io::Result<MutexGuard<'_, SimState>> {
        let state = self.lock();
        if state.power { Ok(state) } else { Err(no_power()) }
    }
}

impl SimState {
    /// Splits a path into the directory's inode and the last name.
    fn parent_of<'a>(&self, path: &'a Path) -> io::Result<(u64, &'a str)> {
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .ok_or(io::ErrorKind::InvalidInput)?;
        Ok((self.resolve(path.parent().unwrap_or(Path::new("")))?, name))
    }

    /// The inode that `path` names, as the running system sees it.
    fn resolve(&self, path: &Path) -> io::Result<u64> {
        let mut at = ROOT;
        for component in path.components() {
            if let Component::Normal(name) = component {
                let dir = self.dirs.get(&at).ok_or(io::ErrorKind::NotADirectory)?;
                let name = name.to_str().ok_or(io::ErrorKind::InvalidInput)?;
                at = *dir.current.get(name).ok_or(io::ErrorKind::NotFound)?;
            }
        }
        Ok(at)
    }

    fn file_at(&self, path: &Path) -> io::Result<&SimInode> {
        self.files.get(&self.resolve(path)?).ok_or_else(not_a_file)
    }

    /// Fails if the device cannot read some of these bytes of a file.
    fn check_readable(&self, inode: u64, bytes: &Range<u64>) -> io::Result<()> {
        if has_any_of(&self.bad, inode, bytes) {
            Err(eio())
        } else {
            Ok(())
        }
    }

    fn new_inode(&mut self) -> u64 {
        self.next_inode += 1;
        self.next_inode - 1
    }

    fn new_group(&mut self) -> u64 {
        self.next_group += 1;
        self.next_group - 1
    }

    /// Points `name` in `dir` to `inode`, or removes it if that is `None`. The change is not synced yet.
    fn change(&mut self, dir: u64, group: u64, name: &str, inode: Option<u64>) -> io::Result<()> {
        self.dirs
            .get_mut(&dir)
            .ok_or(io::ErrorKind::NotADirectory)?
            .change(group, name, inode);
        Ok(())
    }

    /// Total size of the files that have a name. (A file without a name stays in `files`, because a crash may
    /// bring its name back.)
    fn used_bytes(&self) -> u64 {
        let named = self.dirs.values().flat_map(|dir| dir.current.values());
        named
            .filter_map(|inode| self.files.get(inode))
            .map(|file| file.current.len())
            .sum()
    }

    /// Counts a sync, and returns its planned outcome. Fails if the power fails before it.
    fn begin_sync(&mut self) -> io::Result<SyncFate> {
        self.counters.syncs += 1;
        let now = self.counters.syncs;
        match self.crash_sync {
            Some((at, CrashMode::Before)) if at == now => {
                self.power = false;
                return Err(no_power());
            }
            Some((at, CrashMode::After)) if at == now => return Ok(SyncFate::ThenPowerOff),
            _ => {}
        }

        if self.fail_sync == Some(now) {
            Ok(SyncFate::Fail)
        } else {
            Ok(SyncFate::Succeed)
        }
    }

    /// The result of a sync for its caller, after its effect has been applied.
    fn end_sync(&mut self, fate: SyncFate) -> io::Result<()> {
        match fate {
            SyncFate::Succeed => Ok(()),
            SyncFate::Fail => Err(eio()),
            SyncFate::ThenPowerOff => {
                self.power = false;
                Err(no_power())
            }
        }
    }

    /// Makes the changes of `dir` durable, and with them the other half of each rename from or to it.
    fn sync_dir(&mut self, dir: u64) -> io::Result<()> {
        let groups = self
            .dirs
            .get_mut(&dir)
            .ok_or(io::ErrorKind::NotADirectory)?
            .sync();
        for other in self.dirs.values_mut() {
            other.sync_groups(&groups);
        }
        Ok(())
    }

    /// Removes a file, or a directory with its contents.
    fn remove_tree(&mut self, dir: u64, name: &str, inode: u64) -> io::Result<()> {
        let children: Vec<(String, u64)> = match self.dirs.get(&inode) {
            Some(dir) => dir
                .current
                .iter()
                .map(|(name, inode)| (name.clone(), *inode))
                .collect(),
            None => Vec::new(),
        };

        for (child, child_inode) in children {
            self.remove_tree(inode, &child, child_inode)?;
        }
        let group = self.new_group();
        self.change(dir, group, name, None)
    }
}

/// The planned outcome of a sync.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncFate {
    Succeed,
    Fail,
    ThenPowerOff,
}

/// Whether one of the `bad` ranges of this inode overlaps `bytes`.
fn has_any_of(bad: &[(u64, Range<u64>)], inode: u64, bytes: &Range<u64>) -> bool {
    bad.iter()
        .any(|(file, range)| *file == inode && range.start < bytes.end && bytes.start < range.end)
}

fn no_power() -> io::Error {
    io::Error::other("the simulated power is off")
}

fn eio() -> io::Error {
    io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error())
}

fn not_a_file() -> io::Error {
    io::ErrorKind::IsADirectory.into()
}

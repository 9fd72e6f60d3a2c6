//! What a node keeps in the machine's memory, so that it can go on when the device of its store has failed.
//!
//! The other nodes have all files, so applications need not stop with the device. The next daemon continues
//! the mount as a *temporary node*, whose store is in a tmpfs. But it can only join the cluster with this
//! node's identity, certificates and addresses, which were on the failed device. So a working daemon keeps
//! copies of these small files in /run (`update_copies`). The same directory carries notes from one daemon to
//! the next, and to the command line. A boot empties it.
//!
//! ```text
//! /run/bramble/var-lib-bramble-store/     named after the store
//!   path          the path of the store
//!   identity ...  copies of the store's small files
//!   failure       why the device cannot be used (JSON), while it has failed
//!   last-error    why the last daemon has failed, until a daemon starts
//!   memory/       a tmpfs with the store of a temporary node
//!   parent.sock   socket of the daemon's parent process, if systemd has not started it
//! ```

use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use raftstore::disk::{Disk, RealDisk};
use serde::{Deserialize, Serialize};

use super::files;
use super::layout::Layout;
use super::token::{hash_secret, hex};

/// The machine's memory holds everything below this directory.
pub const RUN_DIR: &str = "/run/bramble";
/// Longest name of a store's directory, bytes. The path of a socket has 107 bytes at most.
const KEY_BYTES_MAX: usize = 40;
/// Bytes of the hash that replaces a longer name.
const HASH_BYTES: usize = 8;

/// Why a node cannot use its device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceFailure {
    /// The error, for the administrator.
    pub what: String,
    /// The device can be read and written all the same.
    pub answers: bool,
    /// The device had too little free space for a start.
    #[serde(default)]
    pub was_full: bool,
}

/// The directory in memory that belongs to a store.
#[derive(Debug, Clone)]
pub struct MemoryDir {
    /// The store on its device.
    store: Layout,
    /// The directory in memory. It is a `Layout`, because the copies have the same names as in the store.
    copies: Layout,
    is_simulated: bool,
}

impl MemoryDir {
    /// The directory for the store at this path. Creates nothing.
    #[must_use]
    pub fn of(store: &Path) -> Self {
        Self::below(Path::new(RUN_DIR), store)
    }

    /// As [`MemoryDir::of`], with `directory` in place of [`RUN_DIR`].
    pub(crate) fn below(directory: &Path, store: &Path) -> Self {
        let store = std::path::absolute(store).unwrap_or_else(|_| store.to_owned());
        let copies = Layout::new(Arc::new(RealDisk), &directory.join(key(&store)));
        Self {
            store: Layout::new(Arc::new(RealDisk), &store),
            copies,
            is_simulated: false,
        }
    }

    /// For a simulated machine, whose memory is `memory`.
    #[must_use]
    pub fn simulated(store: Layout, memory: Arc<dyn Disk>) -> Self {
        Self {
            store,
            copies: Layout::new(memory, Path::new("/run")),
            is_simulated: true,
        }
    }

    /// Whether the temporary store needs a tmpfs to be mounted. A simulated machine cannot mount anything.
    #[must_use]
    pub fn has_tmpfs(&self) -> bool {
        !self.is_simulated
    }

    fn memory(&self) -> &dyn Disk {
        &**self.copies.disk()
    }

    /// The store on its device.
    #[must_use]
    pub fn device_store(&self) -> Layout {
        self.store.clone()
    }

    /// The copies of the store's small files. They have the same names as in the store.
    #[must_use]
    pub fn copies(&self) -> &Layout {
        &self.copies
    }

    /// Where the tmpfs is mounted.
    #[must_use]
    pub fn tmpfs(&self) -> PathBuf {
        self.copies.root().join("memory")
    }

    /// The store of the temporary node.
    #[must_use]
    pub fn temporary_store(&self) -> Layout {
        Layout::new(Arc::clone(self.copies.disk()), &self.tmpfs().join("store"))
    }

    /// Whether a temporary node runs: its daemon has locked the store in memory.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        #[expect(clippy::disallowed_methods, reason = "a lock file holds no data")]
        let lock = std::fs::File::open(self.temporary_store().lock());
        lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)))
    }

    #[must_use]
    pub fn parent_socket(&self) -> PathBuf {
        self.copies.root().join("parent.sock")
    }

    fn failure_path(&self) -> PathBuf {
        self.copies.root().join("failure")
    }

    /// Creates the directory, which only root can enter, and writes the file `path` anew. A working daemon
    /// repeats this every few seconds, so a new `path` also shows that a daemon works.
    pub fn create(&self) -> io::Result<()> {
        if !self.is_simulated {
            create_run_dir(files::parent(self.copies.root()))?;
        }
        files::create_private_dir(self.memory(), self.copies.root())?;

        let path = self.copies.root().join("path");
        let text = format!("{}\n", self.store.root().display());
        files::replace_file(self.memory(), &path, text.as_bytes(), 0o600)
    }

    /// Copies the store's small files, as far as they have changed.
    pub fn update_copies(&self) -> io::Result<()> {
        let from = self.device_store();
        let to = &self.copies;
        files::create_private_dir(self.memory(), &to.tls())?;
        let credentials = ["ca.pem", "ca.key", "node.pem", "node.key"];
        let credentials = credentials.map(|name| (from.tls().join(name), to.tls().join(name)));
        let others = [
            (from.config(), to.config()),
            (from.members(), to.members()),
            (from.addresses(), to.addresses()),
            (from.device_speed(), to.device_speed()),
            // The identity comes last, because the copies are not used without it. So they are complete by
            // then.
            (from.identity(), to.identity()),
        ];

        for (source, copy) in credentials.into_iter().chain(others) {
            let bytes = match files::read(&**from.disk(), &source) {
                // The node has not needed this file yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound && source != from.identity() => {
                    continue;
                }
                read => read?,
            };
            if files::read(self.memory(), &copy).ok().as_ref() != Some(&bytes) {
                files::replace_file(self.memory(), &copy, &bytes, 0o600)?;
            }
        }
        Ok(())
    }

    /// Records that the device cannot be used. The next daemon starts a temporary node.
    pub fn note_failure(&self, failure: &DeviceFailure) -> io::Result<()> {
        let text = serde_json::to_string(failure).map_err(io::Error::other)?;
        files::replace_file(self.memory(), &self.failure_path(), text.as_bytes(), 0o600)
    }

    /// What [`MemoryDir::note_failure`] has recorded, if anything.
    #[must_use]
    pub fn failure(&self) -> Option<DeviceFailure> {
        let bytes = files::read(self.memory(), &self.failure_path()).ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    /// Forgets the failure, so that the next daemon uses the device again.
    pub fn clear_failure(&self) {
        let _ = self.memory().remove(&self.failure_path());
    }

    fn last_error_path(&self) -> PathBuf {
        self.copies.root().join("last-error")
    }

    /// Records why the daemon has failed, for the command line. It does not call [`MemoryDir::create`],
    /// because a new file `path` would say that a daemon works.
    pub fn note_last_error(&self, text: &str) -> io::Result<()> {
        create_run_dir(self.copies.root())?;
        files::replace_file(self.memory(), &self.last_error_path(), text.as_bytes(), 0o600)
    }

    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        files::read_text(self.memory(), &self.last_error_path()).ok()
    }

    pub fn clear_last_error(&self) {
        let _ = self.memory().remove(&self.last_error_path());
    }

    /// Removes everything but a parent process's socket and the store in memory, which disappears with its tmpfs.
    pub fn remove(&self) -> io::Result<()> {
        let root = self.copies.root();
        let names = match self.memory().list(root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            names => names?,
        };

        let kept = [self.tmpfs(), self.parent_socket()];
        let paths = names.iter().map(|name| root.join(name));
        for path in paths.filter(|path| !kept.contains(path)) {
            self.memory()
                .remove(&path)
                .or_else(|_| self.memory().remove_dir_all(&path))?;
        }

        // These fail as long as a tmpfs or a socket is there.
        let _ = std::fs::remove_dir(self.tmpfs());
        let _ = std::fs::remove_dir(root);
        Ok(())
    }
}

/// Whether [`RUN_DIR`] really is in memory. In a container, it is often on a device.
#[must_use]
pub fn is_run_dir_in_memory() -> bool {
    statfs(RUN_DIR).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC)
}

/// Creates [`RUN_DIR`] or a directory in it, which only root can enter. Otherwise any user could open a lock
/// file in it, and hold that lock.
pub fn create_run_dir(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)?;
    // An earlier version may have created the directory with another mode.
    RealDisk.set_mode(path, 0o700)
}

/// The name of the directory for the store at this absolute path: the escaped path, or its hash if that is
/// too long. bramble.service contains the name for its own store, so the rule must not change.
fn key(store: &Path) -> String {
    let store = store.to_string_lossy();
    let escaped = |c: char| match c {
        '/' => "-".to_owned(),
        c if c.is_ascii_alphanumeric() || c == '_' => c.to_string(),
        c => format!("%{:x}", u32::from(c)),
    };
    let name: String = store.trim_matches('/').chars().map(escaped).collect();
    if name.len() <= KEY_BYTES_MAX {
        name
    } else {
        hex(hash_secret(&store).get(..HASH_BYTES).unwrap_or_default())
    }
}

/// Where the daemon that runs for `store` has its files, such as its control socket: in the temporary store
/// if a temporary node runs, and otherwise in `store`.
#[must_use]
pub fn served_layout(store: &Path) -> Layout {
    let temporary = MemoryDir::of(store).temporary_store();
    if temporary.control_socket().exists() {
        temporary
    } else {
        Layout::new(Arc::new(RealDisk), store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_store_has_its_own_directory() {
        let key = |store: &str| key(Path::new(store));
        assert_eq!(key("/var/lib/bramble/store"), "var-lib-bramble-store");
        assert_ne!(key("/a/b"), key("/a-b"));
        let long = format!("/{}", "x".repeat(200));
        assert!(key(&long).len() <= KEY_BYTES_MAX);
        assert_ne!(key(&long), key(&format!("{long}x")));
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "files of a test")]
    fn copies_are_updated_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        std::fs::create_dir_all(store.join("tls")).unwrap();
        let memory = MemoryDir::below(&dir.path().join("run"), &store);
        memory.create().unwrap();
        assert!(memory.update_copies().is_err(), "there is no store");
        for (text, key) in [("one", "first"), ("two", "second")] {
            std::fs::write(store.join("identity"), text).unwrap();
            std::fs::write(store.join("tls/node.key"), key).unwrap();
            memory.update_copies().unwrap();
            let read = |path: PathBuf| std::fs::read_to_string(path).unwrap();
            assert_eq!(read(memory.copies().identity()), text);
            assert_eq!(read(memory.copies().tls().join("node.key")), key);
        }
        let failure = DeviceFailure {
            what: "read error".into(),
            answers: false,
            was_full: false,
        };
        memory.note_failure(&failure).unwrap();
        assert_eq!(memory.failure(), Some(failure));
        memory.clear_failure();
        assert_eq!(memory.failure(), None);
        std::fs::create_dir(memory.tmpfs()).unwrap();
        memory.remove().unwrap();
        memory.remove().unwrap();
        assert!(!memory.copies().root().exists());
    }
}

//! The metadata of one node: applies committed log entries to a key-value engine, and hands out readers.
//!
//! Raft's state machine calls [`MetaStore::apply`] with entries in log order. The store collects their
//! changes in a transaction, and writes it as one atomic batch together with the id of the last entry. It
//! does not sync, because the entries are durable in Raft's log: after a crash, the engine has some prefix of
//! them, and Raft applies the rest again. The stored id tells exactly where that prefix ends, so no entry
//! takes effect twice. A *batch* here is always such a write to the engine, and not the operation
//! `Op::Batch`.
//!
//! A node that lags too far, or whose store is damaged, gets the whole state from a peer as a Raft snapshot.
//! That becomes a new *generation*: an engine with its own files, which replaces the old one atomically.
//!
//! In this file, "snapshot" never means a snapshot of a volume. It is a state received from a peer, or a
//! frozen view of this node's engine, in one of three forms: [`MetaStore::snapshot`] for typed reads,
//! [`MetaStore::view`] as raw rows with their log position, and [`MetaStore::live_snapshot`], which also
//! makes these rows durable and so serves as Raft's snapshot. Each view keeps the files of its generation.
//!
//! # Invariants
//! - One thread at a time changes the state. Readers do not take its lock.
//! - Each batch of entries goes through four steps in this order: `Observer::applying` warns the observers,
//!   readers see the changes, `Observer::applied` reports them, and the applied index rises. An installed
//!   snapshot has no warning.
//! - Raft may purge only entries whose changes the engine has flushed.
//! - If `apply` meets a row that cannot be decoded, it marks the store as damaged, so the next start fetches
//!   a peer's state. A reader that cannot decode a row only gets the error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::watch;

use super::accounts::SpaceAccounts;
use super::lock_index::CommittedLocks;
use super::{AppliedState, Event, Observer, Reader, Txn, UnfitChanges, apply};
use crate::disk::Disk;
use crate::invariants::Checked;
use crate::kv::{Batch, Engine, Generation, KeyRange, KvError, Read, Scan, StoreDir, StoreOptions};
use crate::raft::{Answer, Entry, StoredMembership};
use crate::snapshot::{LiveSnapshot, ReceivedSnapshot, SnapshotReceiver};

/// An engine batch is written once it has this many bytes.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The metadata of one node.
pub struct MetaStore {
    dir: Arc<StoreDir>,
    current: Arc<SharedGeneration>,
    /// The file locks in memory. Each batch that may change locks must be written through this.
    locks: Arc<CommittedLocks>,
    /// Held during each change of the state, which may wait for the device. In tests and in the simulation,
    /// the guard from `change()` ends a change by comparing the totals for `df` and quotas with the rows
    /// (`accounts.rs`). The checker is inside this lock because the state must not change while it reads.
    writer: Mutex<Box<Checked<SpaceAccounts>>>,
    state: Mutex<AppliedState>,
    observers: RwLock<Vec<Arc<dyn Observer>>>,
    /// Announces the index of the last applied entry.
    applied: watch::Sender<u64>,
    /// Counts the changes that `apply` has refused because they contradict the state, for `bramble status`.
    unfit: Mutex<UnfitChanges>,
    /// Whether a received snapshot cannot be installed because the device is full.
    install_lacks_space: AtomicBool,
}

/// The result of [`MetaStore::open_or_damaged`].
pub enum OpenedStore {
    /// The store can be used.
    Ready(MetaStore),
    /// The store is damaged. A peer's state must replace it.
    Damaged(DamagedStore),
}

/// A store that cannot be used. Its files stay until a replacement is complete.
pub struct DamagedStore {
    dir: Arc<StoreDir>,
    why: KvError,
}

impl DamagedStore {
    /// The damage that was found.
    #[must_use]
    pub fn why(&self) -> &KvError {
        &self.why
    }

    /// Starts to receive a peer's snapshot.
    pub fn receiver(&self) -> Result<SnapshotReceiver, KvError> {
        SnapshotReceiver::new(&self.dir)
    }

    /// Uses the store even though it is damaged. Fails unless all of it can be read and it includes the log
    /// entry `purged`. For nodes that get no state from a peer.
    pub fn use_if_readable(&self, purged: u64) -> Result<MetaStore, KvError> {
        match MetaStore::over(self.dir.reopen_readable()?)?.require_applied(purged) {
            OpenedStore::Ready(store) => Ok(store),
            OpenedStore::Damaged(damaged) => Err(damaged.why),
        }
    }

    /// Replaces the damaged state with a received snapshot.
    pub fn replace_with(self, received: ReceivedSnapshot) -> Result<MetaStore, KvError> {
        let (_, generation) = received.parts(&self.dir)?;
        self.dir.switch_to(None, &generation)?;
        self.dir.remove_others(&generation)?;
        MetaStore::over(generation)
    }
}

impl MetaStore {
    /// Creates an empty store in memory, for tests and simulations.
    pub fn in_memory() -> Result<Self, KvError> {
        Self::over(StoreDir::in_memory().create()?)
    }

    /// Opens the store in a directory, or creates one. Fails if the store is damaged.
    pub fn open(disk: Arc<dyn Disk>, options: StoreOptions) -> Result<Self, KvError> {
        match Self::open_or_damaged(disk, options)? {
            OpenedStore::Ready(store) => Ok(store),
            OpenedStore::Damaged(damaged) => Err(damaged.why),
        }
    }

    /// As [`MetaStore::open`], for nodes that can replace a damaged store with a peer's state. Returns an
    /// error only if that would not help: the device fails, or another version has written the store.
    pub fn open_or_damaged(disk: Arc<dyn Disk>, options: StoreOptions) -> Result<OpenedStore, KvError> {
        let (dir, generation) = StoreDir::open(disk, options)?;
        match generation.and_then(Self::over) {
            Ok(store) => Ok(OpenedStore::Ready(store)),
            Err(why @ KvError::Damaged(_)) => {
                // Otherwise, the repaired store would report this failure, and end its daemon.
                dir.clear_failure();
                Ok(OpenedStore::Damaged(DamagedStore { dir, why }))
            }
            Err(other) => Err(other),
        }
    }

    /// The store that has the state of this generation.
    fn over(generation: Arc<Generation>) -> Result<Self, KvError> {
        let engine = generation.engine()?;
        let state = AppliedState::read(&**engine)?;
        let unfit = UnfitChanges::read(&**engine)?;
        // Raft may purge the log up to the applied index, so this state must be durable before it is
        // announced.
        engine.flush()?;
        let current = Arc::new(SharedGeneration(RwLock::new(generation.clone())));
        let accounts = SpaceAccounts::new(current.clone());
        Ok(Self {
            dir: generation.dir().clone(),
            locks: Arc::new(CommittedLocks::new(current.clone())),
            writer: Mutex::new(Box::new(Checked::new(accounts))),
            current,
            applied: watch::Sender::new(state.index()),
            state: Mutex::new(state),
            observers: RwLock::default(),
            unfit: Mutex::new(unfit),
            install_lacks_space: AtomicBool::new(false),
        })
    }

    /// Checks that the store includes all entries that Raft has purged from its log. If not, only a peer's
    /// state can replace them, so the store counts as damaged. `purged` is the index of the last purged
    /// entry, or 0.
    #[must_use]
    pub fn require_applied(self, purged: u64) -> OpenedStore {
        let applied = self.state().index();
        if applied >= purged {
            return OpenedStore::Ready(self);
        }
        let why = KvError::Damaged(format!(
            "it ends at log entry {applied}, but the log begins after {purged}"
        ));
        OpenedStore::Damaged(DamagedStore {
            dir: self.dir.clone(),
            why,
        })
    }

    /// Reads the newest state, even after a snapshot has replaced it. The state may change between two reads:
    /// use [`MetaStore::snapshot`] to read one consistent state.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader::new(self.current.clone()).with_locks(self.locks.clone())
    }

    #[cfg(test)]
    pub(crate) fn read(&self) -> Arc<dyn Read> {
        self.current.clone()
    }

    /// Reads the current state. Later changes do not affect it.
    pub fn snapshot(&self) -> Result<Reader, KvError> {
        Ok(Reader::new(self.current.pinned()?))
    }

    /// The current state as frozen raw rows, as for the checksum that the nodes compare. Parts of it may not
    /// be on the device yet.
    pub fn view(&self) -> Result<LiveSnapshot, KvError> {
        let read = self.current.pinned()?;
        let applied = AppliedState::read(&*read)?;
        Ok(LiveSnapshot::new(applied.to_meta(), read))
    }

    /// As [`MetaStore::view`], but all of it is on the device, so that Raft may send it to a peer and purge
    /// the log up to it. "Live" means that the rows come from the running engine, and from no snapshot file.
    /// Blocks on the device.
    pub fn live_snapshot(&self) -> Result<LiveSnapshot, KvError> {
        // The view comes first, so that the flush covers all that it shows.
        let view = self.view()?;
        self.flush()?;
        Ok(view)
    }

    /// The index of the last applied entry, or 0. Updated after the observers have run.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// The current value of [`Self::applied`]. Prefer this to `applied().borrow()`: that guard blocks the
    /// state machine until the caller's whole statement ends, which can deadlock. Here it ends at once.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        *self.applied().borrow()
    }

    /// The changes that were refused because they contradict the state.
    #[must_use]
    pub fn unfit_changes(&self) -> UnfitChanges {
        self.unfit.lock().clone()
    }

    /// The last applied log entry and membership.
    #[must_use]
    pub fn applied_state(&self) -> AppliedState {
        self.state().clone()
    }

    /// The error that stopped the store, if any. The store then refuses every call. If the error is damage,
    /// that is remembered: the next [`MetaStore::open_or_damaged`] returns a damaged store.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<KvError>> {
        self.dir.failure()
    }

    /// Whether the device is full, so that changes stay in memory or a snapshot cannot be installed.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        let generation = self.current.generation();
        self.install_lacks_space.load(Ordering::Relaxed)
            || generation.engine().is_ok_and(|engine| engine.lacks_space())
    }

    /// Whether the next change would wait for the device.
    #[must_use]
    pub fn must_wait(&self) -> bool {
        let generation = self.current.generation();
        generation.engine().is_ok_and(|engine| engine.must_wait())
    }

    /// Stops the store and marks it as damaged, so that the next start replaces its state with a peer's. Used
    /// if the state can be read but differs from that of the other replicas.
    pub fn condemn(&self, why: String) {
        self.current.generation().condemn(why);
    }

    /// Estimate of the engine's memory in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.current
            .generation()
            .engine()
            .map_or(0, |engine| engine.memory_bytes())
    }

    /// Makes all applied changes durable. Blocks on the device.
    pub fn flush(&self) -> Result<(), KvError> {
        self.current.generation().engine()?.flush()
    }

    /// Writes rows directly to the engine, for tests of limits and damage.
    #[cfg(test)]
    pub(super) fn poke(&self, batch: crate::kv::Batch) -> Result<(), KvError> {
        self.locks.write(&**self.current.generation().engine()?, batch)
    }

    /// Adds an observer of all later changes.
    pub fn observe(&self, observer: Arc<dyn Observer>) {
        self.observers.write().push(observer);
    }

    /// Applies entries in log order and returns their answers. If the device becomes full, the result has
    /// only the answers of the entries that were applied, or is `KvError::Full` if none was. The caller then
    /// repeats the others. Blocks on the device.
    pub fn apply(&self, entries: &[Entry]) -> Result<Vec<Answer>, KvError> {
        let mut writer = self.writer.lock();
        let _change = writer.change();

        let mut answers = Vec::with_capacity(entries.len());
        while answers.len() < entries.len() {
            let done = answers.len();
            let outcome = self.apply_batch(&entries[done..], &mut answers);
            // The failed batch has changed nothing, but the earlier ones have. So return their answers.
            if matches!(outcome, Err(KvError::Full(_))) && done > 0 {
                answers.truncate(done);
                break;
            }
            if let Err(KvError::Damaged(why)) = &outcome {
                // The engine may not have noticed that a row is damaged. After a restart, the same entry
                // would find the same row.
                self.condemn(why.clone());
            }
            outcome?;
        }
        Ok(answers)
    }

    /// Applies entries from the start of `entries` in one engine batch. Stops after the entry with which the
    /// batch reaches its size.
    fn apply_batch(&self, entries: &[Entry], answers: &mut Vec<Answer>) -> Result<(), KvError> {
        let generation = self.current.generation();
        let engine = generation.engine()?;
        let mut txn = Txn::new(&**engine).with_locks(&*self.locks);
        let mut events = Vec::new();
        let mut next = self.applied_state();
        let mut unfit = self.unfit_changes();
        for entry in entries {
            answers.push(match &entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(proposal) => {
                    let index = entry.log_id.index;
                    let earlier_events = events.len();
                    let answer = apply::apply(&mut txn, index, proposal, &mut events)?;
                    // Traces the entry, for the simulation's checks of leases.
                    super::rule_events::log_entry(
                        index,
                        proposal,
                        events.get(earlier_events..).unwrap_or_default(),
                    );
                    unfit.note(index, &answer);
                    Some(answer)
                }
                EntryPayload::Membership(membership) => {
                    next.membership = StoredMembership::new(Some(entry.log_id()), membership.clone());
                    None
                }
            });
            // The next entry cannot roll this one back, and gets a limit of work of its own.
            txn.seal();
            next.last = Some(entry.log_id());
            if txn.bytes() >= BATCH_BYTES_MAX {
                break;
            }
        }

        // Some observers must act before any reader sees a change. For example, the daemon pauses writes
        // before restored files appear. So they hear of the changes twice: now, and in `announce`.
        let index = next.index();
        for observer in self.observers.read().iter() {
            observer.applying(&events);
        }

        self.write(&**engine, txn, next, unfit)?;
        self.announce(index, &events);
        Ok(())
    }

    /// Writes the transaction together with the node's own records, and then updates their copies in memory.
    fn write(
        &self,
        engine: &dyn Engine,
        txn: Txn<'_>,
        next: AppliedState,
        unfit: UnfitChanges,
    ) -> Result<(), KvError> {
        let mut batch = txn.into_batch();
        let mut put = |(key, value)| batch.changes.push((key, Some(value)));
        put(next.last_record()?);
        if next.membership != self.state().membership {
            put(next.membership_record()?);
        }

        let has_new_unfit = unfit != self.unfit_changes();
        if has_new_unfit {
            put(unfit.to_record()?);
        }

        self.locks.write(engine, batch)?;
        if has_new_unfit {
            *self.unfit.lock() = unfit;
        }
        *self.state() = next;
        Ok(())
    }

    /// Starts to receive a peer's snapshot. Then call [`MetaStore::install`].
    pub fn receiver(&self) -> Result<SnapshotReceiver, KvError> {
        SnapshotReceiver::new(&self.dir)
    }

    /// Replaces the state with a received snapshot. Existing [`MetaStore::snapshot`]s keep the old state, and
    /// other readers see the new one. If the device is full, the state does not change, and the call can be
    /// repeated once there is space. Blocks on the device.
    pub fn install(&self, received: &ReceivedSnapshot) -> Result<(), KvError> {
        let mut writer = self.writer.lock();
        let _change = writer.change();

        let (applied, new) = received.parts(&self.dir)?;
        let old = self.current.generation();

        // The count of changes that contradicted the state is local to this node, so the peer's state lacks
        // it.
        let unfit = self.unfit_changes();
        let switched = if unfit.count > 0 {
            let (key, value) = unfit.to_record()?;
            let changes = vec![(key, Some(value))];
            new.engine()?.write(Batch { changes })
        } else {
            Ok(())
        };
        // `switch_to` flushes the new generation, and then makes it the current one by one rename. So a crash
        // leaves either state complete, with its own applied index. Readers move over only after that.
        let switched = switched.and_then(|()| self.dir.switch_to(Some(&old), &new));

        let lacks_space = matches!(switched, Err(KvError::Full(_)));
        self.install_lacks_space.store(lacks_space, Ordering::Relaxed);
        switched?;

        *self.current.0.write() = new;
        self.locks.reset();
        let index = applied.index();
        *self.state() = applied;
        self.announce(index, &[Event::Reset]);
        Ok(())
    }

    /// Tells the observers, and then those who wait for the applied index.
    fn announce(&self, index: u64, events: &[Event]) {
        if !events.is_empty() {
            for observer in self.observers.read().iter() {
                observer.applied(index, events);
            }
        }
        self.applied.send_replace(index);
    }

    fn state(&self) -> MutexGuard<'_, AppliedState> {
        self.state.lock()
    }
}

/// The store's current generation. Readers share it, and keep working when a snapshot replaces the
/// generation.
struct SharedGeneration(RwLock<Arc<Generation>>);

impl SharedGeneration {
    fn generation(&self) -> Arc<Generation> {
        self.0.read().clone()
    }

    /// A frozen view of the current state, which keeps its generation's files.
    fn pinned(&self) -> Result<Arc<Pinned>, KvError> {
        let generation = self.generation();
        Ok(Arc::new(Pinned {
            read: generation.engine()?.snapshot()?,
            generation,
        }))
    }
}

impl Read for SharedGeneration {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.generation().engine()?.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let generation = self.generation();
        match generation.engine() {
            Ok(engine) => {
                let scan = engine.clone().scan_owned(range, reverse);
                // Keeps the generation's files until the scan ends.
                Box::new(scan.inspect(move |_| _ = &generation))
            }
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    fn pin_committed(&self) -> Result<Option<Arc<dyn Read>>, KvError> {
        Ok(Some(self.pinned()?))
    }
}

/// A frozen view of an engine. The fields are dropped in this order: all files must be closed before their
/// generation is removed.
struct Pinned {
    read: Arc<dyn Read>,
    generation: Arc<Generation>,
}

impl Read for Pinned {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.read.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.read.scan(range, reverse)
    }

    fn scan_owned(self: Arc<Self>, range: KeyRange, reverse: bool) -> Scan<'static> {
        let scan = self.read.clone().scan_owned(range, reverse);
        // The scan keeps only the generation alive, not `self`: an open snapshot may cost the engine more
        // memory than a scan.
        let generation = Arc::clone(&self.generation);
        Box::new(scan.inspect(move |_| _ = &generation))
    }
}

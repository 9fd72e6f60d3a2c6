//! Lists the *orphans* for the leader: files that have lost their last name, and that it may free once no
//! node has them open. `reaper.rs` takes them from here in pages. The list only names candidates: the reaper
//! asks the nodes before it frees one, and the state machine frees only inodes that are still orphans. So an
//! outdated entry does no harm.
//!
//! The replicated state has a table of all orphans. But a scan of it is slow, because it must pass the
//! deleted rows of all files that were freed lately. So this list follows the events of `apply`, the state
//! machine, in memory. Only a new leader scans the table, or one whose list has overflowed.
//!
//! The list also remembers the *likely users* of each orphan. The reaper cannot ask a silent node what it has
//! open, so it keeps the orphans that the node is likely to use. A user is named by its *session*, a node's
//! registration in the cluster.
//!
//! - Each orphan is in the list, or a scan will reach it. The full list remembers the lowest orphan that it
//!   has turned away, and the next scan begins there, even if the running one has passed it. So none stays
//!   for ever.
//! - Pages go round the list, so orphans that stay open do not hide the others.
//! - If the users of an orphan are unknown, all sessions count as likely users.

use std::collections::BTreeMap;

use bramble_base::timing::SESSION_TIMEOUT;
use parking_lot::Mutex;
use raftstore::blocking;
use raftstore::kv::KvError;
use raftstore::meta::{Event, Ino, Observer, Reader, SessionId};
use tokio::time::Instant;

/// The most orphans in memory. Scans find the others.
const LISTED_MAX: usize = 16_384;
/// A page takes up to this many orphans from the list, and as many from a scan. One log entry frees a page.
pub(super) const PAGE_ORPHANS: usize = 512;

/// The orphans that this node knows. It observes `apply` on every node, because each may lead next.
#[derive(Default)]
pub struct OrphanList(Mutex<ListedOrphans>);

#[derive(Default)]
struct ListedOrphans {
    /// The orphans, each with its likely users and the time at which this node has learned them. Some may be
    /// freed already.
    listed: BTreeMap<Ino, (LikelyUsers, Instant)>,
    /// The next page begins here, so that open orphans do not hide the others.
    next_listed: Ino,
    /// The lowest orphan that the list may lack. The next scan begins here.
    missed: Option<Ino>,
    /// Where the running scan continues.
    next_scanned: Option<Ino>,
    /// The likely users of all orphans that the list lacks, taken together.
    missed_users: LikelyUsers,
}

/// The sessions for which an orphan stays while they cannot answer: the one that has removed it, or those
/// that have last reported it as open. That covers the nameless temporary file of a database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum LikelyUsers {
    /// The users are unknown, because only an earlier leader has asked the nodes about this orphan.
    #[default]
    All,
    These(Vec<SessionId>),
}

impl LikelyUsers {
    pub(super) fn contains(&self, session: SessionId) -> bool {
        match self {
            Self::All => true,
            Self::These(sessions) => sessions.contains(&session),
        }
    }
}

impl ListedOrphans {
    /// Whether the list has all orphans, so that no scan is running or due.
    fn is_complete(&self) -> bool {
        self.missed.is_none() && self.next_scanned.is_none()
    }

    /// Notes that the full list has no entry for `ino`, so that a scan finds it.
    fn miss(&mut self, ino: Ino) {
        self.missed = Some(self.missed.map_or(ino, |missed| missed.min(ino)));
    }

    fn add_scanned(&mut self, ino: Ino) {
        if self.listed.len() < LISTED_MAX {
            self.listed
                .entry(ino)
                .or_insert_with(|| (self.missed_users.clone(), Instant::now()));
        } else {
            self.miss(ino);
        }
    }

    fn set_users(&mut self, ino: Ino, users: Vec<SessionId>) {
        if self.listed.len() < LISTED_MAX || self.listed.contains_key(&ino) {
            self.listed
                .insert(ino, (LikelyUsers::These(users), Instant::now()));
            return;
        }

        // The list is full. The users join those of the other unlisted orphans, if there are any. Otherwise
        // they replace `missed_users`, which then describes no orphan.
        if self.is_complete() {
            self.missed_users = LikelyUsers::These(users);
        } else if let LikelyUsers::These(known) = &mut self.missed_users {
            known.extend(users);
            known.sort_unstable();
            known.dedup();
        }
        self.miss(ino);
    }
}

impl OrphanList {
    /// Forgets what may be out of date, and schedules a scan of all orphans. Called in each round while
    /// another node leads, because only the leader learns who has an orphan open. The newest orphans keep
    /// their users: a leader that has just died may not have asked about them at all.
    pub(super) fn reset(&self) {
        let mut state = self.0.lock();
        let now = Instant::now();
        let mut listed = std::mem::take(&mut state.listed);
        listed.retain(|_, (_, at)| now - *at < SESSION_TIMEOUT);
        *state = ListedOrphans {
            listed,
            missed: Some(0),
            ..ListedOrphans::default()
        };
    }

    /// Whether there is certainly no orphan.
    pub(super) fn is_empty(&self) -> bool {
        let state = self.0.lock();
        state.listed.is_empty() && state.is_complete()
    }

    pub(super) fn likely_users(&self, ino: Ino) -> LikelyUsers {
        let state = self.0.lock();
        state
            .listed
            .get(&ino)
            .map_or(&state.missed_users, |(users, _)| users)
            .clone()
    }

    pub(super) fn set_users(&self, ino: Ino, users: Vec<SessionId>) {
        self.0.lock().set_users(ino, users);
    }

    /// The next orphans from the list, and from the scan if one is due, in ascending order. Each orphan
    /// returns in later pages until it is freed.
    pub(super) fn next_page(&self, reader: &Reader) -> Result<Vec<Ino>, KvError> {
        let (mut page, scan_from) = {
            let mut state = self.0.lock();
            let page: Vec<Ino> = state
                .listed
                .range(state.next_listed..)
                .take(PAGE_ORPHANS)
                .map(|(ino, _)| *ino)
                .collect();
            // After the last page, the next one begins at the start again.
            state.next_listed = next_after(&page).unwrap_or(0);
            state.next_scanned = state.next_scanned.or_else(|| state.missed.take());
            (page, state.next_scanned)
        };
        self.forget_freed(reader, &mut page)?;

        if let Some(from) = scan_from {
            // `orphans` returns the inodes above its argument, and `from` itself is wanted too.
            let scanned = blocking::in_place(|| reader.orphans(from.saturating_sub(1), PAGE_ORPHANS))?;
            let mut state = self.0.lock();
            state.next_scanned = next_after(&scanned);
            for ino in &scanned {
                state.add_scanned(*ino);
            }
            page.extend(scanned);
            page.sort_unstable();
            page.dedup();
        }
        Ok(page)
    }

    /// Removes the inodes that are no orphans any more, both from `inodes` and from the list.
    pub(super) fn forget_freed(&self, reader: &Reader, inodes: &mut Vec<Ino>) -> Result<(), KvError> {
        for ino in std::mem::take(inodes) {
            if reader.is_orphan(ino)? {
                inodes.push(ino);
            } else {
                self.0.lock().listed.remove(&ino);
            }
        }
        Ok(())
    }
}

/// Where the page after this one begins. `None` if this page is not full, and so is the last.
fn next_after(page: &[Ino]) -> Option<Ino> {
    page.get(PAGE_ORPHANS - 1).map(|last| last + 1)
}

impl Observer for OrphanList {
    fn applied(&self, _index: u64, events: &[Event]) {
        for event in events {
            match event {
                Event::Orphaned { ino, by } => self.set_users(*ino, vec![*by]),
                // A Raft snapshot has replaced the state, without an event for each orphan.
                Event::Reset => self.reset(),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use raftstore::meta::testing::LocalMeta;
    use raftstore::meta::{NewInode, Op, ROOT_INO};

    use super::*;

    fn make_orphans(local: &LocalMeta, count: usize) {
        for _ in 0..count {
            let (parent, name) = (ROOT_INO, Bytes::from("file"));
            let new = NewInode::file();
            let create = Op::Create {
                parent,
                name: name.clone(),
                new,
                exclusive: true,
                ino: None,
            };
            for op in [create, Op::Unlink { parent, name }] {
                local.system(op).unwrap().1.unwrap();
            }
        }
    }

    #[test]
    fn all_orphans_are_found_behind_more_open_ones_than_the_list_holds() {
        let (local, list) = (LocalMeta::new().unwrap(), Arc::<OrphanList>::default());
        let reader = local.reader();
        // These are older than the list.
        make_orphans(&local, 700);
        local.store().observe(list.clone());
        list.reset();
        make_orphans(&local, LISTED_MAX + 700);
        let all = || reader.orphans(0, usize::MAX).unwrap();
        let remover = LikelyUsers::These(vec![SessionId::SYSTEM]);
        assert_eq!(
            [0, 700].map(|at| list.likely_users(all()[at])),
            [LikelyUsers::All, remover]
        );
        let free_all_but = |open: &[Ino]| {
            for _ in 0..4 * LISTED_MAX / PAGE_ORPHANS {
                let mut inodes = list.next_page(&reader).unwrap();
                inodes.retain(|ino| open.binary_search(ino).is_err());
                local.system(Op::Reap { inodes }).unwrap().1.unwrap();
            }
            assert_eq!(all(), open);
        };
        free_all_but(&all()[600..LISTED_MAX + 800]);
        free_all_but(&[]);
        assert!(list.is_empty());

        make_orphans(&local, 1);
        assert_eq!(list.0.lock().missed, None, "a new orphan needs no scan");
        assert_eq!(list.next_page(&reader).unwrap(), all());
    }
}

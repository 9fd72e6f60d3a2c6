//! Recognises log files, which keep growing, so that an inotify watcher of them does not wear the devices.
//!
//! When another node changes a watched file, this node normally makes it commit at once, so that the event is
//! prompt. For a log, that would be several commits a second: one in every round of the *announcer*, the
//! thread that makes the events. So this table counts the commits in a row during which a file was open or
//! has grown. After a few, the file counts as a log: its writer's node commits as seldom as usual, and
//! watchers get an event only every few seconds. The first writes and the close of a log stay prompt. A wrong
//! guess only delays events or costs commits: the announcer keeps the events that may not be made yet, and
//! makes them later.

use std::collections::BTreeMap;
use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::meta::{Ino, Inode};

/// A file that stays open is a log after this many commits.
const OPEN_COMMITS: u32 = 2;
/// A file that is closed between its writes is a log after this many commits. PHP opens its log for each
/// line. The number is higher, because a configuration file can also grow several times in a row.
const REOPENED_COMMITS: u32 = 16;
/// The pause between a log's events. Each event needs the file's current size, and so its *lease*, the
/// permission to use the file. The writer's node must commit before it gives that up. So events should not
/// come more often than that node commits anyway.
const LOG_EVENT_PAUSE: Duration = Duration::from_secs(5);
/// After this time without uncommitted bytes, the next write counts as the first.
const LOG_QUIET_TIME: Duration = Duration::from_secs(5);
/// Further files are never taken for logs.
const LOGS_MAX: usize = 4096;

/// `data_version` and `size` are those of the committed inode at the writer's last report.
#[derive(Default)]
struct FileGrowth {
    data_version: u64,
    size: u64,
    /// The commits in a row during which the file was open, or has grown.
    commits: u32,
    /// The file was open at its writer's last report.
    is_open: bool,
    reported_at: Moment,
    next_event_at: Moment,
}

impl FileGrowth {
    fn is_log(&self) -> bool {
        let commits_min = if self.is_open {
            OPEN_COMMITS
        } else {
            REOPENED_COMMITS
        };
        self.commits >= commits_min
    }
}

#[derive(Default)]
pub(super) struct GrowingLogs(BTreeMap<Ino, FileGrowth>);

impl GrowingLogs {
    pub(super) fn forget_quiet(&mut self, now: Moment) {
        self.0
            .retain(|_, growth| now < growth.reported_at + LOG_QUIET_TIME);
    }

    /// Another node has reported uncommitted changes of the file. Returns whether it should commit them now.
    pub(super) fn needs_commit(&mut self, committed: &Inode, is_open: bool, now: Moment) -> bool {
        if self.0.len() >= LOGS_MAX && !self.0.contains_key(&committed.ino) {
            return true;
        }

        let growth = self.0.entry(committed.ino).or_insert(FileGrowth {
            data_version: committed.data_version,
            ..FileGrowth::default()
        });
        // A new version means that the writer has committed since its last report.
        if growth.data_version != committed.data_version {
            let goes_on = is_open || committed.size > growth.size;
            growth.commits = if goes_on {
                growth.commits.saturating_add(1)
            } else {
                0
            };
        }

        let has_closed = growth.is_open && !is_open;
        growth.data_version = committed.data_version;
        growth.size = committed.size;
        growth.is_open = is_open;
        growth.reported_at = now;
        has_closed || !growth.is_log()
    }

    /// The inotify mask of the events that a file may get now, although its writer has not finished. That is
    /// all but IN_CLOSE_WRITE, and for a log nothing until its pause has passed.
    pub(super) fn early_events(&mut self, ino: Ino, now: Moment) -> u32 {
        let Some(log) = self.0.get_mut(&ino).filter(|growth| growth.is_log()) else {
            return !libc::IN_CLOSE_WRITE;
        };
        if now < log.next_event_at {
            return 0;
        }

        log.next_event_at = now + LOG_EVENT_PAUSE;
        // A busy log that is opened for each line always has uncommitted bytes, so it never counts as
        // finished. It gets IN_CLOSE_WRITE with its other events.
        if log.is_open {
            !libc::IN_CLOSE_WRITE
        } else {
            u32::MAX
        }
    }
}

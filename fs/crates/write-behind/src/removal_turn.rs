//! Keeps the removals of data from delaying a database.
//!
//! A removal commits after all earlier bytes, and each fsync waits for all earlier removals. So while programs sync, a
//! removal that needs large bytes waits for them in its own call. Large writers pause meanwhile, and for a short *turn*
//! afterwards. Otherwise `rm -r` would wait for a bulk copy at each file.

use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::Op;

use super::flush_requests::FlushCause;
use super::state::{Attempt, RequestedChange, WriteBehindState};

/// A node counts as the host of a database for this time after an fsync.
const SYNCING_TIME: Duration = Duration::from_secs(30);
const TURN_TIME_MAX: Duration = Duration::from_millis(250);
/// A pause of this length between two removals ends the turn.
const TURN_PAUSE: Duration = Duration::from_millis(4);

#[derive(Default)]
pub(super) struct RemovalTurn {
    syncing_until: Moment,
    pauses_until: Moment,
    ends_at: Moment,
    /// What small files, such as logs, may still get while the large writers pause.
    spare_bytes: usize,
}

impl RemovalTurn {
    pub(super) fn note_sync(&mut self, now: Moment) {
        self.syncing_until = now + SYNCING_TIME;
    }

    /// A removal has got the commit for which it waited.
    pub(super) fn begin(&mut self, now: Moment) {
        (self.pauses_until, self.ends_at) = (now + TURN_PAUSE, now + TURN_TIME_MAX);
    }
}

impl WriteBehindState {
    /// `None` if the change may be made now.
    pub(super) fn check_removal_turn(
        &mut self,
        requested: &RequestedChange<'_>,
    ) -> Result<Option<Attempt>, KvError> {
        let (now, inline_bytes_max) = (requested.now, self.options.inline_bytes_max);
        if now >= self.turn.syncing_until {
            return Ok(None);
        }
        if let Op::Write { ino, .. } = requested.op {
            let (is_awaited, len) = (
                self.flush_requests.has(FlushCause::Removal),
                requested.payload.len(),
            );
            if !is_awaited && now >= self.turn.pauses_until {
                return Ok(None);
            }
            let is_small = self.pending.dirty_bytes_of(*ino) + len <= inline_bytes_max / 2;
            return Ok(match self.turn.spare_bytes.checked_sub(len) {
                _ if self.leases.is_synced(*ino) => None,
                Some(spare_bytes) if is_small => {
                    self.turn.spare_bytes = spare_bytes;
                    None
                }
                _ if is_awaited => Some(Attempt::Wait),
                _ => Some(Attempt::Pause(self.turn.pauses_until.since(now))),
            });
        }
        let effect = self.pending.effect_on_files(requested.op)?;
        if effect.destroys_data
            && !requested.has_waited_for_bytes
            && let Some(files) = self.pending.files_that_delay(&effect, inline_bytes_max)
        {
            self.turn.spare_bytes = inline_bytes_max / 2;
            return Ok(Some(Attempt::AwaitBytes(files)));
        }
        if now < self.turn.pauses_until
            && matches!(
                requested.op,
                Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename { .. }
            )
        {
            self.turn.pauses_until = self.turn.ends_at.min(now + TURN_PAUSE);
        }
        Ok(None)
    }
}

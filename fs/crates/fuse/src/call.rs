//! Describes a request of the kernel for the counters of load.
//!
//! Most handlers of requests build a [`Call`]. It times the request, and at its end adds the time, the bytes
//! and the syncs to the counters of the calling application and of the file. `bramble top` shows them.

use bramble_posix::Vfs;
use bramble_posix::load::{CallCounts, CallingApplication};
use fuser::INodeNo;

use super::calling_thread::CallingThread;
use super::request_times::CallKind;

/// Stands for the kernel as the caller, when it writes mapped pages back. No thread has this id.
const WRITE_BACK_THREAD: u32 = u32::MAX;

/// A request whose result is a `T`.
pub(super) struct Call<T> {
    pub(super) kind: CallKind,
    pub(super) ino: INodeNo,
    /// Finds in the result how many bytes the request has read or written.
    pub(super) bytes: fn(&T) -> u64,
    /// The request waits for a commit, so its duration counts as time spent in syncs.
    pub(super) waits_for_sync: bool,
    /// The request adds to the number of syncs.
    pub(super) counts_as_sync: bool,
    /// The kernel writes back pages of a mapping. The thread in such a request is not the one that has
    /// changed the pages, so no application is charged.
    pub(super) is_write_back: bool,
}

impl CallKind {
    /// A call of this kind on `ino` that transfers no file data.
    pub(super) fn on<T>(self, ino: INodeNo) -> Call<T> {
        self.moving(ino, |_| 0)
    }

    /// A call of this kind that reads or writes data of `ino`.
    pub(super) fn moving<T>(self, ino: INodeNo, bytes: fn(&T) -> u64) -> Call<T> {
        let is_sync = matches!(self, Self::Fsync);
        Call {
            kind: self,
            ino,
            bytes,
            waits_for_sync: is_sync,
            counts_as_sync: is_sync,
            is_write_back: false,
        }
    }
}

impl<T> Call<T> {
    /// Starts the timer, and finds the application while its `thread` still waits. The returned function
    /// counts the request. It takes the result, or `None` for a failure.
    pub(super) fn start(self, vfs: &Vfs, thread: u32) -> impl FnOnce(&Vfs, Option<&T>) + Send + use<T> {
        let stop = self.kind.start();
        let source = if self.is_write_back {
            vfs.call_source(self.ino.0, WRITE_BACK_THREAD, || {
                Some(CallingApplication {
                    name: "(mapped pages)".into(),
                    container_id: None,
                })
            })
        } else {
            vfs.call_source(self.ino.0, thread, || CallingThread(thread).application())
        };

        move |vfs, result| {
            let wait_us = u64::try_from(stop().as_micros()).unwrap_or(u64::MAX);
            let bytes = result.map_or(0, self.bytes);
            let is_read = matches!(self.kind, CallKind::Read);
            let counts = CallCounts {
                calls: 1,
                syncs: self.counts_as_sync.into(),
                sync_us: if self.waits_for_sync { wait_us } else { 0 },
                written_bytes: if is_read { 0 } else { bytes },
                read_bytes: if is_read { bytes } else { 0 },
                wait_us,
            };
            vfs.count_call(source, &counts);
        }
    }
}

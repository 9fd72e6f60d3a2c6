//! Describes a request for the counters.

use bramble_posix::Vfs;
use bramble_posix::load::{CallCounts, CallingApplication};
use fuser::INodeNo;

use super::calling_thread::CallingThread;
use super::request_times::CallKind;

/// Stands for the kernel when it writes mapped pages back. No thread has this id.
const WRITE_BACK_THREAD: u32 = u32::MAX;

/// A request whose result is a `T`.
pub(super) struct Call<T> {
    pub(super) kind: CallKind,
    pub(super) ino: INodeNo,
    pub(super) bytes: fn(&T) -> u64,
    pub(super) waits_for_sync: bool,
    pub(super) counts_as_sync: bool,
    /// The thread in such a request is not the one that has changed the pages.
    pub(super) is_write_back: bool,
}

impl CallKind {
    pub(super) fn on<T>(self, ino: INodeNo) -> Call<T> {
        self.moving(ino, |_| 0)
    }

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
    /// The returned function counts the request. It takes `None` for a failure.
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
            let (bytes, is_read) = (result.map_or(0, self.bytes), matches!(self.kind, CallKind::Read));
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

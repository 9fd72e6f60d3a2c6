//! Tells the mount log which request of the kernel, or which batch, the present task works for.
//!
//! The *mount log* is memory that outlives the daemon, from which the next daemon continues the mount. After
//! a crash of the daemon, the kernel repeats each request that has no reply. The next daemon must recognise
//! those that have made their change already, so the mount log records each change with the number of its
//! request. That record is written several layers below the one that knows the number. A task-local variable
//! carries it there, in place of a parameter in each call.
//!
//! The FUSE layer runs requests inside [`for_request`], and `write-behind` sends each *batch*, a group of
//! changes that it has acknowledged already, to Raft inside [`for_batch`]. That request or batch is the
//! task's *origin*. Other work has none, and the mount log does not record what it sends to Raft. A newly
//! spawned task does not inherit one. So a task that makes a change for a request must run inside
//! `for_request`, or the next daemon could make that change a second time. The proposals of work without an
//! origin need no record, because the kernel does not repeat that work.

use std::cell::Cell;

use futures::FutureExt as _;

/// The kernel sets this bit in the number of a request that it repeats for a new daemon.
const REPEATED: u64 = 1 << 63;

tokio::task_local! {
    static ORIGIN: Origin;
}

/// The number of a request without the bit `REPEATED`, so that it is the same in each attempt.
pub fn number_of(request: u64) -> u64 {
    request & !REPEATED
}

/// For whom a change is proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Origin {
    Batch,
    Request {
        number: u64,
        is_repeated: bool,
        /// Whether it has made a change that the log records.
        has_changed: Cell<bool>,
    },
}

/// Runs `work` for the kernel's request `number`. Also returns whether the log has recorded a change of this request.
// An `async fn` would need space for `work` three times, and the caller copies it into a box.
pub fn for_request<T>(number: u64, work: impl Future<Output = T>) -> impl Future<Output = (T, bool)> {
    let origin = Origin::Request {
        number: number_of(number),
        is_repeated: number & REPEATED != 0,
        has_changed: Cell::new(false),
    };

    let work = work.map(|outcome| {
        let has_changed =
            ORIGIN.with(|origin| matches!(origin, Origin::Request { has_changed, .. } if has_changed.get()));
        (outcome, has_changed)
    });
    ORIGIN.scope(origin, work)
}

/// Runs `work`, which proposes the batch that the mount log has recorded last.
pub async fn for_batch<T>(work: impl Future<Output = T>) -> T {
    ORIGIN.scope(Origin::Batch, work).await
}

/// Returns the number of the present request, and marks that the log has a record of it. [`for_request`]
/// reports this mark, so that its caller tells the log when the kernel has the reply.
pub(super) fn changing_request() -> Option<u64> {
    let request = ORIGIN.try_with(|origin| match origin {
        Origin::Request {
            number, has_changed, ..
        } => {
            has_changed.set(true);
            Some(*number)
        }
        Origin::Batch => None,
    });
    request.ok().flatten()
}

/// The number of the request that this task works for. `None` in a batch, and without an origin.
#[must_use]
pub fn present_request() -> Option<u64> {
    let request = ORIGIN.try_with(|origin| match origin {
        Origin::Request { number, .. } => Some(*number),
        Origin::Batch => None,
    });
    request.ok().flatten()
}

/// The number of the present request, if the kernel repeats it for this daemon.
#[must_use]
pub fn repeated_request() -> Option<u64> {
    let request = ORIGIN.try_with(|origin| match origin {
        Origin::Request {
            number,
            is_repeated: true,
            ..
        } => Some(*number),
        _ => None,
    });
    request.ok().flatten()
}

/// Whether this task runs inside [`for_batch`].
pub(super) fn is_batch() -> bool {
    ORIGIN
        .try_with(|origin| *origin == Origin::Batch)
        .unwrap_or(false)
}

//! Fetches the next extents of a sequential reader early. An *extent* maps a range of a file to bytes of an
//! immutable *chunk* on the devices. A large read then keeps several devices busy. A small read finds its
//! bytes in memory, so it needs no other thread, and a compressed part of a chunk is not decoded again for
//! each read.
//!
//! Each read is matched to a *stream*: a run of reads of one file that follow each other. Once a stream is
//! long enough, background tasks fetch the *spans* ahead of it, each with up to 1 MiB of consecutive extents.
//! The *window* that is fetched ahead is as large as what the stream has read, up to a maximum. All streams
//! share a fixed number of spans. If none is free, reads fetch their bytes themselves.
//!
//! Nothing here needs to be invalidated: chunks never change, and a read takes bytes from a span only for an
//! extent that the file still has. For that, `read.rs` first gets the extent from the current metadata, and a
//! span answers only if it has exactly that extent: the same range of the same chunk at the same offset. If a
//! span's fetch fails, the read fetches the bytes itself, and so gets its own error.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bramble_backend::Backend;
use bramble_base::task;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{RemoteHandle, Shared};
use parking_lot::Mutex;
use raftstore::meta::{CHUNK_BYTES_MAX, Extent, Ino, Inode, Source};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::pieces::Fetcher;

/// Any extent of a chunk fits into a span.
const SPAN_BYTES_MAX: u64 = CHUNK_BYTES_MAX as u64;
const SPAN_EXTENTS_MAX: usize = 256;
/// Spans of all readers together.
const SPANS_MAX: usize = 12;
/// A reader is sequential after this many bytes. Its window is as large as what it has read, up to the
/// maximum.
const WINDOW_BYTES_MIN: u64 = 512 << 10;
const WINDOW_BYTES_MAX: u64 = 8 << 20;
/// Up to this size, the fixed cost of a read is much more than that of its bytes. So read-ahead pays even on
/// a fast device. Larger reads get it only while the backend finds reads slow.
const SMALL_READ_BYTES_MAX: u64 = 16 << 10;
const STREAMS_MAX: usize = 16;
/// A reader that pauses for this long loses its spans.
const IDLE_MAX: Duration = Duration::from_secs(3);

/// Consecutive extents of a file, and their bytes. Dropping it cancels its reads.
struct Span {
    range: Range<u64>,
    extents: Vec<Extent>,
    bytes: Shared<RemoteHandle<Option<Bytes>>>,
    _memory: OwnedSemaphorePermit,
}

impl Span {
    /// Starts a task that reads the extents. `None` if there are none.
    fn fetch(backend: &Arc<dyn Backend>, extents: Vec<Extent>, memory: OwnedSemaphorePermit) -> Option<Self> {
        let start = extents.first()?.offset;
        let end = extents.last()?.end();
        let backend = Arc::clone(backend);
        let wanted = extents.clone();

        let work = async move {
            let mut data = vec![0; (end - start) as usize];
            let fetcher = Fetcher::ahead(&*backend);
            fetcher.fetch(&wanted, start, start, end, &mut data).await.ok()?;
            Some(Bytes::from(data))
        };
        let (work, bytes) = work.remote_handle();
        task::spawn(work);

        Some(Self {
            range: start..end,
            extents,
            bytes: bytes.shared(),
            _memory: memory,
        })
    }

    fn has(&self, extent: &Extent) -> bool {
        let found = self
            .extents
            .binary_search_by_key(&extent.offset, |own| own.offset);
        found.is_ok_and(|at| self.extents[at] == *extent)
    }
}

/// The spans that overlap a read.
pub(super) struct EarlyBytes(Vec<Arc<Span>>);

impl EarlyBytes {
    /// The extent that had all of `range` when its span was fetched.
    pub(super) fn extent_around(&self, range: Range<u64>) -> Option<&Extent> {
        let extents = &self.0.first()?.extents;
        let extent = extents.get(extents.partition_point(|extent| extent.end() < range.end))?;
        (extent.offset <= range.start).then_some(extent)
    }

    /// The bytes of `extent` at `offset` in the file. `None` if no span has this extent, or if its read has
    /// failed.
    pub(super) async fn bytes(&self, extent: &Extent, offset: u64, len: u32) -> Option<Bytes> {
        let span = self.0.iter().find(|span| span.has(extent))?;
        let at = (offset - span.range.start) as usize;
        Some(span.bytes.clone().await?.slice(at..at + len as usize))
    }
}

/// Reads of one file that follow each other.
struct ReadStream {
    ino: Ino,
    /// From the end of the first read to the end of the furthest one.
    passed: Range<u64>,
    /// The offset at which the next span begins.
    fetched_to: u64,
    spans: VecDeque<Arc<Span>>,
    read_at: Instant,
}

#[derive(Default)]
struct ReadStreams {
    by_number: BTreeMap<u64, ReadStream>,
    last_number: u64,
    /// Whether [`drop_idle_streams`] is running.
    has_timer: bool,
}

impl ReadStreams {
    /// Finds the stream that a read continues. The kernel's requests can overtake each other, so the read may
    /// be up to twice its length away.
    fn find(&mut self, ino: Ino, read: &Range<u64>) -> Option<(&u64, &mut ReadStream)> {
        let slack = 2 * (read.end - read.start);
        let all = self.by_number.iter_mut();
        let near =
            all.filter(|(_, stream)| stream.ino == ino && stream.passed.end.abs_diff(read.start) <= slack);
        // Prefer the longest stream. A table scan passes offsets at which single reads have begun streams,
        // such as the inner pages of a B-tree, and it must keep its own spans there.
        near.max_by_key(|(_, stream)| stream.passed.end - stream.passed.start)
    }

    /// Adds a stream. In a full table, it replaces the oldest one, and first one without spans.
    fn begin(&mut self, ino: Ino, offset: u64) {
        if self.by_number.len() >= STREAMS_MAX {
            // Random reads must not displace a sequential reader.
            let worth = |stream: &ReadStream| (!stream.spans.is_empty(), stream.read_at);
            if let Some((&least, _)) = self.by_number.iter().min_by_key(|(_, stream)| worth(stream)) {
                self.by_number.remove(&least);
            }
        }

        let stream = ReadStream {
            ino,
            passed: offset..offset,
            fetched_to: offset,
            spans: VecDeque::new(),
            read_at: Instant::now(),
        };
        self.last_number += 1;
        self.by_number.insert(self.last_number, stream);
    }
}

pub(super) struct ReadAhead {
    streams: Arc<Mutex<ReadStreams>>,
    memory: Arc<Semaphore>,
}

impl Default for ReadAhead {
    fn default() -> Self {
        Self {
            streams: Arc::default(),
            memory: Arc::new(Semaphore::new(SPANS_MAX)),
        }
    }
}

impl ReadAhead {
    /// Notes a read, and starts to fetch what probably follows it. Returns the spans that may have its bytes.
    pub(super) fn advance(&self, backend: &Arc<dyn Backend>, file: &Inode, read: Range<u64>) -> EarlyBytes {
        let is_wanted = read.end < file.size
            && (read.end - read.start <= SMALL_READ_BYTES_MAX || backend.wants_read_ahead());

        let mut streams = self.streams.lock();
        let Some((&number, stream)) = streams.find(file.ino, &read) else {
            if is_wanted {
                streams.begin(file.ino, read.end);
                if !std::mem::replace(&mut streams.has_timer, true) {
                    task::spawn(drop_idle_streams(Arc::downgrade(&self.streams)));
                }
            }
            return EarlyBytes(Vec::new());
        };

        stream.read_at = Instant::now();
        stream.passed.end = stream.passed.end.max(read.end);
        stream.fetched_to = stream.fetched_to.max(read.end);
        let overlaps = |span: &&Arc<Span>| span.range.start < read.end && read.start < span.range.end;
        let spans = stream.spans.iter().filter(overlaps).cloned().collect();
        // Drop the spans that the reader has passed, except for those of the request before this one, which
        // may still come.
        let needed_from = read.start.saturating_sub(read.end - read.start);
        stream.spans.retain(|span| span.range.end > needed_from);

        let window = (stream.passed.end - stream.passed.start).min(WINDOW_BYTES_MAX);
        let wanted = stream.fetched_to..file.size.min(read.end.saturating_add(window));
        if read.end == file.size {
            streams.by_number.remove(&number);
        }
        drop(streams);

        if is_wanted && window >= WINDOW_BYTES_MIN {
            self.extend(backend, file.ino, number, wanted);
        }
        EarlyBytes(spans)
    }

    /// Adds spans to a stream until they cover `wanted`. Stops early, with `None`, if no span is free, the
    /// extents cannot be read, the stream is gone, or another read has added the spans.
    fn extend(&self, backend: &Arc<dyn Backend>, ino: Ino, number: u64, wanted: Range<u64>) -> Option<()> {
        let mut from = wanted.start;
        while from < wanted.end {
            let memory = Arc::clone(&self.memory).try_acquire_owned().ok()?;
            let limit = from.saturating_add(SPAN_BYTES_MAX);
            // This may wait for the device, so the streams are not locked.
            let mut extents = backend
                .reader()
                .extents(ino, from, limit, SPAN_EXTENTS_MAX)
                .ok()?;

            // A span has only whole extents with data. One that crosses the limit begins the next span.
            let cut = extents.pop_if(|last| last.offset > from && last.end() > limit);
            // The next span begins at that extent, or else after the last one, or after a hole at the limit.
            let next = cut.map_or(extents.last().map_or(limit, Extent::end), |cut| cut.offset);
            extents.retain(|extent| {
                from <= extent.offset
                    && extent.end() <= limit
                    && matches!(extent.source, Source::Chunk { .. })
            });

            let mut streams = self.streams.lock();
            let stream = streams
                .by_number
                .get_mut(&number)
                .filter(|stream| stream.fetched_to == from)?;
            stream
                .spans
                .extend(Span::fetch(backend, extents, memory).map(Arc::new));
            stream.fetched_to = next;
            from = next;
        }
        Some(())
    }
}

/// Frees the spans of readers that have stopped. Ends with the last stream, so that it does not wake an idle
/// node.
async fn drop_idle_streams(streams: Weak<Mutex<ReadStreams>>) {
    loop {
        tokio::time::sleep(IDLE_MAX / 2).await;
        let Some(streams) = streams.upgrade() else { return };
        let mut streams = streams.lock();
        streams
            .by_number
            .retain(|_, stream| stream.read_at.elapsed() < IDLE_MAX);
        if streams.by_number.is_empty() {
            streams.has_timer = false;
            return;
        }
    }
}

//! One log for all nodes, in the order of the simulated time. It also checks what the nodes report.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::{self, Write as _};

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::injector::pick;
use crate::os::{self, HostId, ProcessId};
use crate::{lease_rules, promises};

/// Lines that a failed run shows without `--trace`.
const RECENT_LINES: usize = 40;
/// The simulated hosts lack what these messages are about.
const IGNORED: [&str; 3] = [
    "cannot make the mount point immutable",
    "cannot write the pid file",
    "wear",
];
/// Messages that report a broken invariant.
const FORBIDDEN: [(&str, &str); 2] = [
    (
        "the cluster has refused a change that this node had acknowledged",
        "invariant 11",
    ),
    ("the metadata of this node differed", "invariant 7"),
];
const RAISED_LEVEL: &str = "raising the feature level: every node supports it level=";
const LEADS: &str = "this node leads the cluster";
const CHUNKS_REFUSED: &str = "too few devices take chunks";
const SWAP_BEGINS: &str = "changing the membership step=Swap";
/// A debug message with this target says that a node begins to move bytes.
const CLEANER_TARGET: &str = "bramble_chunk::cleaner";

struct Trace {
    is_printed: bool,
    recent: VecDeque<String>,
    /// The checksum of the metadata at each log index, as the first node has logged it.
    checksums: BTreeMap<String, String>,
    compared_checksums: u64,
    raised_level: u32,
    newest_leader: Option<HostId>,
    cleaning_host: Option<HostId>,
    chunk_refusals: u64,
    crashes_at_swap: Option<ProcessId>,
}

static TRACE: Mutex<Trace> = Mutex::new(Trace {
    is_printed: false,
    recent: VecDeque::new(),
    checksums: BTreeMap::new(),
    compared_checksums: 0,
    raised_level: 0,
    newest_leader: None,
    cleaning_host: None,
    chunk_refusals: 0,
    crashes_at_swap: None,
});

/// The log statements that have run, as `FILE:LINE`.
pub static REACHED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// With `level` above INFO, the nodes may do additional work. So the run can differ from one without it.
pub fn start(is_printed: bool, level: Level) {
    TRACE.lock().is_printed = is_printed;
    tracing::subscriber::set_global_default(DaemonLog(level)).unwrap();
}

pub fn line(host: Option<HostId>, text: fmt::Arguments<'_>) {
    let line = format_line(host, text);
    let mut trace = TRACE.lock();
    if trace.is_printed {
        eprintln!("{line}");
        return;
    }
    trace.recent.push_back(line);
    if trace.recent.len() > RECENT_LINES {
        trace.recent.pop_front();
    }
}

/// A line that only `--trace` shows.
pub fn detail(host: HostId, text: fmt::Arguments<'_>) {
    if TRACE.lock().is_printed {
        line(Some(host), text);
    }
}

fn format_line(host: Option<HostId>, text: fmt::Arguments<'_>) -> String {
    let who = host.map_or_else(|| "=====".to_owned(), |host| format!("node{host}"));
    format!("{:10.4} {who} {text}", os::now().as_secs_f64())
}

pub fn print_recent() {
    for line in TRACE.try_lock().iter().flat_map(|trace| &trace.recent) {
        eprintln!("{line}");
    }
}

/// How often a node has computed a checksum that another one had computed before.
pub fn compared_checksums() -> u64 {
    TRACE.lock().compared_checksums
}

/// The feature level that a leader has proposed last, or 0.
pub fn raised_level() -> u32 {
    TRACE.lock().raised_level
}

/// The node that has begun to lead last. It needs no answer of any node.
pub fn newest_leader() -> Option<HostId> {
    TRACE.lock().newest_leader
}

/// A node whose cleaner has begun to move bytes since the last call.
pub fn take_cleaning_host() -> Option<HostId> {
    TRACE.lock().cleaning_host.take()
}

/// How often a node has found too few devices for a chunk, and has given the bytes to the log.
pub fn chunk_refusals() -> u64 {
    TRACE.lock().chunk_refusals
}

/// `daemon` dies shortly after a leader has begun to move a vote.
pub fn crash_at_swap(daemon: Option<ProcessId>) {
    TRACE.lock().crashes_at_swap = daemon;
}

/// `text` is the debug form of a `StateSum`.
fn compare_checksum(text: &str) {
    let (index, sum) = text.split_once(',').unwrap();
    let mut trace = TRACE.lock();
    let earlier = trace.checksums.insert(index.to_owned(), sum.to_owned());
    trace.compared_checksums += u64::from(earlier.is_some());
    drop(trace);
    assert!(
        earlier.is_none_or(|earlier| earlier == sum),
        "invariant 7: two nodes differ at {text}"
    );
}

fn is_own(metadata: &Metadata<'_>) -> bool {
    metadata.is_event()
        && ["bramble", "raftstore"]
            .iter()
            .any(|name| metadata.target().starts_with(name))
}

fn is_promise(metadata: &Metadata<'_>) -> bool {
    metadata.fields().field(promises::FIELD).is_some()
}

fn is_rule(metadata: &Metadata<'_>) -> bool {
    metadata.fields().field(lease_rules::FIELD).is_some()
}

struct DaemonLog(Level);

impl Subscriber for DaemonLog {
    /// A statement registers when it first runs.
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if let Some((file, line)) = metadata.file().zip(metadata.line()).filter(|_| is_own(metadata)) {
            REACHED.lock().insert(format!("{file}:{line}"));
        }
        if self.enabled(metadata) {
            Interest::always()
        } else {
            Interest::never()
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_own(metadata)
            && (*metadata.level() <= self.0
                || metadata.target() == CLEANER_TARGET
                || is_promise(metadata)
                || is_rule(metadata))
    }

    fn event(&self, event: &Event<'_>) {
        if is_promise(event.metadata()) {
            return promises::note(os::current_host().unwrap(), event);
        }
        if is_rule(event.metadata()) {
            return lease_rules::note(event);
        }
        let (mut text, mut checksum) = (String::new(), None);
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
            if field.name() == "sum" {
                checksum = Some(format!("{value:?}"));
            }
        });
        if !IGNORED.iter().any(|ignored| text.contains(ignored)) {
            line(
                os::current_host(),
                format_args!("{} {text}", event.metadata().level()),
            );
        }
        if event.metadata().target() == CLEANER_TARGET && *event.metadata().level() == Level::DEBUG {
            TRACE.lock().cleaning_host = os::current_host();
        }
        let doomed = TRACE
            .lock()
            .crashes_at_swap
            .take_if(|_| text.starts_with(SWAP_BEGINS));
        if let Some(daemon) = doomed {
            os::die_after_calls(daemon, pick(0..24));
        }
        if let Some(checksum) = checksum {
            compare_checksum(&checksum);
        }
        if text.starts_with(CHUNKS_REFUSED) {
            TRACE.lock().chunk_refusals += 1;
        }
        if text.starts_with(LEADS) {
            TRACE.lock().newest_leader = os::current_host();
        }
        if let Some(level) = text.strip_prefix(RAISED_LEVEL) {
            TRACE.lock().raised_level = level.parse().unwrap();
        }
        if let Some((_, invariant)) = FORBIDDEN.iter().find(|(message, _)| text.contains(message)) {
            panic!("{invariant}: {text}");
        }
        if *event.metadata().level() <= Level::INFO && os::current_host().is_some() {
            os::count_line();
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

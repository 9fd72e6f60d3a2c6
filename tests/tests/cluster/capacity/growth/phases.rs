//! Measures what one program's work costs the daemons and other programs.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Node, Options, assert_in_time, full, sh};

use crate::capacity::limits::MEMORY_BYTES_MAX;

/// Longest time that a call of another program may take.
const CALL_TIME_MAX: Duration = Duration::from_millis(500);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The program works on node 0, in the directories `tree/0`, `tree/1` and so on. Probes run on nodes 0 and 1.
pub struct Phases<'a> {
    cluster: &'a Cluster,
    /// The directory of `tree` that the probe on node 1 uses.
    pub shared_dir: AtomicUsize,
    probe_files: AtomicUsize,
    /// The rows above a limit. The flag marks those above the limit for memory.
    exceeded: std::sync::Mutex<Vec<(bool, String)>>,
}

impl<'a> Phases<'a> {
    pub fn options() -> Options {
        Options {
            // The log of the mount takes memory, too.
            parents: true,
            limit: Duration::from_secs(if super::is_large() { 7200 } else { 900 }),
            ..Options::default()
        }
    }

    pub fn new(cluster: &'a Cluster) -> Self {
        sh(&cluster.node(0).mount, "mkdir -p probe tree/0; sync .");
        eprintln!(
            "\n{} leads\n| phase | time, s | processor time, s | peak memory, MB | longest write / create / list, s |\n\
             |---|---|---|---|---|",
            cluster.node(cluster.leader()).name
        );
        Self {
            cluster,
            shared_dir: AtomicUsize::new(0),
            probe_files: AtomicUsize::new(0),
            exceeded: std::sync::Mutex::default(),
        }
    }

    /// Runs `work` beside the probes, and prints a row. `work` may start a node, but must not stop one.
    pub fn measure<T>(&self, name: &str, work: impl FnOnce() -> T) -> T {
        self.measure_with_list_limit(name, CALL_TIME_MAX, work)
    }

    /// As [`Phases::measure`], with another limit for the calls of a listing.
    pub fn measure_with_list_limit<T>(
        &self,
        name: &str,
        list_time_max: Duration,
        work: impl FnOnce() -> T,
    ) -> T {
        let running = || self.cluster.nodes().iter().filter(|node| node.is_started());
        running().for_each(Node::reset_rss_peak);
        let cpu = || running().map(Node::cpu).sum::<Duration>();
        let synced = self.cluster.node(0).open("probe/synced");
        let write = || {
            synced.write_all_at(&[1; 512], 0).unwrap();
            synced.sync_data().unwrap();
        };
        let calls: [&(dyn Fn(&mut LongestCall) + Sync); 3] = [
            &|longest| longest.time(write),
            &|longest| longest.time(|| self.create()),
            &|longest| self.list(longest),
        ];
        let (began, cpu_before) = (Instant::now(), cpu());
        let (result, time, longest) = std::thread::scope(|scope| {
            // A probe ends when its sender is dropped, so also if `work` panics.
            let probes = calls.map(|call| {
                let (sender, ended) = mpsc::channel();
                (sender, scope.spawn(move || longest_call(call, &ended)))
            });
            let (result, time) = (work(), began.elapsed());
            let threads = probes.map(|(_, thread)| thread);
            (result, time, threads.map(|thread| thread.join().unwrap()))
        });
        let peaks: Vec<u64> = running().map(Node::rss_peak_bytes).collect();
        let peaks_mb: Vec<String> = peaks.iter().map(|peak| (peak / 1_000_000).to_string()).collect();
        let seconds = |time: Duration| format!("{:.2}", time.as_secs_f64());
        let row = format!(
            "| {name} | {} | {} | {} | {} |",
            seconds(time),
            seconds(cpu() - cpu_before),
            peaks_mb.join(" / "),
            longest.map(seconds).join(" / ")
        );
        eprintln!("{row}");
        let is_too_large = peaks.iter().any(|peak| *peak >= MEMORY_BYTES_MAX);
        let [write_time, create_time, list_time] = longest;
        if is_too_large || write_time.max(create_time) >= CALL_TIME_MAX || list_time >= list_time_max {
            self.exceeded.lock().unwrap().push((is_too_large, row));
        }
        result
    }

    /// Checks memory and the probes' calls. The short version does not, because it runs on busy machines.
    pub fn check_limits(self) {
        let (too_large, rows): (Vec<bool>, Vec<String>) =
            self.exceeded.into_inner().unwrap().into_iter().unzip();
        assert!(
            !full() || !too_large.contains(&true),
            "too much memory:\n{}",
            rows.join("\n")
        );
        assert_in_time!(
            !full() || rows.is_empty(),
            "above the limits:\n{}",
            rows.join("\n")
        );
    }

    fn create(&self) {
        let number = self.probe_files.fetch_add(1, Ordering::Relaxed);
        let path = self.cluster.node(0).path(format!("probe/{number}"));
        File::create(path).unwrap().sync_all().unwrap();
    }

    /// Reads the first entry of `tree` and of the shared directory, with its attributes.
    fn list(&self, longest: &mut LongestCall) {
        let tree = self.cluster.node(1).path("tree");
        let shared = tree.join(self.shared_dir.load(Ordering::Relaxed).to_string());
        for dir in [tree, shared] {
            // Each of these calls can wait for a commit of its own, because the program takes its lease back in between.
            let listed = longest.time(|| fs::read_dir(&dir)).and_then(|mut entries| {
                let first = longest.time(|| entries.next()).transpose()?;
                first.map(|entry| longest.time(|| entry.metadata())).transpose()
            });
            if let Err(error) = listed {
                let is_removed = matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE));
                assert!(is_removed, "{}: {error}", dir.display());
            }
        }
    }
}

#[derive(Default)]
struct LongestCall(Duration);

impl LongestCall {
    fn time<T>(&mut self, call: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = call();
        self.0 = self.0.max(began.elapsed());
        result
    }
}

fn longest_call(probe: impl Fn(&mut LongestCall), ended: &Receiver<()>) -> Duration {
    let mut longest = LongestCall::default();
    loop {
        probe(&mut longest);
        if ended.recv_timeout(PROBE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return longest.0;
        }
    }
}

//! A database that overwrites its pages on nearly full devices. Power cuts and crashes interrupt the cleaner.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeCreate, VolumeRemove};
use bramble_tests::consistency::mount::OpenFile;
use rustix::fs::OFlags;

use crate::cluster::{Cluster, JOIN_TIME_MAX};
use crate::contents::Contents;
use crate::device::Trap;
use crate::faults::{Fault, FaultKind};
use crate::injector::{Injector, pick, poll};
use crate::node::Node;
use crate::report::Report;
use crate::store_files::StoreFile;
use crate::{admin, os, trace};

const PAGE_BYTES: usize = 16 << 10;
const PAGES: usize = 192;
/// More than a log entry carries.
const PAGES_PER_SYNC: usize = 48;
/// What other programs leave of each device, besides its reserve.
const SPARE_BYTES: u64 = 20 << 20;
const FAULTS: usize = 3;
const KINDS: [FaultKind; 5] = [
    FaultKind::PowerCut(None),
    FaultKind::PowerCut(Some(Trap::PowerCutBeforeSync)),
    FaultKind::PowerCut(Some(Trap::PowerCutAfterSync)),
    FaultKind::Blackout,
    FaultKind::Crash,
];
const CLEANER_START_MAX: Duration = Duration::from_secs(120);

struct AgingDatabase<'a> {
    node: &'a Node,
    volume: String,
    /// The bytes of each page follow from a number that no other write has used.
    pages: Vec<u32>,
    writes: u32,
    /// Pages that no sync has confirmed yet.
    unsynced: Vec<usize>,
}

fn page_bytes(number: u32) -> Vec<u8> {
    Contents::ALL[number as usize % Contents::ALL.len()].bytes(number.into(), PAGE_BYTES)
}

fn open_table(node: &Node, dir: &str, flags: OFlags) -> io::Result<Box<dyn OpenFile>> {
    let mount = node.mount().ok_or(rustix::io::Errno::NOENT)?;
    mount
        .open(dir, OFlags::RDONLY | OFlags::DIRECTORY)?
        .open("table", flags, 0o644)
}

fn verify(node: &Node, dir: &str, pages: &[u32]) {
    let found = open_table(node, dir, OFlags::RDONLY).unwrap().read_all().unwrap();
    assert_eq!(found.len(), PAGES * PAGE_BYTES);
    let wrong = found
        .chunks(PAGE_BYTES)
        .zip(pages)
        .position(|(found, number)| found != page_bytes(*number));
    assert_eq!(
        wrong,
        None,
        "invariant 2: {} reads a wrong page in {dir}",
        node.name()
    );
}

impl AgingDatabase<'_> {
    fn dir(&self) -> String {
        format!("volumes/{}", self.volume)
    }

    /// Writes random pages, and again those of a failed attempt.
    fn overwrite(&mut self) -> io::Result<()> {
        let file = open_table(self.node, &self.dir(), OFlags::CREATE | OFlags::WRONLY)?;
        self.unsynced.extend((0..PAGES_PER_SYNC).map(|_| pick(0..PAGES)));
        for page in &self.unsynced {
            self.writes += 1;
            self.pages[*page] = self.writes;
            assert_eq!(
                file.write_at(&page_bytes(self.writes), (page * PAGE_BYTES) as u64)?,
                PAGE_BYTES
            );
        }
        file.sync()?;
        self.unsynced.clear();
        // A simulated SSD would otherwise write gigabytes during one fault.
        sleep(Duration::from_millis(300));
        Ok(())
    }

    fn remove(&self, snapshot: &str) {
        let remove = VolumeRemove {
            name: self.volume.clone(),
            snapshot: snapshot.to_owned(),
            ..VolumeRemove::default()
        };
        admin::volume(self.node, Action::Remove(remove)).unwrap();
    }

    /// Goes on writing until a cleaner works, and then plays a fault. Returns whether the fault has happened.
    fn interrupt_cleaner(&mut self, cluster: &Cluster) -> bool {
        let stop = AtomicBool::new(false);
        scope(|scope| {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    self.overwrite()?;
                }
                io::Result::Ok(())
            });
            trace::take_cleaning_host();
            let mut host = None;
            poll(CLEANER_START_MAX, || {
                host = host.or_else(trace::take_cleaning_host);
                host.is_some()
            });
            let host = host.expect("no cleaner has started");
            sleep(Duration::from_millis(pick(0..4000) >> pick(0..12)));
            stop.store(true, Ordering::Relaxed);
            let node = [host, pick(0..cluster.nodes.len())][pick(0..2)];
            let fault = Fault::of_node(
                node,
                KINDS[pick(0..KINDS.len())],
                StoreFile::ALL[pick(0..2)],
                Duration::from_millis(pick(0..15_000)),
            );
            trace::line(None, format_args!("begins while node{host} cleans: {fault:?}"));
            Injector::new(cluster, &[]).play(fault)
        })
    }
}

pub fn play(cluster: &Cluster, report: &mut Report) {
    trace::line(None, format_args!("a database ages"));
    let (node, volume) = (
        &cluster.nodes[pick(0..cluster.nodes.len())],
        format!("aged{}", os::now().as_secs()),
    );
    let create = VolumeCreate {
        name: volume.clone(),
        ..VolumeCreate::default()
    };
    admin::volume(node, Action::Create(create)).unwrap();
    let mut database = AgingDatabase {
        node,
        volume: volume.clone(),
        pages: vec![0; PAGES],
        writes: 0,
        unsynced: (0..PAGES).collect(),
    };
    let fill = || {
        for node in &cluster.nodes {
            node.device.leave_spare(SPARE_BYTES);
        }
    };
    fill();
    // The pages shrink to three quarters.
    while u64::from(database.writes) * (PAGE_BYTES as u64) < SPARE_BYTES * 2 {
        database.overwrite().expect("garbage must make no write fail");
    }
    for name in (0..FAULTS).map(|number| format!("s{number}")) {
        admin::volume(node, Action::Snapshot(admin::snapshot(&[&volume], &name))).unwrap();
        let in_snapshot = database.pages.clone();
        fill();
        *report.faults.entry("WhileCleaning".to_owned()).or_default() +=
            u64::from(database.interrupt_cleaner(cluster));
        cluster.nodes.iter().for_each(|node| node.device.free());
        cluster.wait_until_healthy(JOIN_TIME_MAX);
        // The first sync may still report what the fault has lost.
        database.overwrite().or_else(|_| database.overwrite()).unwrap();
        let reader = &cluster.nodes[pick(0..cluster.nodes.len())];
        verify(reader, &database.dir(), &database.pages);
        verify(reader, &format!(".snapshots/{volume}/{name}"), &in_snapshot);
        database.remove(&name);
    }
}

//! Three recorders with simulated devices and a simulated clock.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::human::DAY_S;
use bramble_data_dir::layout::Layout;
use raftstore::clock::{Clock, Moment};
use raftstore::disk::{Disk as _, SimDisk};
use raftstore::testing::ManualClock;

use super::set::OF_KIND_MAX;
use super::*;
use crate::document::{NodeReport, Status};
use crate::testing::{report_of, switch_off, three};

struct RackNode {
    layout: Layout,
    setup: DaemonSetup,
    daemon: Option<EventRecorder>,
    answered: Option<Moment>,
    is_cut_off: bool,
    is_stalled: bool,
    is_drained: bool,
    chunks_repaired: u64,
}

struct Rack {
    clock: Arc<ManualClock>,
    nodes: [RackNode; 3],
}

fn blank_store() -> Layout {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("/store")).unwrap();
    Layout::new(Arc::new(disk), Path::new("/store"))
}

fn name(index: usize) -> String {
    format!("pi-{}", index + 1)
}

impl Rack {
    fn new() -> Self {
        let nodes = [(); 3].map(|()| RackNode {
            layout: blank_store(),
            setup: DaemonSetup::default(),
            daemon: None,
            answered: None,
            is_cut_off: false,
            is_stalled: false,
            is_drained: false,
            chunks_repaired: 0,
        });
        let mut rack = Self {
            clock: ManualClock::at_wall(1_800_000_000),
            nodes,
        };
        (0..3).for_each(|index| rack.start(index, StoreOrigin::Empty));
        rack
    }

    fn start(&mut self, index: usize, origin: StoreOrigin) {
        self.open_daemon(index, origin);
        self.pass(10);
    }

    fn open_daemon(&mut self, index: usize, origin: StoreOrigin) {
        let node = &mut self.nodes[index];
        let start = DaemonStart {
            node: name(index),
            setup: node.setup.clone(),
            origin,
            is_drained: node.is_drained,
        };
        let daemon = EventRecorder::open(node.layout.clone(), self.clock.clone(), start);
        (node.daemon, node.answered) = (Some(daemon), None);
    }

    fn daemon(&self, index: usize) -> &EventRecorder {
        self.nodes[index].daemon.as_ref().unwrap()
    }

    fn answering(&self) -> Vec<usize> {
        let answers = |node: &RackNode| node.daemon.is_some() && !node.is_cut_off && !node.is_stalled;
        (0..3).filter(|index| answers(&self.nodes[*index])).collect()
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.clock.pass(Duration::from_secs(1));
            let (now, answering) = (self.clock.monotonic(), self.answering());
            for index in answering.iter().filter(|_| answering.len() > 1) {
                self.nodes[*index].answered = Some(now);
            }
            for (index, node) in self
                .nodes
                .iter()
                .enumerate()
                .filter(|(_, node)| node.daemon.is_some())
            {
                let silence = |other: usize| {
                    (
                        name(other),
                        self.nodes[other].answered.map(|at| now.since(at).as_secs()),
                    )
                };
                let silent_s = (0..3).filter(|other| *other != index).map(silence).collect();
                self.daemon(index)
                    .observe(node.answered, &silent_s, node.is_stalled, node.chunks_repaired);
            }
        }
        for index in self.answering().repeat(2) {
            self.status(index);
            self.daemon(index).save(RunState::Running);
        }
    }

    fn status(&self, own: usize) -> Status {
        let (mut status, mut others) = (three(), Vec::new());
        for index in 0..3 {
            if !self.answering().contains(&index) {
                switch_off(&mut status, index);
                continue;
            }
            report_of(&mut status, index).presence = Some(self.daemon(index).presence());
            let events = (index != own).then(|| self.daemon(index).for_others());
            others.push(NodeReport {
                events,
                ..NodeReport::default()
            });
        }
        status.events = self.daemon(own).collect(true, others.iter_mut());
        status.at_s = self.clock.wall().sec;
        status
    }

    fn restart(&mut self, indexes: &[usize], end: RunState, boots: bool) {
        for index in indexes {
            let node = &mut self.nodes[*index];
            node.daemon.take().unwrap().save(end);
            node.setup.boot_id.extend(boots.then_some('+'));
        }
        self.pass(39);
        indexes
            .iter()
            .for_each(|index| self.start(*index, StoreOrigin::Used));
    }

    fn disturb(&mut self, indexes: &[usize], seconds: u64, fault: fn(&mut RackNode) -> &mut bool) {
        for (is_on, seconds) in [(true, seconds - 1), (false, 60)] {
            indexes
                .iter()
                .for_each(|index| *fault(&mut self.nodes[*index]) = is_on);
            self.pass(seconds);
        }
    }

    /// The events after the three first starts, the oldest first.
    fn texts(&self) -> Vec<String> {
        let events = self.status(0).event_report().events.into_iter();
        events.rev().skip(3).map(|event| event.text).collect()
    }

    fn findings(&self) -> String {
        self.status(0)
            .findings()
            .into_iter()
            .map(|finding| finding.text)
            .collect()
    }
}

#[test]
fn a_start_tells_how_the_last_daemon_ended() {
    for (end, boots, is_drained, text) in [
        (RunState::Running, true, false, "lost power"),
        (RunState::Running, true, true, "rebooted as planned"),
        (RunState::Running, false, false, "had a crash of the daemon"),
        (RunState::Failed, true, false, "ended the daemon after an error"),
        (RunState::Stopped, true, false, "rebooted as planned"),
        (RunState::Stopped, false, false, "restarted the daemon as planned"),
    ] {
        let mut rack = Rack::new();
        rack.nodes[2].is_drained = is_drained;
        rack.daemon(2).save(end);
        rack.restart(&[2], RunState::Running, boots);
        assert_eq!(rack.texts(), [format!("pi-3 {text} (away for 40 seconds).")]);
    }
    let mut rack = Rack::new();
    rack.nodes[2].setup.version = "9.0".into();
    rack.restart(&[2], RunState::Stopped, false);
    assert_eq!(rack.texts(), ["pi-3 started version 9.0 (away for 40 seconds)."]);
}

#[test]
fn an_outage_counts_only_against_the_node_that_caused_it() {
    let mut rack = Rack::new();
    rack.disturb(&[0, 1, 2], 6, |node| &mut node.is_cut_off);
    rack.disturb(&[0, 1, 2], 30, |node| &mut node.is_cut_off);
    rack.disturb(&[2], 20, |node| &mut node.is_cut_off);
    rack.disturb(&[2], 20, |node| &mut node.is_stalled);
    assert_eq!(rack.findings(), "");
    rack.restart(&[1, 2], RunState::Running, true);
    assert_eq!(
        rack.texts(),
        [
            "All nodes had no working network (away for 30 seconds).",
            "pi-3 lost the network (away for 20 seconds).",
            "pi-3 waited for a hanging or full device (away for 20 seconds).",
            "pi-1 had no majority (away for 40 seconds).",
            "pi-2 and pi-3 lost power.",
        ]
    );
    assert_eq!(
        rack.findings(),
        "pi-3 was away 3 times within a day. The last time, it lost power."
    );
}

#[test]
fn three_blackouts_blame_no_node() {
    let mut rack = Rack::new();
    (0..3).for_each(|_| rack.restart(&[0, 1, 2], RunState::Running, true));
    assert_eq!(
        rack.findings(),
        "All nodes lost power together 3 times within a day."
    );
}

#[test]
fn the_third_loss_of_power_is_a_finding_for_a_day_or_until_a_replacement() {
    for is_replaced in [false, true] {
        let mut rack = Rack::new();
        for _ in 0..3 {
            rack.restart(&[2], RunState::Stopped, true);
            assert_eq!(rack.findings(), "");
            rack.restart(&[2], RunState::Running, true);
        }
        assert_eq!(rack.findings(), "pi-3 lost power 3 times within a day.");
        if is_replaced {
            rack.nodes[2].layout = blank_store();
            rack.start(2, StoreOrigin::Empty);
        } else {
            rack.clock.pass(Duration::from_secs(DAY_S));
        }
        assert_eq!(rack.findings(), "");
        assert!(
            rack.status(2)
                .event_report()
                .headline
                .starts_with("pi-3 lost power 3 times")
        );
    }
}

#[test]
fn a_blackout_is_one_event_and_gets_its_time_when_the_clocks_are_set() {
    let mut rack = Rack::new();
    rack.clock.shift_wall(-1_000_000);
    rack.restart(&[0, 1, 2], RunState::Running, true);
    rack.clock.shift_wall(1_000_000);
    rack.pass(1);
    assert_eq!(rack.texts(), ["All nodes lost power."]);
    assert_eq!(
        rack.status(0).event_report().events[0].at_s,
        rack.clock.wall().sec - 11
    );
}

#[test]
fn a_freeze_is_one_absence() {
    let mut rack = Rack::new();
    let daemon = rack.nodes[2].daemon.take();
    rack.pass(1);
    rack.nodes[2].answered = Some(rack.clock.monotonic());
    rack.pass(20);
    rack.nodes[2].daemon = daemon;
    rack.disturb(&[2], 2, |node| &mut node.is_cut_off);
    assert_eq!(rack.texts(), ["pi-3 stood still (away for 23 seconds)."]);
}

#[test]
fn a_failed_device_is_no_crash() {
    let mut rack = Rack::new();
    let device = std::mem::replace(&mut rack.nodes[2].layout, blank_store());
    rack.start(2, StoreOrigin::Memory);
    rack.nodes[2].layout = device;
    rack.open_daemon(2, StoreOrigin::Used);
    assert_eq!(rack.daemon(2).presence().absences, []);
    rack.pass(10);
    assert_eq!(rack.daemon(2).presence().absences, [EventKind::DeviceFailure]);
    assert_eq!(
        rack.texts(),
        ["pi-3 lost the device.", "pi-3 got the device back."]
    );
}

#[test]
fn a_rare_event_survives_a_flood_and_its_node() {
    let mut rack = Rack::new();
    for number in 0..100 {
        rack.nodes[2].chunks_repaired += 1;
        rack.daemon(number % 3)
            .record(EventKind::Volume, &format!("created\x1b the volume v{number}"));
        rack.pass(1);
    }
    assert_eq!(
        rack.daemon(0).presence().events_digest,
        rack.daemon(2).presence().events_digest
    );
    (rack.nodes[1].daemon, rack.nodes[2].daemon) = (None, None);
    rack.restart(&[0], RunState::Stopped, false);
    assert_eq!(rack.texts().len(), OF_KIND_MAX + 2);
    let text = rack.status(0).event_report().to_text(false);
    for part in [
        "cannot reach pi-2 and pi-3 now",
        "pi-3 repaired 1 damaged chunk.",
        "created? the volume v99",
        "35 more",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn fuzz_the_events_of_another_node() {
    let sample = r#"{"events":[{"number":1,"node":"pi-1","revision":0,"at_s":5,"kind":"of_the_future","text":"t"}],
        "contact":{"up_s":9,"silences":{"pi-1":{"from_s":1,"until_s":8}}}}"#;
    bramble_fuzz::run("the events of a node", &[sample.into()], &|bytes| {
        let Ok(answer) = serde_json::from_slice::<serde_json::Value>(bytes) else {
            return false;
        };
        let mut set = set::EventSet::default();
        set.merge(serde_json::from_value::<Vec<_>>(answer["events"].clone()).unwrap_or_default());
        let status = Status {
            events: Some(set.events().to_vec()),
            ..three()
        };
        assert!(!status.event_report().to_text(true).contains('\x1b'));
        serde_json::from_value::<NodeEvents>(answer).is_ok()
    });
}

#[test]
fn the_next_daemon_reports_the_absence_that_cost_the_session() {
    let mut rack = Rack::new();
    assert_eq!(rack.daemon(2).state_without_session(), RunState::Stopped);
    rack.nodes[2].is_cut_off = true;
    rack.pass(10);
    rack.nodes[2].is_cut_off = false;
    rack.restart(&[2], rack.daemon(2).state_without_session(), false);
    assert_eq!(rack.texts(), ["pi-3 lost the network (away for 50 seconds)."]);
}

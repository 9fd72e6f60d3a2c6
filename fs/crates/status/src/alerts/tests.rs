//! Three nodes check the cluster in simulated time, with the default delays.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bramble_cluster::client::wire::WireError;
use bramble_cluster::shared_records::SharedRecords;
use bramble_data_dir::layout::Layout;
use bramble_swarm::ReplicaState;
use parking_lot::Mutex;
use raftstore::clock::Clock;
use raftstore::disk::{Disk as _, SimDisk};
use raftstore::meta::{MetaError, SHARED_RECORD_BYTES_MAX, SharedRecord};
use raftstore::testing::ManualClock;

use super::executable::SendError;
use super::message::AlertMessage;
use super::sender::AlertSender;
use super::*;
use crate::FindingKind;
use crate::document::{Status, Urgency, VolumeUse};
use crate::host::ServiceReport;
use crate::testing::{add_sites, report_of, switch_off, three};

/// The clock, the cluster's records, and the receiver of all messages.
#[derive(Default)]
struct World(Mutex<WorldState>);

#[derive(Default)]
struct WorldState {
    records: BTreeMap<String, SharedRecord>,
    /// The cluster commits only this many more changes.
    commits_left: Option<u32>,
    is_offline: bool,
    attempts: u32,
    received: Vec<AlertMessage>,
}

#[async_trait::async_trait]
impl SharedRecords for World {
    fn read(&self, name: &str) -> Result<SharedRecord, WireError> {
        Ok(self.0.lock().records.get(name).cloned().unwrap_or_default())
    }

    async fn refresh(&self) -> Result<(), WireError> {
        Ok(())
    }

    async fn write(&self, name: &str, record: SharedRecord) -> Result<Result<(), MetaError>, WireError> {
        assert_eq!(record.version, self.read(name)?.version + 1);
        assert!(record.value.len() <= SHARED_RECORD_BYTES_MAX);
        let mut world = self.0.lock();
        if let Some(left) = &mut world.commits_left {
            *left = left.checked_sub(1).ok_or(WireError::NoSpace)?;
        }
        world.records.insert(name.into(), record);
        Ok(Ok(()))
    }
}

#[async_trait::async_trait]
impl AlertSender for World {
    async fn check(&self, _target: &AlertTarget) -> Result<(), SendError> {
        Ok(())
    }

    async fn reaches(&self, _target: &AlertTarget) -> bool {
        !self.0.lock().is_offline
    }

    async fn send(&self, _target: &AlertTarget, message: &AlertMessage) -> Result<(), SendError> {
        let mut world = self.0.lock();
        world.attempts += 1;
        if world.is_offline {
            return Err(SendError::Timeout);
        }
        world.received.push(message.clone());
        Ok(())
    }
}

struct Lab {
    world: Arc<World>,
    clock: Arc<ManualClock>,
    stores: [Layout; 3],
    nodes: Vec<(Arc<AlertState>, AlertWatch)>,
}

impl Lab {
    async fn new() -> Self {
        let stores = [(); 3].map(|()| {
            let disk = SimDisk::new();
            disk.create_dir_all(Path::new("/store")).unwrap();
            Layout::new(Arc::new(disk), Path::new("/store"))
        });
        let mut lab = Self {
            world: Arc::default(),
            clock: Arc::default(),
            stores,
            nodes: Vec::new(),
        };
        lab.restart_all();
        lab.command(AlertCommand::Add("run:/notify".parse().unwrap()))
            .await
            .unwrap();
        assert_eq!(lab.pass(1, &three()).await, "");
        lab
    }

    fn restart_all(&mut self) {
        let start = |store: &Layout| {
            let state = Arc::new(AlertState::load(self.world.clone(), store.clone()));
            (
                state.clone(),
                AlertWatch::new(state, self.world.clone(), self.clock.clone()),
            )
        };
        self.nodes = self.stores.iter().map(start).collect();
    }

    async fn command(&self, command: AlertCommand) -> Result<String, String> {
        self.command_in(&three(), command).await
    }

    async fn command_in(&self, status: &Status, command: AlertCommand) -> Result<String, String> {
        let commands = AlertCommands {
            state: self.nodes[0].0.clone(),
            sender: self.world.clone(),
        };
        commands
            .run(command, status)
            .await
            .map_err(|error| error.to_string())
    }

    /// Each node that is up checks once a minute. Returns the titles of the messages.
    async fn pass(&mut self, minutes: u64, status: &Status) -> String {
        self.world.0.lock().received.clear();
        for _ in 0..minutes {
            self.clock.advance(60_000);
            let mut seen = self.completed(status);
            for ((_, watch), node) in self.nodes.iter_mut().zip(&status.cluster.nodes) {
                (seen.node.id, seen.node.name, seen.node.draining) =
                    (node.id, node.name.clone(), node.draining);
                if node.reachable {
                    watch.check(&seen).await;
                }
            }
        }
        let world = self.world.0.lock();
        let titles: Vec<_> = world
            .received
            .iter()
            .map(|message| message.title.replace("Bramble ", ""))
            .collect();
        titles.join(" | ")
    }

    /// Adds the parts that the alerts contribute to a status.
    fn completed(&self, status: &Status) -> Status {
        let mut status = status.clone();
        status.alerts = self.nodes[0].0.status();
        for ((state, _), node) in self.nodes.iter().zip(&mut status.cluster.nodes) {
            if let Some(report) = &mut node.report {
                report.majority = state.majority_report(self.clock.monotonic().since_start().as_secs());
            }
        }
        status
    }

    async fn acknowledge(&self, status: &Status, finding: &str, undo: bool) -> Result<String, String> {
        let (finding, subject) = (finding.into(), None);
        self.command_in(
            status,
            AlertCommand::Acknowledge {
                finding,
                subject,
                undo,
            },
        )
        .await
    }

    async fn pass_offline(&mut self, minutes: u64, status: &Status) {
        self.world.0.lock().is_offline = true;
        self.pass(minutes, status).await;
        self.world.0.lock().is_offline = false;
    }

    fn last_text(&self) -> String {
        self.world.0.lock().received.last().unwrap().text.clone()
    }

    fn errors(&self) -> usize {
        self.nodes[1]
            .0
            .status()
            .targets
            .iter()
            .filter(|target| target.error.is_some())
            .count()
    }
}

fn third_away(leader: &str) -> Status {
    let mut status = three();
    switch_off(&mut status, 2);
    status.cluster.nodes[2].silent_ms = None;
    status.cluster.leader = Some(leader.into());
    status
}

fn first_alone() -> Status {
    let mut status = third_away("pi-1");
    switch_off(&mut status, 1);
    (status.cluster.quorum, status.cluster.waiting_for) = (false, Some("no majority".into()));
    status
}

fn with_volumes(names: impl IntoIterator<Item = String>, percent: u64) -> Status {
    let volume = |name| VolumeUse {
        name,
        inodes: percent,
        inodes_max: Some(100),
        ..VolumeUse::default()
    };
    Status {
        volumes: names.into_iter().map(volume).collect(),
        ..three()
    }
}

#[tokio::test]
async fn a_dead_node_is_reported_once_whoever_leads() {
    let mut lab = Lab::new().await;
    assert_eq!(lab.pass(10, &third_away("pi-1")).await, "");
    assert_eq!(lab.pass(1, &third_away("pi-2")).await, "LOOK: pi-3 is away");
    let text = "\
LOOK: pi-3 is away.
All files are available and writable. NO other node may fail now.
Is it powered and connected? To replace it, run `bramble bootstrap` on a blank machine with the name pi-3.
Command: bramble bootstrap --name pi-3 --peer 192.0.2.1:7400 --token TOKEN
Time: 1970-01-01 00:12 UTC
Sent by Bramble on pi-2.
";
    assert_eq!(lab.last_text(), text);
    lab.restart_all();
    assert_eq!(lab.pass(60, &third_away("pi-1")).await, "");
    assert_eq!(lab.pass(1, &three()).await, "", "it may fail again at once");
    assert_eq!(lab.pass(60, &three()).await, "OVER: pi-3 is back");
}

#[tokio::test]
async fn short_outages_a_blackout_and_planned_work_are_silent() {
    let mut lab = Lab::new().await;
    for _ in 0..5 {
        for (minutes, status) in [(9, third_away("pi-1")), (1, first_alone()), (1, three())] {
            assert_eq!(lab.pass(minutes, &status).await, "");
        }
    }
    lab.restart_all();
    assert_eq!(lab.pass(5, &first_alone()).await, "");
    let mut drained = three();
    drained.cluster.nodes[2].draining = true;
    assert_eq!(lab.pass(1, &drained).await, "");
    assert_eq!(lab.pass(120, &third_away("pi-2")).await, "");
    assert_eq!(lab.pass(1, &third_away("pi-2")).await, "LOOK: pi-3 is away");
}

#[tokio::test]
async fn a_node_that_crashes_before_each_mount_counts_as_away() {
    let mut lab = Lab::new().await;
    let (mut starting, mut titles) = (three(), String::new());
    report_of(&mut starting, 2).mounted = false;
    for _ in 0..20 {
        titles += &lab.pass(3, &third_away("pi-1")).await;
        titles += &lab.pass(1, &starting).await;
    }
    assert_eq!(titles, "LOOK: pi-3 is away");
}

#[tokio::test]
async fn a_node_without_a_majority_says_so_once() {
    let mut lab = Lab::new().await;
    assert_eq!(
        lab.pass(2, &first_alone()).await,
        "ACT: Only 1 of 3 nodes answers, and 2 are needed"
    );
    lab.restart_all();
    assert_eq!(lab.pass(60, &first_alone()).await, "");
    assert_eq!(
        lab.pass(60, &three()).await,
        "OVER: The files can be used again on pi-1"
    );
}

#[tokio::test]
async fn a_worn_device_does_not_recover_during_a_reboot() {
    let mut lab = Lab::new().await;
    let mut worn = three();
    report_of(&mut worn, 2).wear.life_used_percent = Some(90);
    assert!(lab.pass(1, &worn).await.contains("90 % of its life"));
    assert_eq!(lab.pass(5, &third_away("pi-1")).await, "");
    assert_eq!(lab.pass(5, &worn).await, "");
    worn.cluster.nodes.pop();
    assert_eq!(lab.pass(5, &worn).await, "OVER: pi-3 has left the cluster");
}

#[tokio::test]
async fn a_device_that_fills_further_is_reported_again() {
    let mut lab = Lab::new().await;
    let mut status = three();
    for (minutes, free_gib, word) in [
        (30, 8, "LOOK"),
        (5, 1, ""),
        (30, 6, ""),
        (30, 1, "ACT"),
        (30, 8, ""),
        (30, 1, ""),
    ] {
        status.cluster.nodes[1].available_bytes = free_gib << 30;
        assert_eq!(lab.pass(minutes, &status).await.split(':').next(), Some(word));
    }
}

#[tokio::test]
async fn a_value_around_its_threshold_is_no_flood() {
    let mut lab = Lab::new().await;
    let mut words = String::new();
    for percent in [91, 88].repeat(10) {
        let titles = lab.pass(20, &with_volumes(["web".into()], percent)).await;
        words.extend(titles.split_inclusive(':').next());
    }
    assert_eq!(words, "LOOK:OVER:LOOK:");
    assert_eq!(
        lab.pass(8 * 24 * 60, &three()).await,
        "OVER: The volume web needs no more space"
    );
}

#[tokio::test]
async fn many_causes_share_a_message_and_hide_no_dead_node() {
    let mut lab = Lab::new().await;
    let mut status = with_volumes((0..300).map(|number| format!("{number:x>255}")), 95);
    assert_eq!(lab.pass(11, &status).await, "LOOK: 40 events");
    assert!(lab.last_text().len() < 2000);
    switch_off(&mut status, 2);
    assert!(lab.pass(11, &status).await.starts_with("LOOK: pi-3"));
}

#[tokio::test]
async fn a_silent_address_gets_few_attempts_and_then_one_message() {
    let mut lab = Lab::new().await;
    lab.world.0.lock().is_offline = true;
    lab.pass(300, &third_away("pi-1")).await;
    lab.pass(300, &three()).await;
    assert!((35..50).contains(&lab.world.0.lock().attempts));
    assert_eq!(lab.errors(), 1);
    lab.world.0.lock().is_offline = false;
    assert_eq!(lab.pass(15, &three()).await, "OK: 2 events");
    assert!(lab.last_text().starts_with(
        "LOOK: pi-3 is away. (1970-01-01 00:12 UTC)\nOVER: pi-3 is back. (1970-01-01 05:03 UTC)\nNow OK: "
    ));
    assert_eq!(lab.errors(), 0);
}

#[tokio::test]
async fn a_receipt_that_cannot_commit_repeats_nothing() {
    let mut lab = Lab::new().await;
    lab.world.0.lock().commits_left = Some(1);
    assert_eq!(lab.pass(60, &third_away("pi-1")).await, "LOOK: pi-3 is away");
    assert_eq!(lab.world.0.lock().commits_left, Some(0));
}

#[tokio::test]
async fn the_heartbeat_needs_a_majority() {
    let mut lab = Lab::new().await;
    let address = "https://example.org/ping".parse().unwrap();
    lab.command(AlertCommand::Heartbeat(Some(address))).await.unwrap();
    lab.command(AlertCommand::Remove("run:/notify".into()))
        .await
        .unwrap();
    assert_eq!(lab.pass(15, &three()).await, ["OK: heartbeat"; 3].join(" | "));
    assert_eq!(lab.pass(5, &third_away("pi-1")).await, "LOOK: heartbeat");
    assert_eq!(lab.pass(30, &first_alone()).await, "");
    for (is_offline, minutes, errors) in [(true, 4, 0), (true, 1, 1), (false, 5, 0)] {
        lab.world.0.lock().is_offline = is_offline;
        lab.pass(minutes, &three()).await;
        assert_eq!(lab.errors(), errors);
    }
}

#[tokio::test]
async fn damage_is_reported_only_if_its_repair_fails() {
    let mut lab = Lab::new().await;
    let mut status = three();
    status.chunks.scrub.pass.bad = 2;
    assert_eq!(lab.pass(60, &status).await, "");
    report_of(&mut status, 1).chunks_damaged = 2;
    assert_eq!(lab.pass(10, &status).await, "");
    assert!(
        lab.pass(1, &status)
            .await
            .contains("2 chunks are damaged on pi-2")
    );
}

#[tokio::test]
async fn a_node_that_was_cut_off_leaves_the_report_to_the_majority() {
    let mut lab = Lab::new().await;
    for minutes in [2, 30] {
        lab.pass_offline(minutes, &first_alone()).await;
        assert_eq!(lab.pass(2, &three()).await, "");
        assert_eq!(lab.nodes[0].0.status().targets[0].error, None);
    }
    assert!(lab.pass(2, &first_alone()).await.starts_with("ACT: Only 1"));
}

#[tokio::test]
async fn one_node_reports_an_outage_of_all_afterwards() {
    let (mut lab, mut apart) = (Lab::new().await, first_alone());
    apart.cluster.nodes = three().cluster.nodes;
    lab.pass_offline(3, &apart).await;
    assert_eq!(
        lab.pass(30, &three()).await,
        "OVER: The files can be used again on pi-1"
    );
    assert!(lab.last_text().contains("from 00:02 UTC to 00:05 UTC"));
}

#[tokio::test]
async fn the_alert_waits_for_the_election_when_the_network_returns() {
    let mut lab = Lab::new().await;
    lab.pass_offline(2, &first_alone()).await;
    for messages in [0, 0, 1] {
        lab.clock.advance(20_000);
        lab.nodes[0].1.check(&first_alone()).await;
        assert_eq!(lab.world.0.lock().received.len(), messages);
    }
}

#[tokio::test]
async fn a_late_alert_waits_for_its_end() {
    let mut lab = Lab::new().await;
    lab.pass_offline(11, &third_away("pi-1")).await;
    assert_eq!(lab.pass(5, &three()).await, "OK: 2 events");
}

#[tokio::test]
async fn each_finding_that_lasts_sends_a_message() {
    let mut lab = Lab::new().await;
    for (kind, has_stopped, minutes, title) in [
        (
            FindingKind::ContainersCutOff,
            false,
            10,
            "LOOK: Programs on pi-1 have",
        ),
        (
            FindingKind::VolumeShadowed,
            false,
            10,
            "LOOK: Containers on pi-1 may",
        ),
        (
            FindingKind::NodeWarning,
            false,
            24 * 60,
            "LOOK: pi-1 has a warning",
        ),
        (FindingKind::NodeWarning, true, 10, "ACT: pi-1 has a warning"),
    ] {
        let (mut status, text) = (three(), "secret".into());
        status.warnings = status.warning_kinds.note(vec![crate::NodeWarning { kind, text }]);
        status.journal.poisoned = has_stopped.then(String::new);
        assert_eq!(lab.pass(minutes, &status).await, "");
        assert!(lab.pass(1, &status).await.starts_with(title));
        assert!(!lab.last_text().contains("secret"));
        assert!(lab.pass(2, &three()).await.starts_with("OVER: "));
    }
}

#[tokio::test]
async fn an_alert_that_is_off_stays_silent() {
    let mut lab = Lab::new().await;
    for (delay_s, titles) in [(Some(NEVER_S), ""), (None, "LOOK: pi-3 is away")] {
        let finding = " 'Node-Away'".into();
        lab.command(AlertCommand::Delay { finding, delay_s })
            .await
            .unwrap();
        assert_eq!(lab.pass(25 * 60, &third_away("pi-1")).await, titles);
    }
}

#[tokio::test]
async fn an_acknowledgement_outlasts_a_reboot_but_no_new_damage() {
    let (mut lab, mut status) = (Lab::new().await, three());
    let wear = &mut report_of(&mut status, 2).wear;
    (wear.repair_days, wear.repaired_s_ago) = (2, Some(0));
    let title = "LOOK: pi-3 has repaired damage again";
    assert_eq!(lab.pass(1, &status).await, title);
    lab.acknowledge(&status, "damage_repeated", false).await.unwrap();
    for status in [&status, &third_away("pi-2"), &status] {
        assert_eq!(lab.pass(5, status).await, "");
        lab.restart_all();
    }
    let text = lab.completed(&status).headline();
    assert!(
        text.starts_with("OK:") && text.contains("Acknowledged: pi-3 has repaired"),
        "{text}"
    );
    report_of(&mut status, 2).wear.chunks_repaired += 1;
    assert_eq!(lab.completed(&status).urgency(), Urgency::Look);
    assert_eq!(lab.pass(5, &status).await, title);
}

#[tokio::test]
async fn an_acknowledgement_covers_one_occurrence_of_one_warning() {
    let mut lab = Lab::new().await;
    let [one, both] = [&["a"][..], &["a", "b"]].map(|warnings| {
        let mut status = three();
        report_of(&mut status, 2).warnings = warnings.iter().map(ToString::to_string).collect();
        status
    });
    for (status, undo, left) in [(&one, false, 1), (&one, true, 2), (&both, false, 0)] {
        lab.acknowledge(status, "node_warning", undo).await.unwrap();
        assert_eq!(lab.completed(&both).findings().len(), left);
    }
    lab.pass(2, &one).await;
    assert_eq!(lab.completed(&both).findings()[0].text, "On pi-3, b.");
}

#[tokio::test]
async fn no_acknowledgement_hides_an_urgent_finding() {
    let (lab, mut status) = (Lab::new().await, three());
    status.cluster.nodes[1].available_bytes = 4 << 30;
    lab.acknowledge(&status, "device_full", false).await.unwrap();
    status.cluster.nodes[1].lacks_space = true;
    assert_eq!(lab.completed(&status).urgency(), Urgency::Act);
    assert!(lab.acknowledge(&status, "device_full", false).await.is_err());
}

#[test]
fn the_manual_and_the_templates_have_each_alert() {
    for path in [
        "docs/ALERTS.md",
        "scripts/monitoring/prometheus-rules.yml",
        "scripts/monitoring/zabbix-template.yaml",
    ] {
        let text = std::fs::read_to_string(Path::new("../../..").join(path)).unwrap();
        for name in crate::FindingKind::ALL
            .iter()
            .filter(|kind| kind.alert().is_some())
            .map(|kind| kind.name())
        {
            assert!(text.contains(name), "{path} lacks {name}");
        }
    }
}

fn with_service(change: impl Fn(&mut Vec<ServiceReport>)) -> Status {
    let mut status = three();
    add_sites(&mut status);
    let host = report_of(&mut status, 0).host.as_mut().unwrap();
    change(&mut host.docker.as_mut().unwrap().swarm.as_mut().unwrap().services);
    status
}

#[tokio::test]
async fn a_start_sends_nothing_and_a_job_stays_acknowledged_between_its_runs() {
    let mut lab = Lab::new().await;
    let starting = with_service(|services| services[0].state = ReplicaState::Starting);
    assert_eq!(lab.pass(20, &starting).await, "");

    let ended = with_service(|services| {
        (services[0].state, services[0].steady, services[0].has_ended) = (ReplicaState::Stuck, 0, true);
    });
    assert!(lab.pass(3, &ended).await.starts_with("ACT"));
    lab.acknowledge(&ended, "service_down", false).await.unwrap();
    for status in [&ended, &with_service(|_| {}), &ended, &with_service(Vec::clear)] {
        assert_eq!(lab.pass(5, status).await, "");
    }
    // This is another service of that name.
    assert!(lab.pass(3, &ended).await.starts_with("ACT"));
}

#[tokio::test]
async fn a_fence_sends_an_alert_and_leaves_the_status_alone() {
    let (mut lab, mut status) = (Lab::new().await, three());
    report_of(&mut status, 1).fenced_s_ago = Some(5);
    assert_eq!(status.urgency(), Urgency::Ok);
    let titles = lab.pass(3, &status).await;
    assert!(
        titles.starts_with("LOOK: pi-2 has lost its session") && !titles.contains('|'),
        "{titles}"
    );
    report_of(&mut status, 1).fenced_s_ago = Some(600);
    let titles = lab.pass(3, &status).await;
    assert!(titles.starts_with("OVER: pi-2 has kept its mount"), "{titles}");
}

#[tokio::test]
async fn a_message_has_no_path_in_its_advice() {
    let mut lab = Lab::new().await;
    let mut status = three();
    report_of(&mut status, 1).covering_mount = Some("/secret".into());

    lab.pass(30, &status).await;
    let messages = format!("{:?}", lab.world.0.lock().received);
    assert!(messages.contains("Another mount hides"), "{messages}");
    assert!(!messages.contains("/secret"), "{messages}");
}

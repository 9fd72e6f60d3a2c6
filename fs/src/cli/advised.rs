//! Tests that each finding advises commands that parse.

use std::collections::BTreeSet;
use std::process::Command;

use bramble_status::{FindingKind, MemberStatus, Status};
use clap::Parser as _;
use clap::error::ErrorKind;
use serde_json::{Value, json};

use super::args::Cli;

/// The commands of other tools. The cluster tests run those that change something.
const OTHER_TOOLS_COMMANDS: [&str; 17] = [
    "docker node demote ",
    "docker node promote ",
    "docker node update --availability active ",
    "docker node update --availability drain ",
    "docker service inspect --pretty ",
    "docker service ps --no-trunc ",
    "docker service update --detach --force ",
    "docker swarm init --force-new-cluster --advertise-addr 192.0.2.",
    "docker system df",
    "docker volume rm ",
    "du",
    "fsck -f",
    "ip link",
    "journalctl -",
    "systemctl restart docker",
    "timedatectl",
    "umount --lazy ",
];

/// Each line changes a good status. A change is a JSON pointer with a value. One that begins with `2` is about the second node.
const TROUBLES: &str = r#"
/cluster/waiting_for="x"
/cluster/waiting_for="x" 2/reachable=false 3/reachable=false
/cluster/other_authority=["pi-2"] 2/reachable=false
/cluster/rivals=["pi-4"] /node/mounted=false /chunks/damaged=1 /warnings=["x"] 2/version="0"
2/reachable=false /cluster/copies={"synced":2,"reachable_homes_min":0}
2/reachable=false 2/lacks_device=true 3/without_data=true /cluster/copies={"synced":2,"reachable_homes_min":1}
2/vitals/fenced_s_ago=5 3/vitals/stuck_s=60
1/leaving=true 2/role="joining" 3/chunks_complete=false
1/draining=true 2/without_data=true 3/without_data=true
1/is_slow=true 2/is_slow=true 2/slow_link_bits_per_s=0 3/cut_from=["pi-1"]
/cluster/nodes=[]
/cluster/free_bytes=0
1/available_bytes=1
1/available_bytes=1 1/capacity_bytes=1000
1/vitals/store_in_memory=true 1/vitals/files_damaged=1 2/vitals/covering_mount="/it's"
2/vitals/warnings=["x"] 2/vitals/warning_kinds={"x":"containers_cut_off"}
2/vitals/warnings=["x"] 2/vitals/warning_kinds={"x":"kubernetes_failing"}
1/vitals/presence={"absences":["crash","crash","crash"],"unseen_power_losses":3} 2/vitals/presence={"unseen_power_losses":3}
1/vitals/wear={"repair_days":2,"repaired_s_ago":1,"sync_new_us":1,"sync_day_us":99999,"life_used_percent":99}
1/vitals/wear={"filesystem_errors":1,"filesystem_error_s_ago":1}
1/machine={"low_voltage_s_ago":0} 2/machine={"clock_s":999}
/volumes=[{"name":"a","used_bytes":9,"limit_bytes":9},{"name":"b","inodes":9,"inodes_max":9}]
/snapshot_shortage/losses=[{"volume":"a"},{"volume":"a","name":"b","is_undo":true}]
/snapshot_shortage/losses=[{"volume":"/","directory":"a"}]
/snapshot_shortage/refused_for={"volume":"a","name":"b"} /alerts/targets=[{"label":"a","error":"x"}]
/at_s=9999999 /backups={"volumes":[{"name":"a","save_error":"x"}],"outside":["a"]}
/backups={"outside_backup":{"name":"/","trial_error":"x"}}
/backups/check_error="x"
/backups/warnings=["x"]
1/vitals/host/docker/error="x" 2/vitals/host/docker/swarm_error="x" 2/vitals/host/docker/swarm_node_id="b" 3/vitals/host/docker/outdated_volumes=["a","b"]
1/vitals/host/docker/swarm/machines=[{"id":"a"},{"id":"b"},{"id":"c","is_manager":true},{"hostname":"pi-2","is_down":true}]
1/vitals/host/docker/swarm/machines=[{"is_manager":true,"availability":"drain","labels":{"bramble.availability-before-drain":"active"}}]
1/vitals/host/docker/swarm/services=[{"name":"a","wanted":1,"lacking_s":999,"state":"stuck"},{"name":"b","wanted":1,"state":"portless"}]
1/vitals/host/docker/swarm/services=[{"name":"a","plain_volumes":["b"]}] 1/vitals/host/docker/own_disk_volumes={"b":"/b"}
1/vitals/host/docker/swarm/services=[{"name":"a","has_ended":true},{"name":"b","state":"starting"}]
1/vitals/host/docker/swarm/services=[{"name":"a","is_movable":true,"files":[{"is_writable":true},{"is_writable":true,"path":"/it's"}]}]
1/vitals/host/docker/swarm={"machines":[{"id":"x"}],"services":[{"name":"a","running_on":["x"],"files":[{"place":"bramble"}]}]}
1/vitals/host/docker/swarm/setbacks=[{"service":"a","kind":"paused","attempt":""}]
1/vitals/known_services=["a"]
1/vitals/host/address={"ip":"::1","is_held":false,"runs_keepalived":false}
1/vitals/host/address={"ip":"::1","is_held":true,"runs_keepalived":true} 2/vitals/host/docker/swarm_node_id="b"
"#;

fn troubled(changes: &str) -> Status {
    let mut status = Status::default();
    status.node.id = 1;
    status.node.mounted = true;
    status.cluster.quorum = true;
    status.raft.voters = 3;
    status.cluster.nodes.extend((1..=3).map(|id| MemberStatus {
        id,
        name: format!("pi-{id}"),
        listen: format!("192.0.2.{id}:7400"),
        role: "voter".into(),
        reachable: true,
        chunks_complete: true,
        capacity_bytes: 1 << 36,
        available_bytes: 1 << 35,
        report: serde_json::from_value(json!({ "mounted": true, "host": {} })).unwrap(),
        ..MemberStatus::default()
    }));
    let mut status = json!(status);
    for change in changes.split_whitespace() {
        let (path, value) = change.split_once('=').unwrap();
        let (start, path) = path.split_once('/').unwrap();
        let mut field: &mut Value = &mut status;
        if let Ok(number) = start.parse::<usize>() {
            field = &mut field["cluster"]["nodes"][number - 1];
        }
        *path.split('/').fold(field, |field, name| &mut field[name]) = serde_json::from_str(value).unwrap();
    }
    serde_json::from_value(status).unwrap()
}

/// A command in a sentence may lack its arguments.
fn check(command: &str, is_complete: bool) {
    if !command.starts_with("bramble ") {
        assert!(
            OTHER_TOOLS_COMMANDS
                .iter()
                .any(|known| command.starts_with(known)),
            "{command}"
        );
        assert!(
            Command::new("sh")
                .args(["-nc", command])
                .status()
                .unwrap()
                .success(),
            "{command}"
        );
    } else if let Err(error) = Cli::try_parse_from(command.split(' ')) {
        let lacks_argument = error.kind() == ErrorKind::MissingRequiredArgument;
        assert!(
            error.kind() == ErrorKind::DisplayHelp || (lacks_argument && !is_complete),
            "{command}: {error}"
        );
    }
}

#[test]
fn each_finding_advises_commands_that_parse() {
    assert_eq!(troubled("").findings(), []);
    let mut kinds = BTreeSet::new();
    for changes in TROUBLES.trim().lines() {
        let status = troubled(changes);
        let findings = Vec::from_iter(status.findings().into_iter().chain(status.notices()));
        assert!(!findings.is_empty(), "{changes}");
        for finding in findings {
            kinds.insert(finding.kind.name());
            check(&finding.command, true);
            // A word with an equals sign is an option of the kernel.
            let quoted = finding
                .advice
                .split('`')
                .skip(1)
                .step_by(2)
                .filter(|quoted| !quoted.contains('='));
            quoted.for_each(|command| check(command, false));
        }
    }
    let all: BTreeSet<_> = FindingKind::ALL.iter().map(|kind| kind.name()).collect();
    assert_eq!(
        Vec::from_iter(all.symmetric_difference(&kinds)),
        [&""; 0],
        "add a line to TROUBLES"
    );
}

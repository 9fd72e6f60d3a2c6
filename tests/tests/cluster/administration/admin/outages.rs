//! Measures for how long ten visitors get no page of the example site, which runs behind the example Traefik.

use std::time::Duration;

use bramble_tests::machine::BootedMachine;
use bramble_tests::{assert_in_time, brief_or_full, wait_for};

use self::Fault::{Drain, PowerCut, Reboot};
use self::VictimRole::{Database, DatabaseAndLeader, OneOfThreeReplicas, OnlyReplica, SlowTask, Traefik};
use super::example::{self, DATABASE, TRAEFIK, WEB};
use super::{Blog, PATIENCE, PAUSE};
use bramble_tests::home::visitors::{Visitors, now_s};
use bramble_tests::home::{Home, Pi};

/// Covers the election after Swarm's leader has gone.
const ELECTION_TIME: Duration = Duration::from_secs(20);
/// The site is back when all visitors have got their pages for this long.
const CALM_S: f64 = 4.0;
const COLUMNS: &str = "without the site | longest wait of a visitor | address moved | task replaced | container started | healthy";
const HEALTHY_TIMES: &str =
    "{{range .State.Health.Log}}{{if not .ExitCode}}{{json .End | println}}{{end}}{{end}}";
/// Ignores SIGTERM.
const SLOW_TASK: &str = "docker service create --detach --no-resolve-image --name slow --mode global --stop-grace-period 25s \
     --entrypoint sleep mesh 100000";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    PowerCut,
    Reboot,
    Drain,
}

/// What the machine has beside the virtual address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VictimRole {
    Database,
    DatabaseAndLeader,
    OnlyReplica,
    OneOfThreeReplicas,
    Traefik,
    /// No part of the site.
    SlowTask,
}

/// The name of a row, its fault, and the limit in seconds.
const CASES: [(&str, Fault, VictimRole, f64); 11] = [
    ("power cut: database", PowerCut, Database, 15.0),
    ("reboot: database", Reboot, Database, 10.0),
    ("drain: database", Drain, Database, 10.0),
    ("reboot: the only web server", Reboot, OnlyReplica, 10.0),
    ("drain: the only web server", Drain, OnlyReplica, 10.0),
    (
        "reboot: one of three web servers",
        Reboot,
        OneOfThreeReplicas,
        5.0,
    ),
    ("drain: one of three web servers", Drain, OneOfThreeReplicas, 5.0),
    ("drain: a task that stops slowly", Drain, SlowTask, 5.0),
    ("power cut: Traefik", PowerCut, Traefik, 15.0),
    (
        "power cut: database and Swarm's leader",
        PowerCut,
        DatabaseAndLeader,
        40.0,
    ),
    (
        "reboot: database and Swarm's leader",
        Reboot,
        DatabaseAndLeader,
        10.0,
    ),
];

/// When the address had moved, and when the new task of `service` has reached each of its steps.
fn steps_s(nodes: &[BootedMachine<'_>], victim: Option<usize>, service: &str) -> Vec<f64> {
    let others = || {
        (0..nodes.len())
            .filter(|index| Some(*index) != victim)
            .map(|index| &nodes[index])
    };
    let taken =
        "journalctl -u keepalived -o short-unix | grep 'Entering MASTER' | tail -n 1 | cut -d ' ' -f 1";
    let moved_s = others()
        .filter_map(|node| node.run(taken).parse().ok())
        .fold(0.0, f64::max);
    let container = format!("docker ps -q --filter name={service}.");
    let times = nodes[example::find(nodes, &format!("{container} | grep ."))].run(&format!(
        "id=$({container}); task=$(docker inspect -f '{{{{index .Config.Labels \"com.docker.swarm.task.id\"}}}}' $id)
         {{ docker inspect -f '{{{{json .CreatedAt}}}}' $task; docker inspect -f '{{{{json .State.StartedAt}}}}' $id
            docker inspect -f '{HEALTHY_TIMES}' $id | head -n 1; }} | xargs -I @ date -d @ +%s.%N"
    ));
    [moved_s]
        .into_iter()
        .chain(times.lines().map(|time| time.parse().unwrap()))
        .collect()
}

/// Returns the seconds of [`COLUMNS`].
fn measure<'a>(
    blog: &Blog<'_>,
    (pis, nodes): (&'a [Pi<'a>], &mut Vec<BootedMachine<'a>>),
    (fault, role): (Fault, VictimRole),
    visitors: &Visitors,
) -> Vec<f64> {
    let leader = example::find(
        nodes,
        "docker node inspect -f '{{.ManagerStatus.Leader}}' self | grep true",
    );
    let victim = (leader + usize::from(role != DatabaseAndLeader)) % nodes.len();
    let moving = match role {
        Database | DatabaseAndLeader => Some(DATABASE),
        OnlyReplica => Some(WEB),
        Traefik => Some(TRAEFIK),
        OneOfThreeReplicas | SlowTask => None,
    };
    let replicas = if role == OneOfThreeReplicas { 3 } else { 1 };
    nodes[0].run(&format!("docker service scale --detach {WEB}={replicas}"));
    example::find(
        &nodes[..1],
        &format!("docker service ls | grep '{WEB} .* {replicas}/{replicas}'"),
    );
    for service in [DATABASE, TRAEFIK]
        .into_iter()
        .chain((replicas == 1).then_some(WEB))
    {
        if moving == Some(service) {
            example::place(nodes, service, victim);
        } else if nodes[victim].try_run(&format!("docker ps | grep {service}")) {
            example::place(nodes, service, (victim + 1) % nodes.len());
        }
    }
    if role == SlowTask {
        nodes[0].run(SLOW_TASK);
        example::find(&nodes[victim..=victim], "docker ps | grep slow");
    }
    example::place_address(nodes, victim);
    let wait_calm = |since_s: f64| {
        wait_for("the site", PATIENCE, || {
            std::thread::sleep(PAUSE / 4);
            (now_s() > since_s + CALM_S && visitors.are_served(CALM_S)).then_some(())
        })
    };
    wait_calm(0.0);

    let begun_s = now_s();
    match fault {
        PowerCut => nodes.remove(victim).cut_power(),
        Reboot => nodes.remove(victim).shut_down(),
        Drain => drop(nodes[victim].run("bramble drain --swarm")),
    }
    let (ended_s, is_off) = (now_s(), fault != Drain);
    if role == DatabaseAndLeader {
        std::thread::sleep(ELECTION_TIME);
    }
    wait_calm(ended_s);
    let gaps_s = visitors.gaps_s(begun_s);
    let mut steps_s = steps_s(nodes, (!is_off).then_some(victim), moving.unwrap_or(DATABASE));
    if moving.is_none() {
        steps_s[1..].fill(0.0);
    }

    if is_off {
        nodes.insert(victim, blog.home.boot(&pis[victim]));
    } else {
        nodes[victim].run("bramble drain --undo; docker service rm slow 2>&1 || true");
    }
    blog.settle(
        &format!(
            "{fault:?} of pi-{}, which took {:.1} s",
            victim + 1,
            ended_s - begun_s
        ),
        nodes,
    );
    gaps_s
        .into_iter()
        .chain(steps_s.iter().map(|step_s| step_s - begun_s))
        .collect()
}

fn row(name: &str, seconds: &[f64]) -> String {
    // A step from before the fault has not happened again.
    let cells = seconds.iter().map(|time_s| {
        if *time_s < 0.0 {
            "-".into()
        } else {
            format!("{time_s:.1} s")
        }
    });
    format!("| {name} | {} |", Vec::from_iter(cells).join(" | "))
}

/// `BRAMBLE_TEST_FAULTS` selects rows by the ends of their names, with commas between them.
#[test]
#[ignore = "boots three machines with Docker and WordPress, and needs an idle machine"]
fn the_example_site_is_back_in_seconds() {
    let home = Home::with_debian(&std::env::var("BRAMBLE_TEST_SUITE").unwrap_or("trixie".into()));
    example::pack_images(&home);
    example::pack_traefik(&home);
    let pis = home.three_pis();
    let (mut blog, mut nodes) = example::start(&home, &pis);
    example::put_behind_traefik(&mut blog, &nodes);
    let wanted = std::env::var("BRAMBLE_TEST_FAULTS").unwrap_or_default();
    let cases = Vec::from_iter(
        CASES
            .into_iter()
            .filter(|(name, ..)| wanted.split(',').any(|part| name.ends_with(part))),
    );
    let mut late = Vec::new();
    let medians = std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        blog.settle("the first start", &nodes);
        let visitors = Visitors::arrive(&home);
        Vec::from_iter(cases.iter().map(|&(name, fault, role, limit_s)| {
            let mut runs = Vec::from_iter((0..brief_or_full(1, 3)).map(|_| {
                let seconds = measure(&blog, (&pis, &mut nodes), (fault, role), &visitors);
                eprintln!("one run: {}", row(name, &seconds));
                if seconds[0] >= limit_s {
                    late.push((name, seconds[0]));
                }

                seconds
            }));
            runs.sort_by(|one, other| one[0].total_cmp(&other[0]));
            runs.swap_remove(runs.len() / 2)
        }))
    });
    eprintln!("\n| fault | {COLUMNS} |\n|---|---:|---:|---:|---:|---:|---:|");
    for ((name, ..), seconds) in cases.iter().zip(&medians) {
        eprintln!("{}", row(name, seconds));
    }
    assert_in_time!(late.is_empty(), "seconds without the site: {late:.1?}");
}

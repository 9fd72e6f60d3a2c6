//! Measures for how long a visitor at the virtual address cannot publish on the example site.

use std::sync::{Mutex, mpsc};
use std::time::{Duration, SystemTime};

use bramble_tests::machine::BootedMachine;
use bramble_tests::{assert_in_time, brief_or_full, wait_for};

use super::example::{self, DATABASE, WEB};
use super::home::{Home, Pi};
use super::{Blog, PATIENCE, PAUSE};

const ORDER_INTERVAL: Duration = Duration::from_millis(500);
/// Covers a late effect of the fault, such as the election after Swarm's leader has gone.
const AFTERMATH: Duration = Duration::from_secs(20);
const COLUMNS: &str =
    "without the site | address moved | task replaced | container started | database healthy";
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
    /// The machine has the address and a task that stops slowly, but no part of the site.
    DrainBesideSite,
}

/// The name of a row, its fault, whether that hits Swarm's leader, and the limit in seconds.
const CASES: [(&str, Fault, bool, f64); 7] = [
    ("power cut", Fault::PowerCut, false, 15.0),
    ("power cut of Swarm's leader", Fault::PowerCut, true, 40.0),
    ("reboot", Fault::Reboot, false, 10.0),
    ("reboot of Swarm's leader", Fault::Reboot, true, 10.0),
    ("drain", Fault::Drain, false, 10.0),
    ("drain of Swarm's leader", Fault::Drain, true, 10.0),
    ("drain, with only the address", Fault::DrainBesideSite, false, 5.0),
];

/// All machines have the clock of the real one.
fn now_s() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

/// When the address had moved, and when the new task of the database has reached each of its steps.
fn steps_s(nodes: &[BootedMachine<'_>], victim: Option<usize>) -> Vec<f64> {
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
    let container = format!("docker ps -q --filter name={DATABASE}.");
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
    (fault, is_leader): (Fault, bool),
    confirmed_s: &Mutex<Vec<f64>>,
) -> Vec<f64> {
    let leader = example::find(
        nodes,
        "docker node inspect -f '{{.ManagerStatus.Leader}}' self | grep true",
    );
    let victim = (leader + usize::from(!is_leader)) % nodes.len();
    let beside = (victim + 1) % nodes.len();
    example::place(nodes, WEB, beside);
    if fault == Fault::DrainBesideSite {
        example::place(nodes, DATABASE, beside);
        nodes[0].run(SLOW_TASK);
        example::find(&nodes[victim..=victim], "docker ps | grep slow");
    } else {
        example::place(nodes, DATABASE, victim);
    }
    example::place_address(nodes, victim);
    wait_for("a post", PATIENCE, || {
        (*confirmed_s.lock().unwrap().last()? > now_s() - 1.0).then_some(())
    });

    let begun_s = now_s();
    match fault {
        Fault::PowerCut => nodes.remove(victim).cut_power(),
        Fault::Reboot => nodes.remove(victim).shut_down(),
        Fault::Drain | Fault::DrainBesideSite => {
            eprintln!("{}", nodes[victim].run("bramble drain --swarm 2>&1"))
        }
    }
    let (ended_s, is_off) = (now_s(), nodes.len() < pis.len());
    wait_for("the site", PATIENCE, || {
        std::thread::sleep(PAUSE);
        (*confirmed_s.lock().unwrap().last()? > ended_s + 1.0).then_some(())
    });
    std::thread::sleep(AFTERMATH);
    let mut times_s = confirmed_s.lock().unwrap().clone();
    times_s.retain(|time_s| *time_s > begun_s - 1.0);
    times_s.push(now_s());
    let gap_s = times_s
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .fold(0.0, f64::max);
    let steps_s = steps_s(nodes, (!is_off).then_some(victim));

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
    [gap_s]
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

#[test]
#[ignore = "boots three machines with Docker and WordPress, and needs an idle machine"]
fn the_example_site_is_back_in_seconds() {
    let home = Home::with_debian(&std::env::var("BRAMBLE_TEST_SUITE").unwrap_or("trixie".into()));
    example::pack_images(&home);
    let pis = home.three_pis();
    let (blog, mut nodes) = example::start(&home, &pis);
    let (blog, confirmed_s, (visitor, end)) = (&blog, &Mutex::new(Vec::new()), mpsc::channel::<()>());
    let medians = std::thread::scope(|scope| {
        let _visitor = visitor;
        scope.spawn(move || {
            // A request that hangs must not delay the next one.
            for number in
                (1..).take_while(|_| end.recv_timeout(ORDER_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout))
            {
                scope.spawn(move || {
                    if blog.publish(number) {
                        confirmed_s.lock().unwrap().push(now_s());
                    }
                });
            }
        });
        blog.settle("the first start", &nodes);
        CASES.map(|(name, fault, is_leader, _)| {
            let mut runs = Vec::from_iter((0..brief_or_full(1, 3)).map(|_| {
                let seconds = measure(blog, (&pis, &mut nodes), (fault, is_leader), confirmed_s);
                eprintln!("one run: {}", row(name, &seconds));
                seconds
            }));
            runs.sort_by(|one, other| one[0].total_cmp(&other[0]));
            runs.swap_remove(runs.len() / 2)
        })
    });
    eprintln!("\n| fault | {COLUMNS} |\n|---|---:|---:|---:|---:|---:|");
    for ((name, ..), seconds) in CASES.iter().zip(&medians) {
        eprintln!("{}", row(name, seconds));
    }
    for ((name, .., limit_s), seconds) in CASES.iter().zip(&medians) {
        assert_in_time!(seconds[0] < *limit_s, "{name}: {:.1} s", seconds[0]);
    }
}

//! The units under a real systemd, which runs in its own namespaces. Another service runs in Docker's place.

use std::fs;
use std::time::Duration;

use bramble_tests::installation::machine_with_units;
use bramble_tests::janitor::Janitor;
use bramble_tests::machine::{BootedMachine, Machine};
use bramble_tests::{assert_in_time, full, wait_for, wait_for_value};

use crate::failures::successors::handover::SKIP_THE_MINUTE;
use bramble_tests::machine::START_TENANT;

const PATIENCE: Duration = Duration::from_secs(60);

const INIT: &str =
    "bramble init --store /var/lib/bramble/store --listen 127.0.0.1:7400 --mount /mnt/cluster --name one";

fn machine(janitor: &Janitor) -> Machine<'_> {
    let machine = machine_with_units(janitor, "units");
    machine.provide_store_dir();
    machine
}

#[test]
fn only_a_planned_stop_of_docker_drains() {
    let janitor = Janitor::new(Duration::from_secs(900));
    let hardware = machine(&janitor);
    for (unit, settings) in [
        // The service in Docker's place has no Swarm, for which the real command would wait.
        (
            "bramble-drain",
            "ExecStart=\nExecStart=/bin/sh -c 'echo undo >>/run/undos'",
        ),
        (
            "docker",
            "ExecStartPre=/bin/sh -c 'while [ -e /run/slow ]; do sleep 0.1; done; touch /run/docker.pid'\n\
             [Unit]\nStartLimitIntervalSec=0",
        ),
    ] {
        let drop_in = hardware.initial_file(&format!("etc/systemd/system/{unit}.service.d/test.conf"));
        fs::write(drop_in, format!("[Service]\n{settings}\n")).unwrap();
    }
    fs::remove_file(hardware.initial_file("etc/systemd/system/multi-user.target.wants/docker.service"))
        .unwrap();
    let machine = hardware.boot();
    machine.run(&format!(
        "{INIT}; touch /var/lib/bramble/store/docker-used; systemctl start bramble"
    ));
    let wait_status = |words: &str| {
        wait_for(words, PATIENCE, || {
            Some(machine.run("bramble status || true")).filter(|said| said.contains(words))
        })
    };
    wait_status("systemctl restart docker");
    machine.run("touch /run/slow; systemctl --no-block start docker");
    let said = wait_status("one is starting");
    assert!(!said.contains("systemctl"), "{said}");

    let count = "journalctl --sync; echo $(journalctl | grep -c 'Docker stops without') $(wc -l </run/undos)";
    for (step, drains_and_undos) in [
        ("rm /run/slow", "0 1"),
        ("systemctl restart docker", "1 2"),
        ("systemctl kill --signal KILL docker", "1 3"),
        ("systemctl stop docker; systemctl start docker", "2 4"),
        // The removal of the package stops this unit, too.
        ("systemctl restart bramble-drain", "2 5"),
    ] {
        machine.run(&format!("touch /run/undos; {step}"));
        wait_for_value(step, PATIENCE, drains_and_undos.to_owned(), || machine.run(count));
        machine.wait_state("bramble-drain.service", "active");
    }
}

#[test]
fn the_units_start_restart_and_stop_in_the_right_order() {
    let janitor = Janitor::new(Duration::from_secs(900));
    let hardware = machine(&janitor);
    let machine = hardware.boot();
    // Without a store, systemd skips the daemon, and Docker does not wait.
    machine.wait_state("docker.service", "failed");
    assert_eq!(machine.property("bramble.service", "ConditionResult"), "no");
    assert_eq!(machine.property("bramble.service", "ActiveState"), "inactive");
    machine.run(INIT);
    machine.shut_down();

    // Now both start by themselves, in the right order. The service in Docker's place would fail without the
    // filesystem. The daemon works in its sandbox.
    let machine = hardware.boot();
    machine.wait_docker("started");
    let docker = machine.property("docker.service", "MainPID");
    let daemon = || machine.property("bramble.service", "MainPID");
    let before = daemon();
    assert_eq!(
        machine.run(&format!("grep Seccomp: /proc/{before}/status")),
        "Seccomp:\t2"
    );
    assert_eq!(
        machine.property("bramble.service", "StatusText"),
        "the filesystem is mounted"
    );

    // curl can send alerts from the sandbox.
    machine.run(
        r"mkdir -p /run/hook/cgi-bin; cd /run/hook/cgi-bin
        printf '#!/bin/sh\nhead -n 1 >got; echo Content-Type: text/plain; echo\n' >take; chmod 755 take
        systemd-run --service-type=forking busybox httpd -p 127.0.0.1:8080 -h /run/hook
        bramble alert to http://localhost:8080/cgi-bin/take && grep -q 'This is a test' got",
    );

    // A killed daemon is restarted, and Docker continues.
    let changes = || {
        let metric = r#"curl -s 127.0.0.1:7401/metrics | sed -n 's/^bramble_requests_total.*"change"} //p'"#;
        machine.run(metric).parse::<u64>().unwrap()
    };
    let counted = changes();
    assert!(counted > 0);
    machine.run(&format!("kill -9 {before}"));
    wait_for("the daemon to be started again", PATIENCE, || {
        let again = daemon();
        (again != "0" && again != before).then_some(())
    });
    machine.wait_state("bramble.service", "active");
    machine.run("grep -q started /mnt/cluster/docker");
    assert!(changes() >= counted, "a counter went back");
    machine.run("systemctl restart bramble.service && grep -q started /mnt/cluster/docker");
    assert_eq!(
        machine.property("docker.service", "MainPID"),
        docker,
        "Docker was restarted"
    );

    // The watchdog ends a daemon that hangs.
    let before = daemon();
    machine.run(
        "mkdir -p /run/systemd/system/bramble.service.d
        printf '[Service]\\nWatchdogSec=3\\n' >/run/systemd/system/bramble.service.d/test.conf
        systemctl daemon-reload; systemctl restart bramble.service",
    );
    let soon = daemon();
    assert_ne!(soon, before);
    // The unit's sandbox lets the daemon lock its memory.
    machine.run(&format!("grep -q '^VmLck:.*[1-9]' /proc/{soon}/status"));
    std::thread::sleep(Duration::from_secs(5));
    assert_in_time!(
        daemon() == soon,
        "the watchdog ends a daemon that is well\n{}",
        machine.log()
    );
    machine.run(&format!("kill -STOP {soon}"));
    wait_for("the watchdog to end the daemon", PATIENCE, || {
        let again = daemon();
        (again != "0" && again != soon).then_some(())
    });
    machine.wait_state("bramble.service", "active");

    // What Docker writes at its end still reaches the filesystem, which is unmounted after it.
    machine.run("systemctl restart docker.service");
    machine.wait_docker("started\nstopped\nstarted");
    machine.shut_down();
    let machine = hardware.boot();
    machine.wait_docker("started\nstopped\nstarted\nstopped\nstarted");
    machine.shut_down();
}

const KILL_DAEMON: &str = "systemctl kill --signal=KILL --kill-who=main bramble.service";
const IS_MOUNTED: &str = "grep -q ' /mnt/cluster ' /proc/mounts";

/// Runs `check` on a machine whose node is ready.
pub(crate) fn with_service(check: impl FnOnce(&BootedMachine<'_>)) {
    let janitor = Janitor::new(Duration::from_secs(900));
    let hardware = machine(&janitor);
    let machine = hardware.boot();
    machine.run(&format!(
        "systemctl stop docker.service; {INIT}; systemctl start bramble.service"
    ));
    check(&machine);
}

fn start_tenant(machine: &BootedMachine<'_>) {
    machine.run(&format!(
        "rm -f /mnt/cluster/tenant; systemctl reset-failed; {START_TENANT}"
    ));
}

/// Runs `script`, and waits until another daemon is ready.
fn replace_daemon(machine: &BootedMachine<'_>, script: &str) {
    let daemon = || machine.property("bramble.service", "MainPID");
    let before = daemon();
    machine.run(script);
    // Less than TimeoutStopSec.
    wait_for("the next daemon", PATIENCE / 2, || {
        Some(daemon()).filter(|now| now != "0" && *now != before)
    });
    machine.wait_state("bramble.service", "active");
}

/// A script that sends `count` requests to the daemon.
fn requests(count: u32) -> String {
    format!(
        "perl -e 'open F, \">/mnt/cluster/requests\"; for (1..{count}) {{ sysseek F, 0, 0; syswrite F, 1 or die }}'"
    )
}

fn check_wake_ups(machine: &BootedMachine<'_>) {
    let daemon = machine.property("bramble.service", "MainPID");
    let field = |name: &str, file: &str| -> u32 {
        machine
            .run(&format!("sed -n 's/^{name}://p' /proc/{file}"))
            .parse()
            .unwrap()
    };
    let count = || {
        (
            field("voluntary_ctxt_switches", "1/status"),
            field("syscr", &format!("{daemon}/io")),
        )
    };
    // systemd must remember not to poll.
    machine.run("systemctl daemon-reload");
    let before = count();
    machine.run(&requests(2000));
    let after = count();
    let (wake_ups, requests) = (after.0 - before.0, after.1 - before.1);
    eprintln!("{requests} requests woke systemd {wake_ups} times");
    assert!(requests >= 2000);
    // Timers and other tests' devices wake systemd too, so the count grows with the time.
    assert_in_time!(wake_ups < 100, "{wake_ups} wake-ups");
}

/// A process of the service waits in the mount, as the health check does without a majority.
fn check_waiting_process(machine: &BootedMachine<'_>) {
    start_tenant(machine);
    let group = machine.property("bramble.service", "ControlGroup");
    machine.run(&format!(
        "flock /mnt/cluster/tenant true >/dev/null 2>&1 &
        for procs in /sys/fs/cgroup{group}/cgroup.procs /sys/fs/cgroup/*{group}/cgroup.procs; do
            [ ! -e $procs ] || echo $! >$procs
        done
        sleep 0.5; grep -q bramble.service /proc/$!/cgroup"
    ));
    replace_daemon(machine, KILL_DAEMON);
    machine.run("systemctl is-active tenant; systemctl stop tenant");
}

fn check_slow_systemctl(machine: &BootedMachine<'_>) {
    start_tenant(machine);
    machine.run(
        "printf '#!/bin/sh\\ntouch /run/asked; exec sleep 9\\n' >/run/slow; install /run/slow /usr/local/sbin/systemctl
        PATH=/usr/bin
        systemctl restart bramble.service; rm /run/asked
        systemctl is-active tenant
        systemctl stop bramble.service; rm /usr/local/sbin/systemctl",
    );
    assert!(!machine.try_run(IS_MOUNTED), "{}", machine.log());
    machine.wait_state("tenant.service", "failed");
    assert!(!machine.try_run("mkdir /mnt/cluster/local"), "{}", machine.log());
    wait_for("all processes of the service to end", PATIENCE, || {
        (!machine.try_run("grep -qs bramble.service /proc/[0-9]*/cgroup")).then_some(())
    });
    machine.run("systemctl start bramble.service");
}

/// systemd passes a connection on even if the kernel has ended it.
fn check_aborted_connection(machine: &BootedMachine<'_>) {
    let abort = format!("cd /mnt/cluster; umount -f /mnt/cluster || true; cd /; {IS_MOUNTED}; {KILL_DAEMON}");
    replace_daemon(machine, &abort);
    machine.run("ls /mnt/cluster");
}

fn check_program_that_cannot_run(machine: &BootedMachine<'_>) {
    start_tenant(machine);
    let memory = "/run/bramble/var-lib-bramble-store";
    machine.run(&format!(
        "mv /usr/bin/bramble /srv; install /etc/hostname /usr/bin/bramble; {KILL_DAEMON}
        until [ $(systemctl show --value --property ExecMainStatus bramble) = 203 ]; do sleep 0.1; done"
    ));
    if full() {
        std::thread::sleep(Duration::from_secs(50));
    }
    machine.run("systemctl is-active tenant");
    if !full() {
        machine.run(&format!("cd {memory}; {SKIP_THE_MINUTE}"));
    }
    machine.wait_state("tenant.service", "failed");
    wait_for("the mount and the keys to go", PATIENCE, || {
        (!machine.try_run(&format!("{IS_MOUNTED} || [ -e {memory}/tls ]"))).then_some(())
    });
    replace_daemon(machine, "mv /srv/bramble /usr/bin");
    machine.run("ls /mnt/cluster");
}

#[test]
fn systemd_keeps_the_mount_only_while_a_daemon_can_follow() {
    with_service(|machine| {
        check_wake_ups(machine);
        check_waiting_process(machine);
        check_slow_systemctl(machine);
        check_aborted_connection(machine);
        check_program_that_cannot_run(machine);
    });
}

#[test]
#[ignore = "a measurement, for a quiet machine"]
fn a_request_costs_the_same_with_and_without_systemd() {
    const REQUESTS: u32 = 10_000;
    with_service(|machine| {
        let measure = || {
            let began = std::time::Instant::now();
            machine.run(&requests(REQUESTS));
            began.elapsed() / REQUESTS
        };
        let (mut with, mut without) = (Vec::new(), Vec::new());
        for _ in 0..9 {
            with.push(measure());
            let parent = machine.run(
                "systemctl stop bramble.service
                systemd-cat bramble run --store /var/lib/bramble/store >/dev/null 2>&1 &
                bramble wait --store /var/lib/bramble/store >/dev/null; echo $!",
            );
            without.push(measure());
            machine.run(&format!(
                "kill {parent}; while [ -e /proc/{parent}/exe ]; do sleep 0.1; done; systemctl start bramble.service"
            ));
        }
        with.sort();
        without.sort();
        eprintln!("a request with systemd: {with:?}\nwithout: {without:?}");
        assert_in_time!(with[4] < without[4].mul_f64(1.2), "systemd slows requests down");
    });
}

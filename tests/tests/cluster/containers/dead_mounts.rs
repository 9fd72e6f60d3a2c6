//! What becomes of the programs whose mount has ended. `databases::swarm` tries the same with fences, on whole machines.

use std::time::Duration;

use bramble_tests::docker::{DockerHost, IMAGE, docker_cluster};
use bramble_tests::machine::BootedMachine;
use bramble_tests::{outcome, sh, wait_for_ok};

use crate::deployment::units::with_service;
use bramble_tests::findings::wait_end;
use bramble_tests::findings::wait_finding;

const PATIENCE: Duration = Duration::from_secs(90);

#[test]
fn a_container_gets_back_what_it_had_and_no_more() {
    let cluster = docker_cluster("repairs", 1);
    let (node, host) = (cluster.node(0), DockerHost::start(&cluster, 0));
    let shell = |script: &str| host.shell(&node.mount.with_file_name("run"), script);
    let insist = |script: &str| {
        wait_for_ok(script, PATIENCE, || {
            outcome(&host.try_shell("/".as_ref(), script))
        })
    };
    sh(
        &node.mount,
        "for site in site swapped linked private; do mkdir -p $site/secret; echo $site >$site/page; done; touch site/secret/key",
    );
    shell(&format!(
        "m={}; idle='sleep 1000'
         run() {{ name=$1 options=$2; shift 2; docker run -d --network none --stop-timeout 1 --name $name $options {IMAGE} sh -c \"$*\"; }}
         run reader \"-v $m/site:/data:ro -v $m/site/page:/page\" $idle
         run mover \"--restart always -v $m/site:/data -v $m/site:/srv/data\" \"mv /srv /moved && ln -s /tmp /srv; $idle\"
         run hidden \"--restart always -v $m/site:/data --tmpfs /data/secret\" $idle
         run swapped \"-v $m/swapped:/data --rm\" $idle
         run linked \"-v $m/linked:/data --rm\" $idle
         run watcher \"--restart always -v $m/site:/data -v /usr:/usr -v /lib:/lib -v /lib64:/lib64\" 'exec inotifywait -m /data'
         run job \"-v $m/site:/data --rm\" \"echo row >>/data/rows; sync /data/rows; $idle 3>>/data/rows\"
         run leaving \"--restart always --stop-timeout 6 -v $m/site:/data -w /data\" 'trap \"touch /tmp/term\" TERM; while :; do sleep 0.1; done'
         run paused \"--restart always -v $m/site:/data -w /data\" $idle; docker pause paused
         run stopped \"--restart always -v $m/site:/data\" 'trap \"exit 1\" TERM; sleep 1000 & wait'",
        node.mount.display()
    ));
    insist("docker exec mover test -L /srv; docker exec job test -s /data/rows");
    // The mounts follow their directories. A repair by the old names would show another part of the tree.
    let rename = "mv swapped old; cp -r private swapped; mv linked older; ln -s private linked";
    let starts = |names: &str| shell(&format!("docker inspect -f '{{{{.State.StartedAt}}}}' {names}"));
    let (kept, restarted) = (
        starts("reader"),
        ["hidden", "mover", "watcher"].map(|name| (name, starts(name))),
    );

    node.stop();
    shell(
        "! docker exec reader cat /data/page; docker stop stopped; docker exec hidden ls /data/secret || true",
    );
    shell(&format!(
        "docker run -d --network none --name bare --restart always --stop-timeout 1 -v {}:/data {IMAGE} sleep 1000",
        node.mount.display()
    ));
    host.signal("STOP");
    cluster.start(0);
    node.wait_healthy();
    sh(&node.mount, rename);
    host.signal("CONT");

    // A person's stop wins against the restart that has begun.
    insist("docker exec -w / leaving test -e /tmp/term");
    shell("docker stop leaving");
    insist("docker exec reader cat /data/page /page; docker exec bare cat /data/site/page");
    shell("docker exec reader sh -c 'touch /data/new 2>&1 | grep Read-only'");
    for (name, before) in restarted {
        insist(&format!("docker exec {name} cat /data/page"));
        assert_ne!(starts(name), before, "{name}");
    }
    assert_eq!(shell("docker exec hidden ls /data/secret"), "");
    assert_eq!(starts("reader"), kept);
    // Only a restart could help these. It would remove the jobs, and end the pause.
    wait_for_ok("the finding", PATIENCE, || {
        let text = wait_finding(node, "containers_cut_off")["text"].to_string();
        text.contains("restarted: job, linked, paused, swapped")
            .then_some(())
            .ok_or(text)
    });
    shell(
        "for name in swapped linked; do if docker exec $name cat /data/page; then exit 1; fi; docker kill $name; done
         docker kill job; docker rm --force paused",
    );
    wait_end(node, "containers_cut_off");
    assert_eq!(sh(&node.mount, "cat site/rows"), "row\n");
    insist("docker ps --format '{{.Names}}' | sort | xargs | grep -x 'bare hidden mover reader watcher'");
}

#[test]
fn a_container_with_a_restart_policy_returns_after_each_end_of_the_mount() {
    let cluster = docker_cluster("returns", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    let insist = |script: &str| {
        wait_for_ok(script, PATIENCE, || {
            outcome(&host.try_shell("/".as_ref(), script))
        })
    };
    sh(&node.mount, "mkdir site; echo page >site/page; sync site/page");
    host.shell(
        "/".as_ref(),
        &format!(
            "docker run -d --network none --stop-timeout 1 --name web --restart always -v {}/site:/data {IMAGE} \
             sh -c 'while cat /data/page >/dev/null; do sleep 0.1; done; exit 1'",
            node.mount.display()
        ),
    );

    // The daemon remembers a start for half a minute, so these follow each other at once.
    for _ in 0..3 {
        node.kill9();
        // Docker gives up after one failed start.
        insist("docker inspect -f '{{.State.Status}} {{.State.Error}}' web | grep '^exited .'");
        cluster.start(0);
        node.wait_healthy();
        insist("docker exec web cat /data/page");
        // The daemon must have noted its start.
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// Starts `script` as the service `name`, and waits until it has created the file `/run/NAME/ready`.
fn serve(machine: &BootedMachine<'_>, name: &str, settings: &str, script: &str) {
    machine.run(&format!(
        "cat >/srv/{name} <<'END'\nready() {{ touch /run/{name}/ready; }}; {script}\nEND
         printf '[Service]\\nRuntimeDirectory={name}\\n{settings}\\n' >/etc/systemd/system/{name}.service
         systemctl add-wants multi-user.target {name}.service; systemctl start --no-block {name}
         timeout 60 sh -c 'until [ -e /run/{name}/ready ]; do sleep 0.1; done'"
    ));
}

#[test]
fn services_return_and_status_names_the_rest() {
    with_service(|machine| {
        let insist = |script: &str| {
            wait_for_ok(script, PATIENCE, || {
                outcome(&machine.command(script).output().unwrap())
            });
        };
        let await_status = |words: &str| {
            insist(&format!(
                "bramble status 2>&1 | tee /dev/stderr | grep -q -F '{words}'"
            ))
        };
        let main = |unit| machine.property(unit, "MainPID");
        machine.run(
            "cd /mnt/cluster; mkdir -m 777 www; echo page >www/page; touch www/lock; mkdir /srv/www
             mount --bind -o ro,nosuid www /srv/www; mkdir /srv/all; mount --bind . /srv/all",
        );
        let writer = "exec 3>>/mnt/cluster/www/log; ready; exec sleep 1000";
        serve(
            machine,
            "writer",
            "User=65534\\nExecStart=/bin/sh /srv/writer",
            writer,
        );
        serve(
            machine,
            "job",
            "Type=oneshot\\nExecStart=/bin/sh /srv/job",
            &format!("echo row >>/srv/rows; {writer}"),
        );
        serve(
            machine,
            "once",
            "ExecStart=/bin/sh /srv/once",
            &format!("mkdir /srv/used || exit 1; {writer}"),
        );
        // As PostgreSQL does under Debian's unit.
        let fragile = "ready; while cat /srv/www/page >/dev/null; do sleep 0.2; done; exit 1";
        serve(
            machine,
            "fragile",
            "WorkingDirectory=/srv/www\\nExecStart=-/bin/sh /srv/fragile",
            fragile,
        );
        let sandboxed =
            "ReadOnlyPaths=/srv\\nBindPaths=/mnt/cluster/www:/media\\nExecStart=/bin/sh /srv/sandboxed";
        serve(machine, "sandboxed", sandboxed, "ready; exec sleep 1000");
        // systemd itself reads this file as soon as it sees the new mount.
        machine.run(
            "touch /mnt/cluster/env; printf '[Unit]\\nBindsTo=mnt-cluster.mount\\nAfter=mnt-cluster.mount\\n[Service]\\n\
             EnvironmentFile=/mnt/cluster/env\\nExecStart=/bin/sleep 1000\\n[Install]\\nWantedBy=mnt-cluster.mount\\n' \
             >/etc/systemd/system/eager.service; systemctl enable --now eager",
        );
        // With the command of the services, a restarted one would count as the next run of a killed login.
        let log_in = |script: &str| {
            let id = machine.run(&format!(
                "sh -c '{script}; exec sleep 999' >/dev/null 2>&1 & echo $!"
            ));
            insist(&format!("grep -q sleep /proc/{id}/comm"));
            id
        };
        let lock = "exec 3</mnt/cluster/www/lock; flock 3";
        let (shell, locker) = (log_in("cd /mnt/cluster; exec 3>>notes"), log_in(lock));
        let (reader, old_writer) = (main("sandboxed"), main("writer"));

        machine.run("systemctl stop bramble");
        machine.wait_state("fragile", "inactive");
        machine.run("timeout 15 systemctl start bramble");
        machine.run(&format!("! grep -s sleep /proc/{locker}/cmdline"));
        insist(&format!(
            "cat /srv/www/page /proc/{reader}/root/media/page; systemctl is-active fragile"
        ));
        machine.run(
            "findmnt -n -o OPTIONS /srv/www | grep ^ro,nosuid; test $(grep -c ' /srv/www ' /proc/mounts) = 1",
        );
        insist(&format!(
            "touch /proc/{reader}/root/srv/all/new 2>&1 | grep Read-only"
        ));
        machine.wait_state("writer", "active");
        assert!(main("writer") != old_writer && main("sandboxed") == reader);
        await_status(&format!("lost the filesystem: sleep (process {shell})."));
        await_status("once.service had lost the filesystem, and has not run again.");
        await_status("job.service had lost");
        await_status(&format!("sleep (process {locker}) had lost"));
        assert_eq!(machine.run("cat /srv/rows"), "row");
        machine.run(&format!("kill {shell}; rmdir /srv/used; systemctl start once"));
        insist("! bramble status 2>&1 | grep -e once.service -e 'have lost the filesystem'");
        machine.run("bramble alert ack containers_cut_off; systemctl restart bramble");
        insist("bramble status | grep 'Acknowledged: job.service'");

        // A mount can end without notes about sandboxes, as after a `umount`.
        let strict = "ProtectSystem=strict\\nReadWritePaths=/mnt/cluster\\nExecStart=/bin/sh /srv/strict";
        serve(machine, "strict", strict, "ready; exec sleep 1000");
        machine.run(
            "systemctl stop bramble; sed -i 's/\"access\":/\"unknown\":/' /run/bramble/mounts-*; systemctl start bramble",
        );
        insist(
            "touch /proc/$(systemctl show --value --property MainPID strict)/root/mnt/cluster/new; systemctl is-active writer",
        );

        let (locker, old_writer) = (log_in(lock), main("writer"));
        machine.run(
            "systemctl stop bramble; mkdir -p /etc/bramble
             echo BRAMBLE_END_PROGRAMS=no >/etc/bramble/environment; systemctl start bramble",
        );
        insist("cat /srv/www/page");
        await_status(&format!("sleep (process {old_writer}) of writer.service"));
        await_status(&format!("sleep (process {locker})"));
        assert_eq!(main("writer"), old_writer);
    });
}

//! Stacks of several shapes go back under the packaged unit, beside bystanders. What happens must be what the plan has said.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bramble_tests::home::Home;
use bramble_tests::machine::BootedMachine;
use bramble_tests::{images, wait_for_ok};

use super::{PATIENCE, PAUSE};

/// Each has a file `page`. A volume is named by its last word, and a plain directory by its path.
const DIRECTORIES: &str = "volumes/blog_db-1 html photos gallery vpn code code/uploads secret";

/// Each program has its name in the variable PROGRAM, and ends as `sleep`.
const STACKS: &str = r#"
task='image: busybox, stop_signal: SIGKILL, networks: [host], healthcheck: { test: [CMD, "true"], interval: 1s }'
docker stack deploy --resolve-image never --compose-file - blog <<END
version: "3.8"
services:
  web: { $task, command: sleep 100000, environment: [PROGRAM=blog_web],
    volumes: ["/mnt/cluster/html:/data", "/mnt/cluster/photos:/photos:ro", /cache],
    deploy: { restart_policy: { condition: on-failure, delay: 1s } } }
  cron: { $task, command: sleep 100000, environment: [PROGRAM=blog_cron], volumes: ["/mnt/cluster/html:/data"],
    deploy: { restart_policy: { condition: none } } }
  db: { $task, command: [sh, -c, "exec 3>>/data/log; exec sleep 100000"], environment: [PROGRAM=blog_db],
    volumes: ["db:/data"], deploy: { restart_policy: { delay: 1s } } }
volumes:
  db: { driver: bramble, name: "blog_db-{{.Task.Slot}}" }
networks:
  host: { external: true }
END
docker stack deploy --resolve-image never --compose-file - gallery <<END
version: "3.8"
services:
  web: { $task, command: sleep 100000, environment: [PROGRAM=gallery_web],
    volumes: ["/mnt/cluster/gallery:/data", "/mnt/cluster/photos:/photos"] }
networks:
  host: { external: true }
END"#;

/// A project of Compose, a container with the whole tree, and services of systemd.
const OTHERS: &str = r#"
run() {
    name=$1; shift
    docker run -d --name $name -e PROGRAM=$name --stop-signal KILL --health-cmd true --health-interval 1s "$@" busybox sleep 100000
}
wiki='--label com.docker.compose.project=wiki --label com.docker.compose.oneoff=False'
run wiki-vpn $wiki --network none -v /mnt/cluster/vpn:/data
run wiki-proxy $wiki --network container:wiki-vpn
run wiki-app $wiki --network none -v /mnt/cluster/code:/data:ro -v /mnt/cluster/code/uploads:/data/uploads
run browser --network none --restart always -v /mnt/cluster:/data
run shell --network none -v /mnt/cluster:/data -w /data/html
service() {
    name=$1; shift
    printf '%s\n' '[Service]' "Environment=PROGRAM=$name.service" 'ExecStart=/bin/sleep 100000' "$@" >/etc/systemd/system/$name.service
    systemctl start $name
}
service indexer WorkingDirectory=/mnt/cluster/html
service bound BindReadOnlyPaths=/mnt/cluster/html:/media
service guarded InaccessiblePaths=/mnt/cluster/secret CapabilityBoundingSet=
printf '%s\n' '[Service]' Type=oneshot InaccessiblePaths=/mnt/cluster/secret CapabilityBoundingSet= \
    'ExecStart=/bin/cat /mnt/cluster/.snapshots/_outside/good/secret/page' >/etc/systemd/system/reader.service"#;

const JOB: &str = "systemd-run --unit export -E PROGRAM=export.service sh -c 'exec 3>>/mnt/cluster/html/log; exec sleep 100000'";

/// The process of each program, with its machine.
fn processes(nodes: &[BootedMachine<'_>]) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for (index, node) in nodes.iter().enumerate() {
        let listed = node.run(
            r"for id in $(pgrep -x sleep); do tr '\0' '\n' </proc/$id/environ | sed -n s/^PROGRAM=/$id:/p; done 2>/dev/null",
        );
        for line in listed.lines() {
            let (id, name) = line.split_once(':').unwrap();
            *found.entry(name.to_owned()).or_default() += format!(" {index}:{id}").as_str();
        }
    }
    found
}

fn await_programs(nodes: &[BootedMachine<'_>], count: usize) -> BTreeMap<String, String> {
    wait_for_ok("all programs", PATIENCE, || {
        std::thread::sleep(PAUSE);
        let found = processes(nodes);
        if found.len() == count {
            Ok(found)
        } else {
            Err(found)
        }
    })
}

fn write_pages(node: &BootedMachine<'_>, text: &str) {
    node.run(&format!(
        "cd /mnt/cluster; for dir in {DIRECTORIES}; do echo {text} >$dir/page; done; sync ."
    ));
}

/// The directories whose page is the old one, as a plan names them.
fn good_parts(node: &BootedMachine<'_>) -> BTreeSet<String> {
    let listed = node.run(&format!(
        "cd /mnt/cluster; for dir in {DIRECTORIES}; do [ $(cat $dir/page) = bad ] || echo $dir; done"
    ));
    let name_of = |dir: &str| match dir.strip_prefix("volumes/") {
        Some(volume) => volume.to_owned(),
        None => format!("/mnt/cluster/{dir}"),
    };
    listed.lines().map(name_of).collect()
}

fn words(text: &str) -> BTreeSet<String> {
    let words = text
        .split_whitespace()
        .map(|word| word.trim_end_matches([',', '.']));
    words.filter(|word| *word != "and").map(String::from).collect()
}

/// Breaks all pages, runs the command, and compares its effects with its plan. Returns the programs that have ended.
fn restore(nodes: &[BootedMachine<'_>], command: &str) -> String {
    write_pages(&nodes[0], "bad");
    let before = processes(nodes);
    let said = nodes[0].run(&format!("bramble {command} --yes 2>&1"));
    eprintln!("# bramble {command}\n{said}\n");

    let (_, rest) = said.split_once("This replaces ").unwrap();
    let (parts, _) = rest.split_once(" with the ").unwrap();
    assert_eq!(good_parts(&nodes[2]), words(parts), "{said}");

    let named = |start: &str| {
        let lines = said.lines().filter(|line| line.starts_with(start));
        let mut names: BTreeSet<_> = lines.flat_map(words).collect();
        names.retain(|name| before.contains_key(name));
        names
    };
    let restarted = &named("It restarts") | &named("It also restarts");
    let killed = named("It kills");
    let after = await_programs(nodes, before.len() - killed.len());
    let mut ended = BTreeSet::from_iter(before.keys().cloned());
    ended.retain(|name| after.get(name) != before.get(name));
    assert_eq!(ended, &restarted | &killed, "{said}");
    assert!(killed.iter().all(|name| !after.contains_key(name)), "{said}");
    Vec::from_iter(ended).join(" ")
}

fn assert_refused(nodes: &[BootedMachine<'_>], command: &str, reason: &str) {
    write_pages(&nodes[0], "bad");
    let before = processes(nodes);
    let said = nodes[0].run(&format!("! bramble {command} --yes 2>&1"));
    assert!(said.contains(reason), "{said}");
    assert_eq!(good_parts(&nodes[2]), BTreeSet::new());
    assert_eq!(processes(nodes), before);
}

#[test]
fn each_restore_does_what_its_plan_says() {
    let home = Home::with_image(images::BUSYBOX, Duration::from_secs(1200));
    let pis = home.three_pis();
    let nodes = home.form_cluster(&pis, "bramble");
    nodes[0].run("cd /mnt/cluster; mkdir -p html photos gallery vpn code/uploads secret; sync .");
    nodes[0].run(STACKS);
    nodes[1].run(OTHERS);
    await_programs(&nodes, 12);

    write_pages(&nodes[0], "good");
    nodes[0].run(
        "set -e; cd /mnt/cluster; echo film >html/film; ln html/film photos/film
         bramble backup to /var/backups/bramble >/dev/null; bramble backup now
         bramble volume snapshot --stack blog good
         bramble volume snapshot --stack wiki good | grep -F /@wiki.good",
    );

    for command in [
        "volume restore --stack STACK good",
        "backup restore --stack STACK",
    ] {
        nodes[2].run(&format!("systemctl reset-failed; {JOB}"));
        await_programs(&nodes, 13);
        assert_eq!(
            restore(&nodes, &command.replace("STACK", "blog")),
            "blog_cron blog_db blog_web bound.service export.service indexer.service shell"
        );

        assert_eq!(
            restore(&nodes, &command.replace("STACK", "wiki")),
            "wiki-app wiki-proxy wiki-vpn"
        );
        nodes[1].run("docker exec wiki-app sh -c 'grep good /data/uploads/page && touch /data/uploads/new'");
    }
    nodes[2].run("cd /mnt/cluster/photos; ln film again");

    let reason = "guarded.service on pi-2 has a mount on /mnt/cluster/secret";
    assert_refused(&nodes, "volume restore /mnt/cluster/secret good", reason);
    assert_refused(&nodes, "backup restore / --replace", reason);

    nodes[2].run(
        "set -e; mount --mkdir --bind /mnt/cluster/gallery /srv/www
         systemd-run --unit viewer --service-type exec -p ReadOnlyPaths=/srv/www sleep 100000",
    );
    assert_refused(
        &nodes,
        "volume restore /mnt/cluster/gallery good",
        "viewer.service on pi-3",
    );
    nodes[2].run("systemctl stop viewer");

    // The machine's own lookup puts the name into the kernel's cache.
    nodes[1].run(
        "set -e; page=.snapshots/_outside/good/secret/page
         grep good /mnt/cluster/$page; ls -l /mnt/cluster
         docker exec browser cat /data/$page 2>&1 | grep 'Permission denied'
         ! systemctl start reader; journalctl --sync; journalctl -u reader | grep 'page: Permission denied'
         docker run --rm --network none -v /mnt/cluster/.snapshots/_outside/good:/old busybox grep good /old/secret/page",
    );

    nodes[0].run("docker stack rm gallery");
    await_programs(&nodes, 11);
    assert_eq!(restore(&nodes, "volume restore --stack gallery good"), "blog_web");
}

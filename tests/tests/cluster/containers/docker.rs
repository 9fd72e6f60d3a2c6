//! Docker volumes, with a real Docker on each host and containers that use the filesystem.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use bramble_tests::docker::{DockerHost, IMAGE, docker_cluster, make_swarm};
use bramble_tests::run::describe;
use bramble_tests::{
    Cluster, Options, full, outcome, read_or_empty, sh, wait_for, wait_for_ok, wait_for_progress,
};
use serde_json::Value;

fn inspect(host: &DockerHost, volume: &str) -> Value {
    let text = host.docker(&["volume", "inspect", volume]);
    serde_json::from_str::<Value>(&text).unwrap()[0].clone()
}

#[test]
fn containers_use_volumes_with_options() {
    let cluster = docker_cluster("docker_volumes", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    host.wait_for_plugin();

    let create = ["volume", "create", "-d", "bramble"];
    let options = [
        "-o",
        "size=16M",
        "-o",
        "uid=33",
        "-o",
        "gid=44",
        "-o",
        "mode=0750",
        "db",
    ];
    host.docker(&[&create[..], &options].concat());
    let shown = inspect(&host, "db");
    assert_eq!(shown["Scope"], "global", "{shown}");
    assert_eq!(shown["Mountpoint"], node.path("volumes/db").to_str().unwrap());
    assert_eq!(shown["Status"]["size_bytes"], 16 << 20, "{shown}");
    assert_eq!(shown["Status"]["replicas"], 1, "{shown}");
    wait_for("the volume to be healthy", Duration::from_secs(30), || {
        (inspect(&host, "db")["Status"]["health"] == "ok").then_some(())
    });
    let made = fs::metadata(node.path("volumes/db")).unwrap();
    assert_eq!((made.uid(), made.gid(), made.mode() & 0o7777), (33, 44, 0o750));

    for bad in [
        "sise=1G",
        "size=0",
        "size=900T",
        "mode=rwx",
        "path=../x",
        "replicas=many",
        "keep=maybe",
    ] {
        let why = host.refused(&[&create[..], &["-o", bad, "bad"]].concat());
        let option = bad.split('=').next().unwrap();
        assert!(why.contains(option) || why.contains("size"), "{bad}: {why}");
    }
    let why = host.refused(&[&create[..], &["-o", "sise=1G", "bad"]].concat());
    for option in ["size", "uid", "gid", "mode", "path", "replicas", "keep"] {
        assert!(
            why.contains(&format!("{option} (")),
            "{option} is not listed: {why}"
        );
    }
    host.refused(&[&create[..], &["a/b"]].concat());
    let listed = host.docker(&["volume", "ls", "--format", "{{.Driver}} {{.Name}}"]);
    assert_eq!(listed, "bramble db");
    assert!(!node.path("volumes/bad").exists());

    // One container writes, another reads, and the node's mount shows the file.
    host.sh("db", "echo from a container >/data/file; sync /data/file");
    assert_eq!(host.sh("db", "cat /data/file"), "from a container");
    assert_eq!(
        fs::read_to_string(node.path("volumes/db/file")).unwrap(),
        "from a container\n"
    );
    let size_kib = host.sh("db", "df -k /data | tail -n 1 | awk '{print $2}'");
    assert_eq!(size_kib, "16384", "df shows the volume's size");
    let full = host.sh(
        "db",
        "dd if=/dev/zero of=/data/big bs=1M count=32 conv=fsync 2>&1 || sync /data/big",
    );
    assert!(full.to_lowercase().contains("quota exceeded"), "{full}");
    let status = node.status_text();
    assert!(status.contains("volume db is full"), "{status}");
    host.sh("db", "rm /data/big; dd if=/dev/zero of=/data/next bs=1M count=4");

    // `docker cp` works with a container that was only created, and with a running one.
    let local = cluster.local_dir("copies");
    fs::write(local.join("in"), "copied in").unwrap();
    host.docker(&[
        "create", "--name", "box", "-v", "db:/data", IMAGE, "sleep", "1000",
    ]);
    for _ in 0..2 {
        host.docker(&["cp", local.join("in").to_str().unwrap(), "box:/data/in"]);
        host.docker(&["cp", "box:/data/file", local.join("out").to_str().unwrap()]);
        assert_eq!(fs::read(local.join("out")).unwrap(), b"from a container\n");
        assert_eq!(fs::read(node.path("volumes/db/in")).unwrap(), b"copied in");
        host.docker(&["start", "box"]);
    }

    // While a container uses the volume, neither Docker nor Bramble removes it.
    host.refused(&["volume", "rm", "db"]);
    let refused = node.cli(&["volume", "rm", "db"]);
    let why = describe(&refused);
    assert!(
        !refused.status.success() && why.contains("in use on node node1 by box"),
        "{why}"
    );
    host.docker(&["rm", "-f", "box"]);
    wait_for("all uses to be counted back", Duration::from_secs(30), || {
        let users = inspect(&host, "db")["Status"]["in_use_on"].clone();
        (users == Value::Array(vec![])).then_some(())
    });
    host.docker(&["volume", "rm", "db"]);
    assert!(!node.path("volumes/db").exists());
    assert!(
        host.refused(&["volume", "inspect", "db"])
            .to_lowercase()
            .contains("no such volume")
    );

    // A volume with its own path, which `keep` preserves.
    let options = ["-o", "path=apps/web", "-o", "keep=true", "web"];
    host.docker(&[&create[..], &options].concat());
    host.sh("web", "echo kept >/data/page");
    host.docker(&["volume", "rm", "web"]);
    assert_eq!(fs::read(node.path("apps/web/page")).unwrap(), b"kept\n");
    // A directory that is older than its volume stays without `keep`.
    let path = format!("path={}", node.path("apps/web").display());
    host.docker(&[&create[..], &["-o", &path, "web"]].concat());
    assert_eq!(host.sh("web", "cat /data/page"), "kept");
    let moved = fs::rename(node.path("apps"), node.path("moved"));
    assert_eq!(moved.unwrap_err().kind(), std::io::ErrorKind::ResourceBusy);
    host.docker(&["volume", "rm", "web"]);
    assert!(node.path("apps/web/page").exists());
}

#[test]
fn no_container_starts_while_the_tree_is_not_mounted() {
    let cluster = docker_cluster("docker_unmounted", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    host.docker(&["volume", "create", "-d", "bramble", "db"]);
    host.sh("db", "echo data >/data/file; sync /data/file");

    for how in ["stopped", "killed"] {
        match how {
            "stopped" => node.stop(),
            _ => node.kill9(),
        }
        let script = "test -e /data/file && cat /data/file; echo written here >/data/new";
        let args = [
            "run",
            "--rm",
            "--network",
            "none",
            "-v",
            "db:/data",
            IMAGE,
            "sh",
            "-euc",
            script,
        ];
        let mut waiting = host
            .command(&args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // Long enough for a container to start, if nothing prevented it.
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(4) && waiting.try_wait().unwrap().is_none() {
            std::thread::sleep(Duration::from_millis(100));
        }
        if let Some(status) = waiting.try_wait().unwrap() {
            assert!(!status.success(), "{how}: a container ran without the tree");
        }
        if !node.is_mounted() {
            let local: Vec<_> = fs::read_dir(&node.mount).unwrap().collect();
            assert!(
                local.is_empty(),
                "{how}: the local disk was written to: {local:?}"
            );
        }
        cluster.start(0);
        cluster.wait_healthy();
        let output = waiting.wait_with_output().unwrap();
        // Either Docker waited, and the container found its data, or Docker gave up.
        if output.status.success() {
            assert_eq!(output.stdout, b"data\n", "{how}: {}", describe(&output));
        }
        assert_eq!(host.sh("db", "cat /data/file"), "data", "{how}");
        assert_eq!(
            host.docker(&["volume", "ls", "-q"]),
            "db",
            "{how}: Docker has not forgotten it"
        );
    }
}

#[test]
fn containers_that_lose_the_filesystem_get_it_back() {
    let cluster = docker_cluster("docker_cut_off", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    host.wait_for_plugin();
    host.docker(&["volume", "create", "-d", "bramble", "site"]);
    host.sh("site", "echo page >/data/page; sync /data/page");
    let bind = format!("{}:/data", node.path("volumes/site").display());
    make_swarm(&cluster, std::slice::from_ref(&host));
    host.shell(&cluster.local_dir("service"), &format!(
        "docker service create --detach --no-resolve-image --name web --restart-delay 1s --stop-signal KILL \
         --mount source=site,target=/data,volume-driver=bramble,volume-opt=size=64M {IMAGE} sleep 1000"));
    let tasks = || host.docker(&["ps", "-q", "--filter", "label=com.docker.swarm.task.id"]);
    let task = wait_for("Swarm to start a task", Duration::from_secs(90), || {
        tasks().lines().next().map(str::to_owned)
    });
    let run = ["run", "-d", "--network", "none", "--stop-signal", "KILL"];
    for (name, volume) in [("volume", "site:/data"), ("bind", &bind), ("other", "/tmp:/data")] {
        let container = ["--name", name, "-v", volume, IMAGE, "sleep", "1000"];
        host.docker(&[&run[..], &container].concat());
    }
    let starts = || {
        ["volume", "bind", "other"].map(|name| host.docker(&["inspect", "-f", "{{.State.StartedAt}}", name]))
    };
    let first_starts = starts();
    for how in ["killed", "stopped"] {
        match how {
            "killed" => node.kill9(),
            _ => node.stop(),
        }
        cluster.start(0);
        for name in ["volume", "bind", &task] {
            let read = || outcome(&host.try_docker(&["exec", name, "cat", "/data/page"]));
            assert_eq!(
                wait_for_ok("the container to read its file", Duration::from_secs(120), read),
                "page\n"
            );
        }
        assert_eq!(tasks(), task, "{how}: Swarm has started another task");
    }
    wait_for(
        "the log to name the size that Docker ignores",
        Duration::from_secs(60),
        || {
            node.log_contains("size=64M, but volume site has no limit")
                .then_some(())
        },
    );
    assert_eq!(
        starts(),
        first_starts,
        "a container without open files was restarted"
    );
    wait_for("status to end its warning", Duration::from_secs(60), || {
        (!node.status_text().contains("until they are restarted")).then_some(())
    });
}

#[test]
fn containers_and_volumes_recover_from_a_crash_of_docker() {
    let cluster = docker_cluster("docker_crash", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    for (name, policy) in [
        ("wanted", "always"),
        ("stopped", "unless-stopped"),
        ("removed", "no"),
        ("idle", "no"),
    ] {
        host.shell(
            &cluster.local_dir(name),
            &format!(
                "docker run -d --network none --stop-signal KILL --name {name} --restart {policy} \
             --volume-driver bramble -v {name}:/data {IMAGE} sleep 1000"
            ),
        );
    }
    host.docker(&["stop", "stopped"]);
    host.kill9();
    if full() {
        // Docker starts first. It waits 15 s for the missing plugin, several times.
        node.kill9();
    } else {
        // The plugin refuses a covered directory, so Docker gives up at once.
        cluster.janitor().add_mount(&node.path("volumes/wanted"));
        sh(&node.mount, "mount -t tmpfs tmpfs volumes/wanted");
    }
    host.clear_run();
    let host = DockerHost::boot(&cluster, 0);
    let state = |name: &str| host.docker(&["inspect", "-f", "{{.State.Status}} {{.State.Error}}", name]);
    let given_up = state("wanted");
    assert!(given_up.starts_with("exited "), "{given_up}");
    if full() {
        cluster.start(0);
    } else {
        sh(&node.mount, "umount volumes/wanted");
    }

    wait_for("the container to start", Duration::from_secs(90), || {
        (state("wanted") == "running").then_some(())
    });
    // Docker has unmounted none of these volumes.
    host.docker(&["rm", "removed"]);
    host.docker(&["volume", "rm", "removed"]);
    let is_held = |volume: &str| inspect(&host, volume)["Status"]["in_use_on"] != Value::Array(vec![]);
    wait_for("the use to end", Duration::from_secs(60), || {
        (!is_held("idle")).then_some(())
    });
    assert!(is_held("wanted"));
    assert_eq!([state("stopped"), state("idle")], ["exited", "exited"]);
}

#[test]
fn a_local_volume_with_the_name_of_a_cluster_volume_is_reported() {
    let cluster = docker_cluster("docker_local", 1);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    host.wait_for_plugin();
    host.docker(&["volume", "create", "twin"]);
    host.docker(&["volume", "create", "unrelated"]);
    assert!(!node.status_text().contains("own disk"));
    let _ = node.cli_ok(&["volume", "create", "twin"]);
    let warning = wait_for("status to warn", Duration::from_secs(90), || {
        let text = node.status_text();
        text.contains("cluster volumes: twin. ").then_some(text)
    });
    assert!(!warning.contains("unrelated"), "{warning}");
}

#[test]
fn containers_run_on_when_the_daemon_ends() {
    let options = Options {
        nodes: 1,
        namespaces: true,
        docker: true,
        parents: true,
        ..Options::default()
    };
    let cluster = Cluster::own("docker_continues", options);
    let node = cluster.node(0);
    let host = DockerHost::start(&cluster, 0);
    host.wait_for_plugin();
    host.docker(&["volume", "create", "-d", "bramble", "site"]);
    // Appends a number every 100 ms through a descriptor that it never closes. The first error ends it.
    let script = "exec >>/data/log; i=0; while :; do i=$((i + 1)); echo $i || exit 1; sleep 0.1; done";
    let container = ["--name", "writer", "-v", "site:/data", IMAGE, "sh", "-c", script];
    host.docker(&[&["run", "-d", "--network", "none"], &container[..]].concat());
    let state = || {
        host.docker(&[
            "inspect",
            "-f",
            "{{.State.StartedAt}} {{.State.Running}}",
            "writer",
        ])
    };
    let before = state();
    assert!(before.ends_with(" true"), "{before}");

    let written = || read_or_empty(&node.path("volumes/site/log"));
    let wait_for_more = || {
        let lines = written().lines().count();
        wait_for_progress("the container to write", Duration::from_secs(60), || {
            assert_eq!(state(), before, "the container has ended");
            (written().lines().count() > lines + 5).then_some(())
        });
    };
    // The daemon dies with a request of Docker, which then repeats it without its body.
    host.docker(&["volume", "create", "-d", "bramble", "asked"]);
    node.signal("STOP");
    let asking = host
        .command(&["volume", "inspect", "asked"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for("Docker to send its request", Duration::from_secs(30), || {
        let sockets = sh(
            Path::new("/"),
            &format!("ss -N {} -Hxl", node.netns.as_ref().unwrap()),
        );
        let plugin = sockets.lines().find(|line| line.contains("bramble.sock"))?;
        (plugin.split_whitespace().nth(2) != Some("0")).then_some(())
    });
    node.crash();
    let answer = describe(&asking.wait_with_output().unwrap());
    assert!(!answer.to_lowercase().contains("no such volume"), "{answer}");
    assert!(node.log_contains("without its body"), "{answer}");
    for round in 0..4 {
        wait_for_more();
        let pid = node.pid();
        let next = if round % 2 == 0 {
            node.crash()
        } else {
            node.restart()
        };
        assert_ne!(next, pid, "the same daemon runs on");
    }
    wait_for_more();
    assert_eq!(state(), before, "the container was restarted");
    let numbers: Vec<u64> = written().lines().map(|line| line.parse().unwrap()).collect();
    assert!(
        numbers.iter().copied().eq(1..=numbers.len() as u64),
        "{numbers:?}"
    );
    // New containers and Docker's commands work as before.
    assert_eq!(host.sh("site", "head -n 1 /data/log"), "1");
}

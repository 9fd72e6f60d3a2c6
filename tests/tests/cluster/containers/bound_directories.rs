//! Stacks bind plain directories as `local` volumes with `o: bind`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bramble_tests::docker::{DockerHost, IMAGE, docker_cluster, make_swarm};
use bramble_tests::run::describe;
use bramble_tests::{Cluster, Options, OwnCluster, outcome, sh, wait_for, wait_for_ok, wait_for_value};
use serde_json::Value;

use bramble_tests::commands::admin;
use bramble_tests::commands::expect;
use bramble_tests::findings::finding_in;
use bramble_tests::findings::follow;
use bramble_tests::findings::wait_end;
use bramble_tests::findings::wait_finding;

const PATIENCE: Duration = Duration::from_secs(90);
const RUN: &str = "docker run -d --network none --stop-signal KILL";

fn swarm_of_one(test: &str) -> (OwnCluster, DockerHost) {
    let cluster = docker_cluster(test, 1);
    let host = DockerHost::start(&cluster, 0);
    make_swarm(&cluster, std::slice::from_ref(&host));
    (cluster, host)
}

fn shell(host: &DockerHost, script: &str) -> String {
    host.shell("/".as_ref(), script)
}

/// Starts the service `web`, whose volume `html` binds `directory`.
fn deploy(host: &DockerHost, directory: &Path) {
    shell(
        host,
        &format!(
            "docker service create --detach --no-resolve-image --name web --restart-delay 1s --stop-signal KILL --mount \
             source=html,target=/data,volume-driver=local,volume-opt=type=none,volume-opt=o=bind,volume-opt=device={} \
             {IMAGE} sleep 1000",
            directory.display()
        ),
    );
    wait_for("the task", PATIENCE, || {
        (!host.docker(&["ps", "-q"]).is_empty()).then_some(())
    });
}

fn remove_service(host: &DockerHost) {
    host.docker(&["service", "rm", "web"]);
    wait_for_value("the task to go", PATIENCE, "", || host.docker(&["ps", "-aq"]));
}

#[test]
fn containers_that_share_a_local_volume_return_after_a_stop() {
    let (cluster, host) = swarm_of_one("local_stop");
    let node = cluster.node(0);
    sh(
        &node.mount,
        "mkdir html db; echo page | tee html/page db/page; ln -s $PWD/db ../link",
    );
    deploy(&host, &node.path("html"));
    shell(
        &host,
        &format!(
            "docker volume create -o type=none -o o=bind -o device={} db
             for volume in html db db; do {RUN} -v $volume:/data {IMAGE} sleep 1000; done",
            node.mount.with_file_name("link").display()
        ),
    );
    let read = || {
        outcome(&host.try_shell(
            "/".as_ref(),
            "for id in $(docker ps -q); do docker exec $id cat /data/page; done",
        ))
    };
    node.stop();
    assert!(read().is_err());
    cluster.start(0);
    wait_for_value(
        "all containers to read their file",
        PATIENCE,
        Ok("page\n".repeat(4)),
        read,
    );
    wait_end(node, "containers_cut_off");

    // The new volumes must not get the names of the local ones.
    expect(node, "volume adopt", true, "/db is the volume db-2 now");
    assert_eq!(read(), Ok("page\n".repeat(4)));
    expect(node, "volume rm html-2 --purge", false, "web.1.");
    shell(&host, "docker kill $(docker ps -q --filter volume=db)");
    expect(node, "volume rm db-2 --purge", false, "(stopped)");
}

#[test]
fn an_import_names_the_volumes_that_bind_its_source() {
    let (cluster, host) = swarm_of_one("local_import");
    let (node, old) = (cluster.node(0), cluster.local_dir("old"));
    fs::write(old.join("page"), "page").unwrap();
    deploy(&host, &old);
    let import = format!("import {} --to html", old.display());
    let said = expect(
        node,
        &format!("{import} --prepare"),
        true,
        "docker volume rm html    # on node1",
    );
    assert!(said.contains("use the source now: web.1."));
    remove_service(&host);
    expect(
        node,
        &format!("{import} --stopped"),
        true,
        "docker volume rm html",
    );

    // The administrator has overlooked that.
    let upload = |name: &str| {
        deploy(&host, &node.path("html"));
        shell(&host, &format!("docker exec $(docker ps -q) touch /data/{name}"));
    };
    upload("astray");
    assert!(old.join("astray").exists());
    let finding = wait_finding(node, "volume_shadowed");
    remove_service(&host);
    shell(&host, finding["command"].as_str().unwrap());
    upload("new");
    wait_end(node, "volume_shadowed");
    assert!(node.path("html/new").exists() && old.join("page").exists());
}

#[test]
fn the_advice_after_a_drain_brings_swarm_back() {
    let (cluster, host) = swarm_of_one("local_drain");
    let node = cluster.node(0);
    let availability = || host.docker(&["node", "ls", "--format", "{{.Availability}}"]);
    let drain = || {
        let mut command = node.command(&["drain", "--swarm", "--store", node.store.to_str().unwrap()]);
        let socket = node.mount.with_file_name("run/docker.sock");
        let said = describe(
            &command
                .env("DOCKER_HOST", format!("unix://{}", socket.display()))
                .output()
                .unwrap(),
        );
        assert_eq!(availability(), "Drain", "{said}");
        said
    };
    let said = drain();
    follow(node, "node_drained");
    assert_eq!(availability(), "Active");
    assert!(said.contains("last active machine"), "{said}");

    shell(&host, "docker node update --availability drain node1");
    drain();
    expect(node, "drain --undo", true, "availability stays drain");
    let finding = wait_finding(node, "node_drained");
    assert_eq!(finding["urgency"], "ACT");
    shell(&host, finding["command"].as_str().unwrap());
    wait_end(node, "node_drained");
}

#[test]
fn a_dead_docker_counts_once_it_was_used() {
    let cluster = docker_cluster("local_docker", 1);
    let node = cluster.node(0);
    assert!(finding_in(&node.status().0, "docker_down").is_err());
    let host = DockerHost::start(&cluster, 0);
    shell(
        &host,
        &format!("{RUN} -v {}:/data {IMAGE} sleep 1000", node.mount.display()),
    );
    wait_for_ok("the daemon to see the container", PATIENCE, || {
        admin(node, "status", false);
        fs::metadata(node.store.join("docker-used"))
    });
    host.kill9();
    node.kill9();
    host.clear_run();
    cluster.start(0);
    node.wait_healthy();
    assert_eq!(wait_finding(node, "docker_down")["urgency"], "ACT");
    let _host = DockerHost::boot(&cluster, 0);
    wait_end(node, "docker_down");
}

#[test]
fn plain_directories_get_names_and_snapshots() {
    let cluster = Cluster::own("plain", Options::one_node());
    let node = cluster.node(0);
    sh(&node.mount, "mkdir -p html/many a b media/in media/out limited/x; head -c 1M /dev/zero >html/a.jpg; ln html/a.jpg html/b.jpg
         (cd html/many; touch $(seq 2000)); touch a/f media/in/f; ln a/f b; ln media/in/f media/out; sync .");
    expect(node, "df", true, "at least 1.0 MiB");
    let directories = || {
        serde_json::from_str::<Value>(&node.cli_ok(&["df", "--all", "--json"])).unwrap()["directories"]
            .clone()
    };
    assert_eq!(
        directories()[0],
        serde_json::json!({ "path": "html", "bytes": 1 << 20, "inodes": 2002, "is_complete": true })
    );

    admin(node, "volume quota limited --size 5M", true);
    expect(node, "volume adopt html missing", false, "Nothing was changed");
    expect(node, "volume adopt /etc", false, "Nothing was changed");
    expect(
        node,
        "volume adopt html --dry-run",
        true,
        "renames and hard links",
    );
    expect(node, "volume adopt a b", false, "shares hard links");
    assert_eq!(directories().as_array().unwrap().len(), 5);
    expect(
        node,
        "volume adopt html media/in media/out limited/x",
        true,
        "/media/in goes with /media",
    );
    assert_eq!(directories().as_array().unwrap().len(), 2);
    expect(node, "volume adopt html/many", true, "already in the volume html");
    sh(
        &node.mount,
        "ln a/f b/g; ln media/in/f media/out/g; test $(df -k --output=size limited | tail -n 1) = 5120",
    );

    // A volume that comes after the first round of a schedule waits for the next hour.
    admin(node, "volume set --all --snapshots hourly:24,daily:7", true);
    wait_for("a snapshot", PATIENCE, || {
        fs::read_dir(node.path(".snapshots/html")).ok()?.next()
    })
    .unwrap();
    let upload = node.path("html/a.jpg");
    fs::remove_file(&upload).unwrap();
    admin(node, &format!("undelete {}", upload.display()), true);
    assert_eq!(fs::read(upload).unwrap().len(), 1 << 20);
}

#[test]
fn docker_has_an_adopted_volume_only_on_request() {
    let (cluster, host) = swarm_of_one("local_hidden");
    let node = cluster.node(0);
    sh(
        &node.mount,
        "mkdir html old used; echo page | tee html/page old/page used/page",
    );
    // Version 0.3 has adopted directories in this way.
    for name in ["old", "used"] {
        admin(node, &format!("volume create {name} --path {name}"), true);
    }
    shell(&host, &format!("docker create -v used:/data {IMAGE} true"));
    admin(node, "volume adopt html old used", true);
    let listed = || host.docker(&["volume", "ls", "-q", "--filter", "driver=bramble"]);
    assert_eq!(listed(), "used");
    host.refused(&["volume", "rm", "html"]);
    let run = "docker run --rm --network none";
    shell(
        &host,
        &format!("{run} -v html:/data {IMAGE} sh -c 'echo scratch >/data/page'; docker volume rm html"),
    );

    let read = format!("{run} --mount source=html,target=/data,volume-driver=bramble {IMAGE} cat /data/page");
    assert_eq!(shell(&host, &read).trim(), "page");
    assert_eq!(listed(), "html\nused");
    host.docker(&["volume", "rm", "html"]);
    assert_eq!(listed(), "used");
    admin(node, "volume snapshot html still-there", true);
}

#[test]
fn a_directory_is_plain_again_after_its_volume() {
    let cluster = Cluster::own("way_back", Options::default());
    let (node, other) = (cluster.node(0), cluster.node(1));
    sh(
        &node.mount,
        "mkdir -p blog/html blog/tmp blog/cache; cd blog; touch tmp/upload; cd html; touch $(seq 2000)",
    );
    admin(node, "volume adopt blog/html blog/tmp blog/cache", true);
    admin(node, "volume snapshot blog-tmp first", true);
    admin(node, "volume set blog-cache --size 5M", true);
    let link = |to: &str| {
        fs::hard_link(other.path("blog/html/1"), other.path(to)).map_err(|error| error.raw_os_error())
    };
    admin(node, "volume rm blog-html", true);
    assert_eq!(link("blog/link"), Ok(()));

    expect(
        node,
        "volume rm blog-tmp",
        true,
        "volume rm --with-snapshots blog-tmp",
    );
    expect(
        node,
        "volume rm blog-cache",
        true,
        "volume quota blog/cache --size none",
    );
    assert_eq!(link("blog/tmp/link"), Err(Some(libc::EXDEV)));
    sh(
        &other.mount,
        "rm blog/tmp/upload; test -e .snapshots/blog-tmp/first/upload",
    );
    admin(node, "volume rm --with-snapshots blog-tmp", true);
    admin(node, "volume quota blog/cache --size none", true);
    assert_eq!([link("blog/tmp/link"), link("blog/cache/link")], [Ok(()); 2]);
    fs::rename(other.path("blog/html"), other.path("blog/tmp/html")).unwrap();
    expect(node, "volume adopt blog", true, "/blog is the volume blog now");
}

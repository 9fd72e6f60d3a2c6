//! No command deletes or replaces more than it was asked to.

use std::fs;

use bramble_tests::docker::{DockerHost, IMAGE, docker_cluster};
use bramble_tests::run::{bramble, describe, try_sh};
use bramble_tests::{Cluster, Options, sh};

use crate::data::backups::switch_on;
use bramble_tests::commands::admin;
use bramble_tests::commands::expect;

#[test]
fn an_empty_or_incomplete_argument_changes_nothing() {
    let cluster = Cluster::own("empty_arguments", Options::one_node());
    let (node, dir) = (cluster.node(0), cluster.local_dir("work"));
    admin(node, "volume create web", true);
    sh(
        &node.path("volumes/web"),
        "head -c 1M /dev/urandom >file; sync file",
    );
    sh(&dir, "mkdir source; echo 1 >source/file");
    switch_on(&cluster, node);
    for command in ["volume snapshot web s", "backup now", "alert to run:/bin/true"] {
        admin(node, command, true);
    }
    let prelude = format!(
        "b() {{ {} \"$@\" --store {}; }}",
        bramble().display(),
        node.store.display()
    );
    let state = || {
        let lists = "b volume ls --json | grep -v health; b backup ls; b alert ls; b token ls | cut -c -12";
        sh(
            &node.mount,
            &format!("{prelude}; {lists}; find * {} -ls", dir.display()),
        )
    };
    let before = state();
    let commands = "backup to ''|backup to --keep ''|backup to --keep daily:|backup to --key-file ''
        backup to --key-file /dev/null|backup to --env-file ''|backup to --ignore ''|backup test ''
        backup restore '' --replace|backup restore web --replace --as ''|backup restore web --replace --id ''
        backup restore web --replace --date ''|backup restore --all --replace --from ''
        node rm '' --force|node address '' 127.0.0.1|token rm ''|alert rm ''|alert heartbeat ''|alert delay node_away ''
        export --to ''|import '' --volume web --stopped|import source --volume '' --stopped
        import source --to '' --stopped|import source --to new --stop ''
        volume create new --path ''|volume create small --size 10|volume quota '' --size 1M
        volume clone web@ one|volume clone '' two|volume clone @s three|volume restore web ''|volume restore '' s
        volume set '' --snapshots daily:1|volume set web --snapshots ''|volume set web --snapshots daily:
        volume set web --size ''|volume set web --size 20
        volume rm ''|volume rm @s|volume rm 'web@ '|volume rm web@s --keep|volume rm web@";
    let is_accepted = |command: &&str| {
        let output = try_sh(&dir, &format!("{prelude}; b {command}"));
        eprintln!("{command}: {}", String::from_utf8_lossy(&output.stderr).trim());
        !matches!(output.status.code(), Some(1 | 2))
    };
    let accepted: Vec<_> = commands
        .split(['|', '\n'])
        .map(str::trim)
        .filter(is_accepted)
        .collect();
    assert_eq!(accepted, [""; 0]);
    assert_eq!(state(), before);

    expect(node, "volume set web --size 20M", true, "web: 1.0 MiB of 20 MiB");
    expect(
        node,
        "volume set web --size 20B",
        true,
        "--size is below the present use",
    );
    expect(node, "volume rm web@s", true, "web@s: removed");
    expect(
        node,
        "volume rm web",
        true,
        "deleted volumes/web (files and directories: 2, size: 1.0 MiB)",
    );
}

#[test]
fn a_bind_mount_on_another_node_is_a_user() {
    let cluster = docker_cluster("bind_mounts", 2);
    let (node, other) = (cluster.node(0), cluster.node(1));
    let host = DockerHost::start(&cluster, 1);
    sh(
        &node.mount,
        "mkdir -p site/html site2; echo 1 >site/html/page; sync site/html/page",
    );
    switch_on(&cluster, node);
    for command in [
        "volume create site --path site",
        "volume snapshot site s",
        "backup now",
    ] {
        admin(node, command, true);
    }
    let start = |name: &str, source: &std::path::Path| {
        let options = format!("--network none --name {name} -v {}:/data", source.display());
        host.shell(
            &other.store,
            &format!("docker run -d {options} {IMAGE} sleep 999"),
        );
    };
    let link = other.mount.with_file_name("link");
    std::os::unix::fs::symlink(other.path("site/html"), &link).unwrap();
    // The daemon cannot follow a link in its own mount, so only the kernel's tables show that user.
    std::os::unix::fs::symlink("site/html", other.path("inner")).unwrap();
    start("above", &other.mount);
    start("beside", &other.path("site2"));
    for (name, source, user) in [
        ("linked", link, "linked:"),
        ("inner", other.path("inner"), "a bind mount at /data"),
        ("web", other.path("site/html"), "web:"),
    ] {
        start(name, &source);
        expect(
            node,
            "volume rm site --purge",
            false,
            &format!("in use on node {} by {user}", other.name),
        );
        for command in ["backup restore site --replace", "volume restore site s"] {
            expect(node, command, false, "because the files are in use");
        }
        assert_eq!(host.docker(&["exec", name, "cat", "/data/page"]), "1");
        host.docker(&["stop", "-t", "0", name]);
        if name != "web" {
            host.docker(&["rm", name]);
        }
    }
    expect(node, "volume rm site --purge", false, "web (stopped)");
    admin(node, "volume restore site s", true);
    host.docker(&["start", "web"]);
    host.wait_for_plugin();
    host.docker(&["volume", "prune", "--force"]);
    expect(node, "volume rm site", true, "kept site");
    assert_eq!(host.docker(&["exec", "web", "cat", "/data/page"]), "1");
}

#[test]
fn an_import_keeps_the_copy_of_an_unreadable_directory() {
    let cluster = Cluster::own("unreadable_source", Options::one_node());
    let (node, dir) = (cluster.node(0), cluster.local_dir("work"));
    sh(
        &dir,
        "mkdir -p source/photos; echo 1 >source/photos/a; echo 1 >source/b",
    );
    let import = format!(
        "{} import source --to copy --store {}",
        bramble().display(),
        node.store.display()
    );
    sh(&dir, &format!("{import} --prepare"));
    for error in ["EIO", "ESTALE"] {
        let fault = format!("strace -f -o trace -P $PWD/source/photos -e inject=getdents64:error={error}");
        let output = try_sh(&dir, &format!("{fault} {import} --stopped"));
        let text = describe(&output);
        sh(&dir, "grep INJECTED trace");
        assert!(node.path("copy/photos/a").exists(), "{error}: {text}");
        assert!(
            !output.status.success() && text.contains("source/photos"),
            "{text}"
        );
    }
    sh(&dir, &format!("rm -r source/photos; {import} --stopped"));
    assert!(!node.path("copy/photos").exists());
}

#[test]
fn recover_finds_running_nodes_without_the_saved_list() {
    let cluster = Cluster::own("unreadable_members", Options::default());
    let node = cluster.node(2);
    node.stop();
    sh(&node.store, "test -s members; truncate -s 20 members");
    expect(node, "recover --yes", false, "these nodes of the cluster run");
}

#[test]
fn a_demo_deletes_only_its_own_files() {
    let dir = tempfile::tempdir().unwrap();
    let script = format!(
        // The default directory of the demo is private to this script.
        "exec 3<{}; cd {}/..; mount -t tmpfs -o mode=755 none /var/tmp; cp -r scripts /var/tmp; cd /var/tmp
         mkdir bramble-demo logs project; touch bramble-demo/demo.pid logs/log1 project/demo.pid project/work
         scripts/demo stop '' || true
         scripts/demo stop project || true
         timeout 10 /dev/fd/3 demo logs 2>&1 || true
         ls bramble-demo/demo.pid logs/log1 project/work
         scripts/demo stop; test ! -e bramble-demo",
        bramble().display(),
        env!("CARGO_MANIFEST_DIR")
    );
    fs::write(dir.path().join("script"), script).unwrap();
    assert!(sh(dir.path(), "umask 022; unshare --mount sh -e script").contains("log1 exists already"));
}

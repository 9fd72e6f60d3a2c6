//! All files come back as they were, in volumes and outside of them.

use std::path::Path;
use std::time::{Duration, Instant};

use bramble_tests::cluster::second;
use bramble_tests::{Cluster, Node, Options, brief_or_full, sh};

use super::{
    FILL, SavedVolume, admin, expect, expect_status, findings, listing, switch_on, time_in, write_tree,
};

fn access(repository: &Path) -> String {
    format!("{0} --key-file {0}/../key", repository.display())
}

#[test]
fn a_cluster_with_only_bind_mounts_comes_back() {
    let files = brief_or_full(200, 200_000);
    let options = || Options {
        limit: Duration::from_secs(brief_or_full(900, 3600)),
        ..Options::one_node()
    };
    let old = Cluster::own("binds", options());
    let node = old.node(0);
    sh(
        &node.mount,
        "mkdir html 'my photos' empty; echo key >acme.json; chmod 600 acme.json; chgrp 33 .",
    );
    sh(&node.path("html"), FILL);
    write_tree(&node.path("my photos"), files, 1);
    let repository = switch_on(&old, node);
    let began = Instant::now();
    admin(node, "backup now", true);
    eprintln!("{files} files saved in {:.1?}", began.elapsed());
    expect_status(node, "outside of volumes   saved");
    assert_eq!(findings(node), [""; 0]);
    let contents = |node: &Node| {
        (
            sh(&node.mount, "stat -c '%n %a %u %g %y' . *; cat acme.json"),
            ["html", "my photos"].map(|name| listing(&node.path(name))),
        )
    };
    let before = contents(node);
    node.kill9();

    let new = second("rebound", options());
    let node = new.node(0);
    // Docker has started first.
    sh(&node.mount, "mkdir -p html/d acme.json");
    let began = Instant::now();
    admin(
        node,
        &format!("backup restore --all --from {}", access(&repository)),
        true,
    );
    eprintln!("{files} files restored in {:.1?}", began.elapsed());
    let after = contents(node);
    assert_eq!((&after.0, &after.1[0]), (&before.0, &before.1[0]));
    assert!(after == before);
}

#[test]
fn files_outside_of_volumes_are_never_mixed_or_overwritten() {
    let web = SavedVolume::new("outside", "--ignore shop/c[a]che");
    let node = web.node();
    admin(node, "volume create db --path shop/db", true);
    let files = |directory: &str| sh(&node.path(directory), "grep -r . * | sort | xargs -d '\n'");
    sh(
        &node.mount,
        r#"mkdir "it's a" 'shop/c[a]che' shop/cache; echo 1 | tee top shop/db/f shop/cache/f 'shop/c[a]che/f'"#,
    );
    expect(node, "backup test /", true, "saved and proven");
    admin(node, "backup restore / --as copy", true);
    assert_eq!(files("volumes/copy"), "shop/cache/f:1 top:1\n");
    admin(node, "volume rm copy", true);

    sh(
        &node.mount,
        "rm top shop/cache/f; echo 2 | tee shop/new shop/db/f 'shop/c[a]che/f'",
    );
    expect(node, "backup restore /", true, "because they have files: shop.");
    assert!(node.path("top").exists() && !node.path("shop/cache/f").exists());
    expect(node, "backup restore / --replace", true, "before-restore-");
    assert_eq!(
        sh(
            &node.path("shop"),
            "cat cache/f 'c[a]che/f' db/f ../.snapshots/_outside/before-*/shop/new; test ! -e new"
        ),
        "1\n2\n2\n2\n"
    );
}

#[test]
fn a_new_cluster_restores_its_volumes_one_by_one() {
    let web = SavedVolume::new("one-by-one", "--keep all");
    for command in ["create db --path shop/db", "create gone"] {
        admin(web.node(), &format!("volume {command}"), true);
    }
    sh(
        &web.node().mount,
        "chown 33:33 shop; chmod 700 shop; echo 1 >shop/db/a",
    );
    web.save("first");
    admin(web.node(), "volume rm gone", true);
    web.save("second");
    web.node().kill9();
    let new = second("refilled", Options::one_node());
    let node = new.node(0);
    admin(
        node,
        &format!(
            "backup to {} --at {}",
            access(&web.repository),
            time_in("12 hours")
        ),
        true,
    );
    admin(node, "backup restore web", true);
    admin(node, "backup now", true);
    expect(
        node,
        "backup restore --all",
        true,
        "gone: NOT restored, because it was removed",
    );
    assert_eq!(
        sh(&node.mount, "cat shop/db/a; stat -c '%u %g %a' shop"),
        "1\n33 33 700\n"
    );
}

#[test]
fn holes_come_back_as_holes() {
    let cluster = Cluster::own(
        "holes",
        Options {
            device_mib: Some(512),
            ..Options::one_node()
        },
    );
    let node = cluster.node(0);
    admin(node, "volume create web --size 10M", true);
    let web = node.path("volumes/web");
    sh(
        &web,
        "mkdir d; seq 9000 >d/image; truncate -s $(($(stat -fc '%a * %S' ..) + 9000000)) d/image
        chown 33 d/image; setfattr -n user.a -v 1 d/image; head -c 2M /dev/urandom >full",
    );
    switch_on(&cluster, node);
    admin(node, "backup now", true);
    admin(node, "backup restore web --as copy", true);
    assert_eq!(listing(&node.path("volumes/copy")), listing(&web));
    sh(&node.path("volumes/copy"), "seq 9000 >new; sync new");

    sh(&web, "rm d/image");
    admin(node, "volume rm copy", true);
    admin(node, "volume set web --size 1M", true);
    admin(node, "backup now", true);
    expect(node, "backup restore web --as copy", true, "takes no new data");
}

#[test]
fn a_hidden_change_under_a_latin_1_name_is_saved() {
    let web = SavedVolume::new("latin", "--keep all");
    web.set_hook(r#"echo "$@" >>$disk/commands"#);
    let directory = web.node().path("volumes/web");
    for contents in ["old", "new"] {
        sh(
            &directory,
            &format!(r"name=$(printf 'caf\351'); echo {contents} >$name; touch -d 1985-10-26 $name"),
        );
        admin(web.node(), "backup now", true);
    }
    expect(web.node(), "backup test", true, "proven");
    assert_eq!(sh(&web.dir, "grep -c -e --parent commands"), "1\n");
}

#[test]
fn all_present_parts_go_back_in_one_step() {
    let web = SavedVolume::new("one-step", "--keep all");
    let node = web.node();
    admin(node, "volume create db", true);
    let pages = "html/page volumes/db/page volumes/web/page";
    sh(&node.mount, &format!("mkdir html; echo good | tee {pages}"));
    web.save("first");
    sh(&node.mount, &format!("echo bad | tee {pages}"));

    admin(node, "backup restore --all --replace", true);
    assert_eq!(sh(&node.mount, &format!("cat {pages}")), "good\n".repeat(3));
    let undos = sh(
        &node.path(".snapshots"),
        "basename -a */before-restore-* | uniq -c",
    );
    assert!(undos.trim().starts_with("3 "), "{undos}");
}

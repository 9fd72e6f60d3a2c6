//! The files outside of volumes have snapshots, and stay one tree.

use std::fs;

use bramble_tests::commands::{admin, expect};
use bramble_tests::run::describe;
use bramble_tests::{Cluster, Options, sh, wait_for};

use super::PATIENCE;

#[test]
fn plain_directories_go_back_and_stay_plain() {
    let cluster = Cluster::own("plain_history", Options::default());
    let (node, other) = (cluster.node(0), cluster.node(1));
    admin(node, "volume create inner --path shop/db", true);
    sh(
        &other.mount,
        "mkdir -p blog/html media; echo one >blog/html/a; echo two >media/b; echo db >shop/db/f",
    );
    let files = |dir: &str| sh(&node.path(dir), "grep -r . blog media shop | sort");
    expect(node, "volume snapshot / first", true, ".snapshots/_outside/first");

    sh(
        &other.mount,
        "echo changed >blog/html/a; mv media/b blog; ln blog/b media/link; mv blog/html media",
    );
    assert_eq!(
        files(".snapshots/_outside/first"),
        "blog/html/a:one\nmedia/b:two\n"
    );
    sh(&other.mount, "rm media/link");
    let changed = files("");

    let [blog, media, shop] = ["blog", "media", "shop"].map(|dir| node.path(dir).display().to_string());
    expect(
        node,
        &format!("volume restore {blog} {shop} first"),
        false,
        "contains volumes",
    );
    expect(
        node,
        &format!("volume restore {blog} {media}/html first"),
        false,
        "Nothing was changed",
    );
    assert_eq!(files(""), changed);

    let said = admin(node, &format!("volume restore {blog} {media} first"), true);
    assert_eq!(files(""), "blog/html/a:one\nmedia/b:two\nshop/db/f:db\n");
    sh(
        &other.mount,
        "ln blog/html/a media/link; mv media/link top; rm top",
    );
    let (_, undo) = said.split_once("need the room first: bramble ").unwrap();
    admin(node, undo.trim(), true);
    assert_eq!(files(""), changed);

    admin(node, "volume set --all --snapshots hourly:2", true);
    wait_for("a scheduled snapshot", PATIENCE, || {
        sh(&node.mount, "ls .snapshots/_outside")
            .contains("hourly")
            .then_some(())
    });
    fs::remove_file(other.path("blog/b")).unwrap();
    expect(
        node,
        &format!("undelete {blog}/b"),
        true,
        "Found in the snapshot hourly",
    );
    assert_eq!(files(""), changed);
}

#[test]
fn a_restore_takes_what_was_named_whatever_is_there_now() {
    let cluster = Cluster::own("plain_kinds", Options::one_node());
    let node = cluster.node(0);
    admin(node, "volume create inner --path shop/db", true);
    sh(
        &node.mount,
        "mkdir -p home/al/'my site' real dir; echo 1 | tee conf real/f dir/f home/al/my\\ site/f shop/db/f shop/f; ln -s real link
         chown 1000 home/al; chmod 700 home/al",
    );
    admin(node, "volume snapshot / inner good", true);
    let restore = |names: &[&str]| {
        let paths = Vec::from_iter(
            names
                .iter()
                .map(|name| format!("{}/{name}", node.mount.display())),
        );
        let words = ["volume", "restore"]
            .into_iter()
            .chain(paths.iter().map(String::as_str));
        describe(&node.cli(&Vec::from_iter(words.chain(["good"]))))
    };

    sh(
        &node.mount,
        "rm -r home real dir conf; mkdir conf; touch dir conf/new",
    );
    assert!(restore(&["conf", "dir"]).contains("conf was a file"));
    sh(&node.mount, "test -f dir; rm conf/new");
    restore(&["conf", "dir", "link", "home/al/my site"]);
    assert_eq!(
        sh(
            &node.mount,
            "cat conf dir/f link/f home/al/*/f; stat -c '%u %a' home/al"
        ),
        "1\n1\n1\n1\n1000 700\n"
    );
    assert!(restore(&["home/al/my site"]).contains("/my site' before-restore"));

    // No snapshot has both a directory and the volume in it.
    admin(node, "volume rm inner --keep --with-snapshots", true);
    assert!(restore(&["shop"]).contains("was a volume"));
    admin(node, "volume create inner --path shop/db", true);
    admin(node, "volume rm inner --purge", true);
    expect(
        node,
        &format!("volume restore {} inner good", node.path("shop").display()),
        false,
        "Nothing was changed",
    );

    admin(node, "volume adopt real", true);
    expect(
        node,
        "volume rm real --purge --with-snapshots",
        true,
        "`bramble volume rm /@good` deletes it",
    );
}

//! A backup or a restore that reports success has done its job, whatever the tree contains.

use std::fs::File;

use bramble_tests::sh;

use super::{SavedVolume, admin, expect};

#[test]
fn an_unreadable_file_fails_its_backup() {
    let web = SavedVolume::new("unread", "--keep all");
    sh(&web.node().mount, "mkdir db; echo 1 >db/ibdata1");
    web.set_hook(r#"case $* in *volume:/*) $real "$@"; echo '{"message_type":"error","item":"db/ibdata1"}' >&2; exit 3; esac"#);
    expect(web.node(), "backup now", false, "db/ibdata1: cannot be read");
}

#[test]
fn a_restore_follows_no_link() {
    let web = SavedVolume::new("linked", "--keep all");
    let node = web.node();
    admin(node, "volume create db --path app/data/mysql/files", true);
    sh(&node.path("app/data"), "chmod 777 mysql; echo 1 >mysql/files/f");
    web.save("first");
    admin(node, "volume rm db", true);
    sh(
        &web.dir,
        &format!(
            "mkdir -p out/mysql/files; chmod 700 out/mysql; rm -r {0}; ln -s $PWD/out {0}",
            node.path("app/data").display()
        ),
    );
    let text = admin(node, "backup restore db", false);
    assert_eq!(sh(&web.dir, "stat -c %a out/mysql; ls out/mysql"), "700\nfiles\n");
    assert!(text.contains("app/data is a symbolic link"));
}

#[test]
fn a_directory_comes_back_with_its_quota() {
    let web = SavedVolume::new("limited", "--keep all");
    let node = web.node();
    sh(
        &node.mount,
        "mkdir -p photos site/logs; echo 1 | tee photos/f site/logs/f",
    );
    for path in ["photos", "site/logs"] {
        admin(node, &format!("volume quota {path} --size 10M"), true);
    }
    web.save("first");
    sh(&node.mount, "rm photos/f site/logs/f");
    for command in ["backup restore /", "backup restore / --replace"] {
        admin(node, command, true);
        assert_eq!(
            sh(
                &node.mount,
                "cat photos/f site/logs/f; stat -fc %b photos site/logs; sleep 1"
            ),
            "1\n1\n2560\n2560\n"
        );
    }
}

#[test]
fn a_script_replaces_nothing_that_is_in_use() {
    let web = SavedVolume::new("used", "--keep all");
    let node = web.node();
    sh(&node.mount, "mkdir db; echo 1 | tee a db/f");
    web.save("first");
    sh(&node.mount, "echo 2 | tee a db/f");
    let open = File::open(node.path("db/f")).unwrap();
    let said = expect(node, "backup restore / --replace", false, "Add --yes");
    assert!(
        said.contains(&format!("(process {})", std::process::id())),
        "{said}"
    );
    assert_eq!(sh(&node.mount, "cat a db/f"), "2\n2\n");
    drop(open);
    admin(node, "backup restore / --replace", true);
    assert_eq!(sh(&node.mount, "cat a db/f"), "1\n1\n");
}

#[test]
fn more_paths_than_one_log_entry_takes_go_back_with_one_undo() {
    let web = SavedVolume::new("many-paths", "--keep all");
    let node = web.node();
    let write = |text| format!("for n in $(seq 64); do echo {text} >$n; done; echo {text} >dir/f");
    sh(
        &node.mount,
        &format!("mkdir dir; echo old >kind; {}", write("old")),
    );
    web.save("first");
    sh(
        &node.mount,
        &format!("rm kind; mkdir kind; echo new >kind/f; {}", write("new")),
    );

    admin(node, "backup restore / --replace", true);
    assert_eq!(sh(&node.mount, "cat [0-9]* dir/f kind"), "old\n".repeat(66));
    assert_eq!(
        sh(
            &node.path(".snapshots/_outside"),
            "ls | grep -c restor; cd before-*; cat [0-9]* dir/f kind/f"
        ),
        format!("1\n{}", "new\n".repeat(66))
    );
}

#[test]
fn other_filesystems_are_neither_saved_nor_moved() {
    let web = SavedVolume::new("inner-mounts", "--keep all");
    let node = web.node();
    for point in ["media/nas", "stick"] {
        web.cluster.janitor().add_mount(&node.path(point));
        sh(
            &node.mount,
            &format!(
                "mkdir -p {point}; mount -t tmpfs other {point}; echo 1 | tee {point}/foreign media/own"
            ),
        );
    }
    let text = web.save("first");
    admin(node, "backup restore / --as copy", true);
    assert_eq!(sh(&node.path("volumes/copy"), "find . -type f"), "./media/own\n");
    assert!(text.contains("another filesystem") && text.contains("media/nas"));
    expect(
        node,
        "backup restore / --replace",
        true,
        "nas is another filesystem",
    );
    sh(
        &node.mount,
        "cat media/own media/nas/foreign stick/foreign && umount media/nas stick",
    );
}

#[test]
fn a_long_path_costs_no_other_file() {
    let web = SavedVolume::new("long-path", "--keep all");
    let node = web.node();
    let deep = vec!["n".repeat(100); 42].join("/");
    sh(
        &node.mount,
        &format!("mkdir -p {deep} volumes/web/{deep}; echo 1 >short"),
    );
    assert!(web.save("first").contains("too long"));
    sh(&node.mount, "rm -r n* short volumes/web/*");
    admin(node, "backup restore --all", true);
    assert_eq!(sh(&node.mount, "cat short volumes/web/file"), "1\nfirst");
}

#[test]
fn no_name_controls_the_terminal() {
    let web = SavedVolume::new("codes", "--keep all");
    let (node, name) = (web.node(), "\x1b[2J\nOK:x");
    std::fs::create_dir(node.path(name)).unwrap();
    std::fs::write(node.path(name).join("f"), "1").unwrap();
    let _ = node.cli_ok(&["volume", "create", "odd", "--path", &format!("{name}/v")]);
    admin(node, "backup now", true);
    for command in ["backup restore /", "volume ls", "df"] {
        let text = admin(node, command, true);
        assert!(
            text.contains("?[2J?OK:x") && !text.contains('\x1b') && !text.contains("\nOK:x"),
            "{text:?}"
        );
    }
}

#[test]
fn a_mount_above_a_volume_costs_a_warning_and_no_backup() {
    let web = SavedVolume::new("covered-parent", "--keep all");
    let node = web.node();
    admin(node, "volume create photos --path alice/photos", true);
    web.cluster.janitor().add_mount(&node.path("alice"));
    sh(&node.mount, "echo 1 >alice/photos/a; mount -t tmpfs other alice");

    expect(node, "backup now", true, "lack its owner and mode");

    sh(&node.mount, "umount alice");
    admin(node, "backup restore photos --as copy", true);
    assert_eq!(sh(&node.mount, "cat volumes/copy/a"), "1\n");
}

#[test]
fn no_restore_of_a_directory_drops_a_part_in_silence() {
    let web = SavedVolume::new("former-volume", "--ignore photos/thumbs");
    let node = web.node();
    sh(
        &node.mount,
        "mkdir -p shop/db photos/thumbs; echo 1 | tee shop/page shop/db/f photos/a photos/thumbs/a",
    );
    admin(node, "volume create db --path shop/db", true);
    admin(node, "volume create cache --path shop/cache", true);
    admin(node, "volume snapshot / good", true);
    sh(&node.mount, "echo 1 >shop/cache/f; sleep 1");
    web.save("first");
    admin(node, "volume rm --with-snapshots db", true);
    admin(node, "volume rm cache", true);
    let [shop, photos, volume] =
        ["shop", "photos", "volumes/web"].map(|path| node.path(path).display().to_string());

    expect(
        node,
        &format!("backup restore {shop} --replace"),
        false,
        "contained the volume db",
    );
    admin(node, "backup restore / --replace", true);
    assert_eq!(sh(&node.mount, "cat shop/db/f"), "1\n");

    sh(&node.mount, "rm -r shop photos volumes/web/*");
    expect(
        node,
        &format!("undelete {shop} --id good"),
        true,
        "was the volume cache",
    );
    admin(node, &format!("undelete {photos}"), true);
    admin(node, &format!("undelete {volume}"), true);
    assert_eq!(
        sh(&node.mount, "cat photos/thumbs/a volumes/web/file"),
        "1\nfirst"
    );
}

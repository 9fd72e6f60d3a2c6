//! Keys, addresses, and the things that the administrator sees on a terminal.

use std::fs;
use std::path::Path;

use bramble_tests::{sh, wait_for};

use super::faults::wait_for_end;
use super::{
    KEY, PATIENCE, SavedVolume, admin, empty_repository, expect, expect_status, findings, on_terminal, restic,
};

#[test]
fn a_repository_on_the_own_disk_is_reported() {
    let web = SavedVolume::new("own-disk", "--keep all");
    let (node, repository) = (web.node(), empty_repository(&web.cluster.local_dir("usb")));
    let to = format!("backup to {}", repository.display());
    expect(node, &to, true, "own disk");
    web.save("first");
    assert_eq!(findings(node), ["backup_unproven"]);
    expect_status(node, "own disk");
    assert!(on_terminal(node, &to, "n").contains("nothing was changed"));
    assert!(on_terminal(node, &format!("{to}/"), "y").contains("All files are saved"));
    expect_status(node, "web   saved");
    fs::remove_dir_all(&repository).unwrap();
    expect(node, &to, false, "mount the other disk");
    assert!(!repository.exists());
}

#[test]
fn a_new_repository_can_get_a_new_key() {
    let web = SavedVolume::new("new-key", "--keep all");
    let (node, new) = (web.node(), web.dir.join("new"));
    web.save("first");
    fs::remove_dir_all(&web.repository).unwrap();
    let again = format!("backup to {}", web.repository.display());
    assert!(!expect(node, &again, true, "was created").contains(KEY));
    expect_status(node, "not saved yet");
    expect(node, &format!("{again} --new-key"), false, "give a new place");
    assert_eq!(admin(node, "backup key", true).trim(), KEY);
    let text = expect(node, &format!("backup to {} --new-key", new.display()), true, KEY);
    let key = admin(node, "backup key", true);
    assert!(key.trim() != KEY && text.contains(&key));
    restic(&new, key.trim(), "snapshots");
}

#[test]
fn options_are_understood_as_people_type_them() {
    let web = SavedVolume::new("typed", "--keep all");
    expect(
        web.node(),
        "backup to root@localhost:/bramble",
        false,
        "put sftp: before it",
    );
    web.save("first");
    expect(
        web.node(),
        "backup to --keep Daily=7,weekly:0,yearly:2",
        true,
        "stay: daily:7,yearly:2",
    );
    expect(
        web.node(),
        "backup to --ignore volumes/web/cache",
        true,
        "saved all the same",
    );
    expect(
        web.node(),
        "backup to --ignore-nothing",
        true,
        "All files are saved",
    );
}

#[test]
fn a_terminal_shows_the_progress() {
    let web = SavedVolume::new("progress", "--keep all");
    sh(&web.node().path("volumes/web"), "head -c 2M /dev/urandom >file");
    web.set_hook(r#"set -- "$@" --limit-upload 350"#);
    assert!(on_terminal(web.node(), "backup now", "").contains("of 2.0 MiB, "));
    web.set_hook_of("restore", r#"set -- "$@" --limit-download 700"#);
    assert!(on_terminal(web.node(), "backup restore web --as copy", "").contains("of 2.0 MiB"));
}

#[test]
fn restic_ends_with_the_restore() {
    let web = SavedVolume::new("hang-up", "--keep all");
    let node = web.node();
    sh(&node.path("volumes/web"), "head -c 1M /dev/urandom >large");
    web.save("first");
    web.set_hook_of("restore", r#"echo $$ >$disk/pid; set -- "$@" --limit-download 4"#);
    let mut restore = node
        .command(&["backup", "restore", "web", "--as", "copy", "--store"])
        .arg(&node.store)
        .spawn()
        .unwrap();
    wait_for("the download", PATIENCE, || {
        sh(
            &node.mount,
            "find volumes -name bramble-backup ! -path '*/files/*' || :",
        )
        .lines()
        .next()
        .map(drop)
    });
    let pid = sh(&web.dir, "cat pid");
    web.cluster.janitor().add_pid(pid.trim().parse().unwrap());
    restore.kill().unwrap();
    restore.wait().unwrap();
    wait_for_end(&Path::new("/proc").join(pid.trim()));
    web.set_hook("");
    assert_eq!(web.restored(), "first");
}

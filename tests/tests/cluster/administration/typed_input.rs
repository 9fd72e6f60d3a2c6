//! Commands as people type them: with comments, broken lines, and pipes that end early.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use bramble_tests::run::{assert_success, bramble, describe, outcome};
use bramble_tests::{Cluster, Options};

#[test]
fn no_value_keeps_docker_from_starting() {
    for (value, limit, warns) in [
        ("10m # for the stick", "600", false),
        ("“No”\r", "0.001", false),
        ("None", "infinity", false),
        ("infinity", "infinity", false),
        ("yes", "infinity", false),
        ("never", "infinity", true),
    ] {
        for (option, answer) in [
            ("--print-limit", limit),
            ("--store=/nonexistent", "there is no store"),
        ] {
            let mut wait = Command::new(bramble());
            let output = wait
                .args(["wait", option])
                .env("BRAMBLE_DOCKER_WAIT", value)
                .output()
                .unwrap();
            assert!(outcome(&output).unwrap().starts_with(answer), "{value}");
            assert_eq!(output.stderr.starts_with(b"WARNING: BRAMBLE_DOCKER_WAIT"), warns);
        }
    }
}

#[test]
fn a_wrong_log_level_gives_the_default_and_a_warning() {
    let options = Options {
        log: Some("verbose"),
        ..Options::one_node()
    };
    let cluster = Cluster::own("log_level", options);
    let (node, warning) = (cluster.node(0), "BRAMBLE_LOG=\"verbose\" is ignored");
    assert!(node.log_contains(" INFO ") && node.log_contains(warning));
    assert!(node.status_text().contains(warning));
}

#[test]
fn a_command_survives_its_reader() {
    let cluster = Cluster::own("no_reader", Options::one_node());
    let node = cluster.node(0);
    let command = |line: &str| {
        let mut command = node.command(&line.split(' ').collect::<Vec<_>>());
        command.env("BRAMBLE_STORE", &node.store);
        command
    };
    let closed = || std::io::pipe().unwrap().1;
    for line in [
        "status",
        "status --json",
        "volume ls",
        "volume rm nope",
        "token",
        "top",
        "df",
        "events",
        "--help",
    ] {
        let unread = command(line).stdout(closed()).stderr(closed()).status().unwrap();
        assert_eq!(
            unread.code(),
            command(line).output().unwrap().status.code(),
            "{line}"
        );
    }
    let full = fs::File::create("/dev/full").unwrap();
    let output = command("token").stdout(full).output().unwrap();
    assert!(outcome(&output).unwrap_err().contains("cannot write the output"));
}

#[test]
fn a_token_from_a_mail_admits_a_node() {
    let cluster = Cluster::own("wrapped_token", Options::one_node());
    let token = cluster.node(0).token(&[]);
    let typed = format!(
        "# pi-2\r\n\"{}\r\n  {}\" # today",
        &token[..72],
        token[72..].to_uppercase()
    );
    assert_success(
        &cluster.prepare().join(&cluster.node(0).listen, &typed),
        || "join",
    );
}

#[test]
fn a_snapshot_has_one_name_in_all_commands() {
    let cluster = Cluster::own("snapshot_names", Options::one_node());
    let node = cluster.node(0);
    let volume = |args: &[&str]| outcome(&node.cli(&[&["volume"], args].concat()));
    let file = node.path("volumes/web/file");
    volume(&["create", "web"]).unwrap();
    fs::write(&file, "first").unwrap();
    volume(&["snapshot", "web@s1"]).unwrap();
    fs::write(&file, "second").unwrap();
    for wrong in [
        &["restore", "web"][..],
        &["restore", "web@"],
        &["restore", "web@s1", "s2"],
    ] {
        assert!(volume(wrong).unwrap_err().contains("VOLUME@SNAPSHOT"));
    }
    assert_eq!(fs::read(&file).unwrap(), b"second");
    volume(&["restore", "web@s1", "--force"]).unwrap();
    assert_eq!(fs::read(&file).unwrap(), b"first");
}

#[test]
fn a_wrong_place_gets_advice() {
    let cluster = Cluster::own("wrong_place", Options::one_node());
    for (args, advice) in [
        (["backup", "to", "me@nas.invalid:/bramble", "--at=3"], "sftp:"),
        (["volume", "quota", "nope", "--size=1G"], "no directory \"nope\""),
    ] {
        let error = outcome(&cluster.node(0).cli(&args)).unwrap_err();
        assert!(error.contains(advice), "{error}");
    }
}

#[test]
fn restic_gets_a_secret_without_its_comment() {
    let cluster = Cluster::own("env_file", Options::one_node());
    let (node, dir) = (cluster.node(0), cluster.local_dir("restic"));
    fs::write(
        dir.join("restic"),
        "#!/bin/sh\necho \"$A|$B|$C\" >\"$0.seen\"\nexit 1\n",
    )
    .unwrap();
    fs::set_permissions(dir.join("restic"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(dir.join("env"), "A=a#1 # the NAS\r\nB='b # 2' # old\r\nC=#c\r\n").unwrap();
    let output = node
        .command(&["backup", "ls", "--key-file=env", "--env-file=env", "--from"])
        .arg(&dir)
        .current_dir(&dir)
        .env("BRAMBLE_STORE", &node.store)
        .env("PATH", format!("{}:/usr/bin:/bin", dir.display()))
        .output()
        .unwrap();
    let seen = fs::read_to_string(dir.join("restic.seen")).unwrap_or_default();
    assert_eq!(seen, "a#1|b # 2|#c\n", "{}", describe(&output));
}

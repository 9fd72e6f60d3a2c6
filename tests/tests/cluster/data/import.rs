//! `bramble import` from a local directory. rsync judges whether a copy is equal to its source.

mod gluster;
mod wordpress;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bramble_tests::run::describe;
use bramble_tests::sys::MappedFile;
use bramble_tests::{Cluster, Node, Options, assert_in_time, run, sh, wait_for_progress};

const PATIENCE: Duration = Duration::from_secs(120);
/// After this time, an import trusts the times of a file.
const SETTLED: Duration = Duration::from_millis(4100);

/// Makes one file of each kind, and each kind of attribute.
const ALL_KINDS: &str = r#"
mkdir -p plain/deep/deeper empty shared gone/below becomes-file
echo hello >plain/text; : >plain/nothing; echo x >gone/below/file; echo x >becomes-file/file; echo x >becomes-dir
echo x >"$(printf 'odd \377\n*name')"; echo x >./-n
head -c 3000001 /dev/urandom >plain/deep/random
truncate -s 200M sparse; echo middle | dd of=sparse bs=1M seek=100 conv=notrunc status=none
echo linked >one; ln one plain/two; ln one plain/deep/three; echo pair >left; ln left right
ln -s plain/text relative; ln -s /etc absolute; ln -s nowhere dangling; chown -h 33:44 dangling
mkfifo pipe; mknod null c 1 3
echo program >setuid; chown 1000:1000 setuid; chmod 6755 setuid
echo secret >closed; chmod 0 closed; chmod 3775 shared
echo older >shared/without-acl; setfacl -m u:33:rwx,d:g:44:rx shared; echo newer >shared/with-acl
setfattr -n user.binary -v 0x00ff00 plain/text; setfattr -n user.empty plain; setfattr -n trusted.own -v 1 one
touch -d '2001-02-03 04:05:06.123456789' plain/text plain/deep; touch -h -d 2002-01-01 relative
chown 999:999 .; chmod 750 .
"#;

/// Changes what [`ALL_KINDS`] has made.
const ALL_CHANGES: &str = r#"
time=$(stat -c %y plain/text); echo HELLO | dd of=plain/text conv=notrunc status=none; touch -d "$time" plain/text
fallocate --punch-hole --offset 1M --length 1M plain/deep/random
truncate -s 150M sparse; echo more >>./-n; echo new >plain/deep/deeper/new
rm -r gone becomes-file becomes-dir; echo x >becomes-file; mkdir becomes-dir; mv empty renamed
rm right; echo own >right; ln -f one left; ln plain/nothing also-nothing
rm relative; ln -s plain/deep relative; touch -h -d 2002-01-01 relative
chown 1001 closed; chmod 700 plain/deep; setfacl -m u:55:r shared/without-acl; setfacl -b shared/with-acl
setfattr -x user.empty plain; setfattr -n user.new -v 1 ./-n
"#;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// What rsync would change in `copy`.
fn differences(source: &Path, copy: &Path) -> String {
    let (source, copy) = (format!("{}/", source.display()), format!("{}/", copy.display()));
    let exact = [
        "-naHAXi",
        "--checksum",
        "--delete",
        "--numeric-ids",
        "--modify-window=-1",
    ];
    run("rsync", exact.iter().chain(&[&*source, &*copy]))
}

fn assert_equal(source: &Path, copy: &Path) {
    assert_eq!(differences(source, copy), "");
}

fn import(node: &Node, source: &Path, args: &[&str]) -> String {
    node.cli_ok(&[&["import", text(source)], args].concat())
}

#[track_caller]
fn assert_refused(node: &Node, source: &Path, args: &[&str], why: &str) {
    let output = node.cli(&[&["import", text(source)], args].concat());
    let is_refused = !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(why);
    assert!(
        is_refused,
        "{args:?} must fail with {why:?}: {}",
        describe(&output)
    );
}

fn import_command(node: &Node, source: &Path, args: &[&str]) -> Command {
    node.command(&[&["import", text(source), "--store", text(&node.store)], args].concat())
}

/// A command whose output a test reads while it runs.
struct Dialogue {
    child: Child,
    output: BufReader<std::process::ChildStdout>,
    seen: String,
}

impl Dialogue {
    fn start(cluster: &Cluster, mut command: Command) -> Self {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        cluster.janitor().add_pid(child.id());
        let output = BufReader::new(child.stdout.take().unwrap());
        let seen = String::new();
        Self { child, output, seen }
    }

    fn read_until(&mut self, words: &str) {
        let start = self.seen.len();
        while !self.seen[start..].contains(words) {
            let bytes = self.output.read_line(&mut self.seen).unwrap();
            assert!(bytes > 0, "no {words:?} in:\n{}", self.seen);
        }
    }

    fn press_enter(&mut self) {
        writeln!(self.child.stdin.as_ref().unwrap()).unwrap();
    }

    /// Waits for a successful end, and returns all output.
    fn finish(mut self) -> String {
        self.read_until("Done.");
        assert!(self.child.wait().unwrap().success(), "{}", self.seen);
        self.seen
    }
}

#[test]
fn a_directory_of_bramble_moves_into_a_new_volume() {
    let cluster = Cluster::shared("import-inside");
    let (node, source) = (cluster.node(0), cluster.dir(0));
    // The stack runs on another node.
    sh(&cluster.dir(1), ALL_KINDS);
    for target in [&source, &source.join("plain"), &node.mount] {
        assert_refused(node, &source, &["--to", text(target), "--stopped"], "overlap");
    }
    import(node, &source, &["--volume", "import-inside", "--prepare"]);
    sh(&cluster.dir(1), ALL_CHANGES);
    import(node, &source, &["--volume", "import-inside", "--stopped"]);
    assert_equal(&source, &cluster.node(2).path("volumes/import-inside"));
    let into_itself = ["--volume", "never", "--stopped"];
    assert_refused(node, &node.path("volumes"), &into_itself, "overlap");
    assert!(!node.path("volumes/never").exists());
}

#[test]
fn all_kinds_of_file_arrive_and_the_source_stays_as_it_is() {
    let cluster = Cluster::shared("import-kinds");
    let (node, source) = (cluster.node(0), cluster.local_dir("import-kinds"));
    sh(&source, ALL_KINDS);
    sh(
        &source,
        "setfattr -n security.capability -v 0sAQAAAgAgAAAAAAAAAAAAAAAAAAA= setuid",
    );
    drop(UnixListener::bind(source.join("socket")).unwrap());
    sh(
        &source,
        "touch -d 1960-01-01 closed; setfattr -n trusted.gfid -v 1 one; setfattr -n trusted.afr.dirty one",
    );
    let stamps = || {
        sh(
            &source,
            "find . -printf '%p %i %s %T@ %C@\n'; stat -c %x plain/text",
        )
    };
    let before = stamps();

    let output = import(node, &source, &["--volume", "imported", "--stopped"]);
    assert!(
        output.contains("name: imported\n        driver: bramble"),
        "{output}"
    );
    assert_eq!(stamps(), before);
    let copy = cluster.node(1).path("volumes/imported");
    // The copy has no attributes of GlusterFS.
    sh(
        &source,
        "setfattr -x trusted.gfid one; setfattr -x trusted.afr.dirty one",
    );
    assert_equal(&source, &copy);
    assert!(fs::metadata(copy.join("sparse")).unwrap().blocks() * 512 < 1 << 20);

    // The stack may have changed the copy, so a repeated command must leave it alone.
    sh(&copy, "rm one");
    assert_refused(
        node,
        &source,
        &["--volume", "imported", "--stopped"],
        "has finished",
    );
    assert!(!copy.join("one").exists());
    let _ = node.cli_ok(&["volume", "rm", "imported"]);
    import(node, &source, &["--volume", "imported", "--stopped"]);
    assert_equal(&source, &copy);
    let _ = node.cli_ok(&["volume", "rm", "imported"]);
}

#[test]
fn the_last_pass_finds_each_change_and_reads_nothing_else() {
    let cluster = Cluster::shared("import-changes");
    let (source, copy) = (
        cluster.local_dir("import-changes"),
        cluster.dir(0).join("new/site"),
    );
    sh(&source, ALL_KINDS);
    sh(
        &source,
        "head -c 16M /dev/urandom >unchanged; head -c 4M /dev/urandom >database; sync unchanged database",
    );
    std::thread::sleep(SETTLED);
    import(cluster.node(0), &source, &["--to", text(&copy), "--prepare"]);
    assert_equal(&source, &copy);

    // Another node continues the import.
    let stop = format!(
        "set -e; cd {}; {ALL_CHANGES} echo page | dd of=database conv=notrunc",
        source.display()
    );
    let start = format!("cat {}/plain/text", copy.display());
    let args = [
        "--to",
        "import-changes/new/site",
        "--stop",
        &stop,
        "--start",
        &start,
    ];
    let output = import(cluster.node(1), &source, &args);
    assert_equal(&source, &copy);
    assert!(output.contains("\nHELLO\n"), "{output}");
    let last = output
        .split_once("Running")
        .unwrap()
        .1
        .split_once("differed, read ")
        .unwrap()
        .1;
    let (read, wrote) = last.split_once(" MiB, wrote ").unwrap();
    assert!(read.parse::<f64>().unwrap() < 12.0, "{output}");
    assert!(wrote.starts_with("64 KiB"), "{output}");
}

#[test]
fn writes_through_a_mapping_arrive_and_the_import_waits_for_their_program() {
    let cluster = Cluster::shared("import-mapped");
    let (node, source, copy) = (
        cluster.node(0),
        cluster.local_dir("import-mapped"),
        cluster.dir(0),
    );
    // On ext4, a write to a mapping changes the times again after each write-back.
    cluster.janitor().add_mount(&source);
    run("mount", ["-t", "tmpfs", "tmpfs", text(&source)]);
    sh(&source, "head -c 4096 /dev/urandom >file");
    let file = File::options().read(true).write(true).open(source.join("file"));
    let mut mapping = MappedFile::new(&file.unwrap(), 4096, true).unwrap();
    mapping.write(0, b"first");
    std::thread::sleep(SETTLED);
    let stamp = || sh(&source, "stat -c '%s %y %z' file");
    let before = stamp();

    let impatient = ["--to", text(&copy), "--stop", "true", "--stop-timeout", "1s"];
    assert_refused(node, &source, &impatient, "can still write");
    let mut import = Dialogue::start(&cluster, import_command(node, &source, &impatient[..4]));
    import.read_until(&format!("(process {}) can still write", std::process::id()));
    mapping.write(0, b"later");
    drop(mapping);
    import.finish();
    assert_eq!(stamp(), before, "the write must leave no trace in the times");
    assert!(fs::read(copy.join("file")).unwrap().starts_with(b"later"));
}

#[test]
fn a_stack_that_has_not_stopped_is_reported() {
    let cluster = Cluster::shared("import-running");
    let (node, source, copy) = (
        cluster.node(0),
        cluster.local_dir("import-running"),
        cluster.dir(0),
    );
    sh(&source, "echo 1 >file");
    let to = ["--to", text(&copy)];
    let failing = [&to[..], &["--stop", "exit 3", "--start", "echo never >&2"]].concat();
    assert_refused(
        node,
        &source,
        &failing,
        "--stop has failed: exit status: 3\nThe import is not finished",
    );

    // This program has no file open, like one on another machine.
    let mut program = Command::new("sh");
    program.args([
        "-c",
        "while :; do touch -c $0/file; sleep 0.001; done",
        text(&source),
    ]);
    let mut program = program.spawn().unwrap();
    cluster.janitor().add_pid(program.id());
    // On a busy machine, the program can be idle for a whole pass. Then the last check reports it.
    let output = node.cli(&[
        "import",
        text(&source),
        "--to",
        text(&copy),
        "--stopped",
        "--stop-timeout",
        "1s",
    ]);
    program.kill().unwrap();
    program.wait().unwrap();
    let why = String::from_utf8_lossy(&output.stderr);
    let is_reported = why.contains("has not stopped") || why.contains("after the last pass");
    assert!(!output.status.success() && is_reported, "{}", describe(&output));

    let late = format!("echo 2 >{}/late", source.display());
    let args = ["--to", "import-running/again", "--stopped", "--start", &late];
    assert_refused(node, &source, &args, "have changed after the last pass");
}

#[test]
fn files_that_the_import_did_not_make_stay() {
    let cluster = Cluster::shared("import-foreign");
    let (node, source, copy) = (
        cluster.node(0),
        cluster.local_dir("import-foreign"),
        cluster.dir(0),
    );
    let prepare = ["--to", text(&copy), "--prepare"];
    sh(
        &source,
        "mkdir dir; echo 1 >dir/file; echo 1 >file; echo 1 >stays",
    );
    sh(&copy, "echo mine >mine");
    assert_refused(node, &source, &prepare, "has files that this import did not make");
    assert_eq!(sh(&copy, "ls; rm mine"), "mine\n");
    import(node, &source, &prepare);

    sh(&copy, "echo mine >mine; echo mine >dir/mine; echo mine >file");
    sh(&source, "rm -r dir file; echo theirs >mine");
    for (path, why) in [
        ("dir/mine", "is in the way"),
        ("file", "has changed"),
        ("mine", "is in the way"),
    ] {
        assert_refused(node, &source, &prepare, why);
        assert_eq!(
            sh(&copy, &format!("cat {path}; mv {path} $(mktemp ./kept-XXXX)")),
            "mine\n"
        );
    }
    import(node, &source, &prepare);
    assert_eq!(
        sh(&copy, "cat kept-* mine; ls | wc -l"),
        "mine\nmine\nmine\ntheirs\n5\n"
    );

    // A source that is not mounted, or another one, must not empty the target.
    let other = cluster.local_dir("import-foreign-other");
    sh(&other, "echo 1 >other");
    assert_refused(node, &other, &prepare, "has an import from");
    sh(&source, "rm mine stays");
    assert_refused(node, &source, &prepare, "is empty");
    assert!(copy.join("stays").exists());
}

#[test]
fn bad_input_gets_advice() {
    let cluster = Cluster::shared("import-bad");
    let (node, source) = (cluster.node(0), cluster.local_dir("import-bad"));
    sh(
        &source,
        "mkdir -p good brick/dir nested/mount; head -c 3M /dev/urandom >good/file; touch brick/dir/file",
    );
    sh(
        &source,
        "setfattr -n trusted.glusterfs.volume-id -v 1 brick; mkdir -p own/.bramble",
    );
    cluster.janitor().add_mount(&source.join("nested/mount"));
    sh(&source, "mount -t tmpfs tmpfs nested/mount");
    for (from, why) in [
        (source.join("missing"), "does not exist"),
        (source.join("good/file"), "is not a directory"),
        (source.join("brick/dir"), "is a brick"),
        (source.join("nested"), "another filesystem is mounted"),
        (node.mount.clone(), "in Bramble's filesystem already"),
        (
            node.store.parent().unwrap().to_owned(),
            "contains this node's store",
        ),
    ] {
        assert_refused(node, &from, &["--volume", "never", "--stopped"], why);
    }
    assert_refused(
        node,
        &source.join("own"),
        &["--to", ".", "--stopped"],
        "Bramble itself uses",
    );
    sh(
        &cluster.dir(0),
        &format!("touch file; ln -s {}/nested link", source.display()),
    );
    let _ = node.cli_ok(&["volume", "create", "import-small", "--size", "1M"]);
    for (args, why) in [
        (&["--stopped"][..], "--volume"),
        (&["--volume", "never"], "no terminal"),
        (
            &["--volume", "never", "--to", "a", "--stopped"],
            "cannot be used with",
        ),
        (
            &["--volume", "never", "--prepare", "--stopped"],
            "cannot be used with",
        ),
        (&["--volume", "a/b", "--stopped"], "name"),
        (&["--volume", "import-small", "--stopped"], "has room for"),
        (
            &["--to", text(&source), "--stopped"],
            "is not in Bramble's filesystem",
        ),
        (
            &["--to", "../device", "--stopped"],
            "is not in Bramble's filesystem",
        ),
        (&["--to", ".snapshots/a", "--stopped"], "Bramble itself uses"),
        (&["--to", "import-bad/file", "--stopped"], "Not a directory"),
        (&["--to", "import-bad/link/a", "--stopped"], "cannot create"),
    ] {
        assert_refused(node, &source.join("good"), args, why);
    }
    assert!(!node.path("volumes/never").exists() && !source.join("nested/a").exists());
    let _ = node.cli_ok(&["volume", "rm", "import-small"]);
}

#[test]
fn a_killed_import_continues() {
    let cluster = Cluster::shared("import-killed");
    let (source, copy) = (cluster.local_dir("import-killed"), cluster.dir(0));
    sh(
        &source,
        "mkdir a b; for n in $(seq 1000 1599); do echo $n >a/$n; echo $n >b/$n; done",
    );
    sh(&source, "head -c 8M /dev/urandom >b/large");
    let args = ["--to", "import-killed", "--stopped"];
    // The second name is in the second batch.
    for reached in ["a/1100", "b/1420"] {
        let mut import = import_command(cluster.node(0), &source, &args).spawn().unwrap();
        cluster.janitor().add_pid(import.id());
        while !copy.join(reached).exists() {
            assert!(import.try_wait().unwrap().is_none() || copy.join(reached).exists());
            std::thread::sleep(Duration::from_millis(2));
        }
        import.kill().unwrap();
        import.wait().unwrap();
        assert_in_time!(!differences(&source, &copy).is_empty(), "the kill came too late");
        // The next import must remove this copy, although the killed one may not have completed it.
        fs::remove_file(source.join(reached)).unwrap();
    }
    import(cluster.node(1), &source, &args);
    assert_equal(&source, &copy);
}

#[test]
fn at_a_terminal_the_import_waits_for_enter() {
    let cluster = Cluster::shared("import-terminal");
    let (node, source, copy) = (
        cluster.node(0),
        cluster.local_dir("import-terminal"),
        cluster.dir(0),
    );
    sh(&source, "echo early >file");
    let words = [
        &node.program,
        Path::new("import --store"),
        &node.store,
        &source,
        Path::new("--to"),
        &copy,
    ];
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &words.map(text).join(" "), "/dev/null"]);
    let mut import = Dialogue::start(&cluster, terminal);
    // An impatient Enter during the passes is no answer.
    import.press_enter();
    import.read_until("Stop the stack now");
    assert_refused(
        cluster.node(1),
        &source,
        &["--to", "import-terminal", "--stopped"],
        "another import",
    );
    std::thread::sleep(Duration::from_secs(1));
    sh(&source, "echo late >file");
    import.press_enter();
    let output = import.finish();
    assert!(output.contains(&format!("- {}:/", copy.display())), "{output}");
    assert_equal(&source, &copy);
}

/// The steps of docs/GLUSTERFS.md for an old volume at /mnt/cluster.
#[test]
fn bramble_takes_the_mount_point_of_the_old_filesystem() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    let cluster = Cluster::own("import-mount-point", options);
    let (node, old) = (cluster.node(0), cluster.local_dir("cluster"));
    cluster.janitor().add_mount(&old);
    run("mount", ["-t", "tmpfs", "-o", "mode=777", "tmpfs", text(&old)]);
    sh(
        &old,
        "mkdir -p wordpress/db volumes/old; echo rows >wordpress/db/file; echo old >volumes/old/file",
    );
    let _ = node.cli_ok(&["volume", "create", "other"]);
    sh(&node.mount, "echo other >volumes/other/file");
    let modes = sh(&node.mount, "stat -c %a . volumes");

    let output = import(node, &old, &["--to", text(&node.mount), "--stop", "true"]);
    assert!(
        output.contains(&format!("mount Bramble at {} in place", old.display())),
        "{output}"
    );
    // Only what the import has made durable survives this.
    node.kill9();
    run("umount", ["-l", text(&node.mount), text(&old)]);
    node.edit_json("config.json", |config| config["mount"] = text(&old).into());
    cluster.start(0);
    wait_for_progress("the new mount", PATIENCE, || {
        node.cli(&["health"]).status.success().then_some(())
    });
    assert_eq!(
        sh(&old, "cat wordpress/db/file volumes/*/file"),
        "rows\nold\nother\n"
    );
    assert_eq!(sh(&old, "stat -c %a . volumes"), modes);
}

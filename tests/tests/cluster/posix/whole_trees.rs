//! Programs that visit each file of a tree need neither a commit nor a lease request for each.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Options, assert_in_time, figure, sh};

const FILES: u64 = 600;
const DIRECTORY_FILES: u64 = 50;

/// Each command runs in a directory with the tree `site`. It leaves a tree at the path, with the files of the branch.
const COMMANDS: [(&str, &str, &str); 7] = [
    ("chmod -R g+w site", "site", "old"),
    ("chown -R daemon site", "site", "old"),
    ("cp -a site copy", "copy", "old"),
    ("rsync -a $local/new/ site", "site", "new"),
    (
        "git --git-dir $local/git --work-tree site checkout -qf new",
        "site",
        "new",
    ),
    ("unzip -qo $local/new.zip -d site", "site", "new"),
    ("mv site ../../other", "../../other/site", "old"),
];

fn file_path(tree: &Path, index: u64) -> PathBuf {
    tree.join(format!("{:02}/{index:04}", index / DIRECTORY_FILES))
}

fn write_tree(tree: &Path, branch: &str) {
    for index in 0..FILES {
        let path = file_path(tree, index);
        if index % DIRECTORY_FILES == 0 {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
        }
        fs::write(path, format!("{branch} {index}\n").repeat(100)).unwrap();
    }
}

fn prepare_sources(local: &Path) {
    for branch in ["new", "old"] {
        write_tree(&local.join(branch), branch);
        let script = format!(
            "export GIT_DIR=$PWD/git GIT_WORK_TREE=$PWD/{branch}
             touch -d 2020-02-02 {branch}/*/*
             git init -q; git checkout -qb {branch}; git add -A
             git -c user.name=test -c user.email=test@localhost commit -qm {branch}
             git archive -o {branch}.zip {branch}"
        );
        sh(local, &script);
    }
}

/// Runs `work` while a thread for each tree calls stat on a tenth of its files, ten times a second.
fn beside_readers(trees: &[PathBuf], work: impl FnOnce()) {
    let visit = |tree: &Path| {
        let indexes = (0..FILES).step_by(10);
        indexes.filter(|index| file_path(tree, *index).exists()).count() as u64
    };
    thread::scope(|scope| {
        let mut stops = Vec::new();
        for tree in trees {
            assert_eq!(visit(tree), FILES / 10);
            let (stop, stopped) = mpsc::channel::<()>();
            stops.push(stop);
            scope.spawn(move || {
                while stopped.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
                    visit(tree);
                }
            });
        }
        work();
    });
}

/// Node 0 writes each tree, and node 1 runs the command.
fn check_counts(test: &str, commands: &[(&str, &str, &str)], readers: &[usize], commits_max: u64) {
    let cluster = Cluster::own(test, Options::default());
    let local = cluster.local_dir(test);
    prepare_sources(&local);
    for volume in ["sites", "other"] {
        let _ = cluster.node(0).cli_ok(&["volume", "create", volume]);
    }
    let counts = || {
        let status = cluster.node(1).status();
        (status.applied_index(), status.number("/leases/requests"))
    };
    let mut costly = Vec::new();
    for (index, (command, result, branch)) in commands.iter().enumerate() {
        let dir = |node: usize| cluster.node(node).path(format!("volumes/sites/{index}"));
        let run = |script: &str| sh(&dir(1), &format!("local={}; {script}", local.display()));
        write_tree(&dir(0).join("site"), "old");
        sh(&dir(0), "sync site/*/*");
        let trees: Vec<_> = readers.iter().map(|node| dir(*node).join("site")).collect();
        beside_readers(&trees, || {
            let (before, start) = (counts(), Instant::now());
            run(&format!("{command}; sync ."));
            let (time, after) = (start.elapsed(), counts());
            let (commits, requests) = (after.0 - before.0, after.1 - before.1);
            let program = command.split(' ').next().unwrap();
            let beside = if readers.is_empty() { "" } else { " beside readers" };
            figure::value(
                format!("{program}{beside}"),
                format!(
                    "{commits} commits, {requests} lease requests, {:.1} s",
                    time.as_secs_f64()
                ),
            );
            if commits > commits_max || requests > FILES / 2 {
                costly.push((command, commits, requests));
            }
        });
        run(&format!("diff -r {result} $local/{branch}"));
    }
    // While a recall is slow, the calls request their leases one by one.
    assert_in_time!(
        costly.is_empty(),
        "commits and lease requests for {FILES} files: {costly:?}"
    );
}

#[test]
fn programs_ask_the_cluster_for_many_files_at_once() {
    check_counts("trees_alone", &COMMANDS, &[], FILES / 10);
}

#[test]
fn readers_on_other_nodes_cause_no_request_for_each_file() {
    // The other commands change names. Each lookup of a reader then recalls the directory, which costs a commit.
    check_counts("trees_readers", &COMMANDS[..3], &[0, 2], FILES / 4);
}

//! What a failover keeps of changes that no program has synced. The programs are processes of their own, because an open
//! file on a cut mount would make each command of the test wait.

mod closed_files;
mod queue;
mod wear;

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::background::BackgroundScript;
use bramble_tests::gluster::GlusterPool;
use bramble_tests::run::try_sh;
use bramble_tests::{Cluster, Options, assert_in_time, figure, outcome, sh, wait_for_ok, wait_for_progress};

use bramble_tests::devices::throttle;

const PATIENCE: Duration = Duration::from_secs(180);
const VICTIM: usize = 1;
const PHOTOS: usize = 60;
const DATABASE: &str = "while :; do echo row >>rows; sync rows; sleep 0.02; done";

/// Each way stores the file `$photo` under the name `$n`.
const UPLOADS: [(&str, &str); 7] = [
    ("new", "cat $photo >$n"),
    ("renamed", "cat $photo >$n.part; mv $n.part $n"),
    ("synced", "cat $photo >$n.part; sync $n.part; mv $n.part $n"),
    (
        "linked",
        "cat $photo >$n.part; sync $n.part; ln $n.part $n; rm $n.part",
    ),
    ("reserved", ": >$n; sync $n; cat $photo >$n"),
    (
        "appended",
        "head -c 9999 $photo >$n; sync $n; tail -c +10000 $photo >>$n",
    ),
    ("rewritten", "echo old >$n; sync $n; cat $photo >$n"),
];

fn on_usb_sticks(test: &str) -> bramble_tests::cluster::OwnCluster {
    let options = Options {
        device_mib: Some(1024),
        limits: vec![("journal_ready_bytes", 16 << 20)],
        ..Options::with_servers()
    };
    let cluster = Cluster::own(test, options);
    for node in cluster.nodes() {
        throttle(&cluster, node, 60);
    }
    cluster
}

/// One filesystem, as the victim and a survivor see it.
struct FailoverSite<'a> {
    cluster: &'a Cluster,
    victim: PathBuf,
    survivor: PathBuf,
    /// A directory outside of it.
    local: PathBuf,
    is_bramble: bool,
    /// The uploads whose commit took more than a second.
    late_commits: RefCell<Vec<String>>,
}

impl<'a> FailoverSite<'a> {
    fn new(cluster: &'a Cluster, name: &str, [victim, survivor]: [PathBuf; 2]) -> Self {
        Self {
            cluster,
            victim,
            survivor,
            local: cluster.local_dir(name),
            is_bramble: false,
            late_commits: RefCell::default(),
        }
    }

    fn of_bramble(cluster: &'a Cluster) -> Self {
        let mounts = [VICTIM, 0].map(|index| cluster.node(index).mount.clone());
        Self {
            is_bramble: true,
            ..Self::new(cluster, "local", mounts)
        }
    }

    /// Makes a directory. Returns its paths on the victim and on the survivor.
    fn directory(&self, name: &str) -> [PathBuf; 2] {
        sh(&self.survivor, &format!("mkdir {name}; sync ."));
        // GlusterFS connects again only some seconds after an earlier cut.
        let write = format!("cd {}/{name}; echo >back; sync back", self.victim.display());
        wait_for_ok("a write on the victim", PATIENCE, || {
            outcome(&try_sh(&self.local, &write))
        });
        [&self.victim, &self.survivor].map(|mount| mount.join(name))
    }

    fn wait_for_mark(&self, name: &str) {
        wait_for_progress(name, PATIENCE, || self.local.join(name).exists().then_some(()));
    }

    /// Runs `observe` while the victim's cable is out.
    fn after_cut<T>(&self, observe: impl FnOnce() -> T) -> T {
        self.cluster.network().cut(VICTIM);
        assert!(!self.cluster.network().reaches(0, VICTIM));
        let found = observe();
        self.cluster.network().heal(VICTIM);
        self.cluster.wait_healthy();
        found
    }

    /// The victim copies old photos beside a database, and destroys each source. Returns how many are lost.
    fn photos_lost_in_a_move(&self, way: &str, destroy: &str) -> usize {
        let ([here, there], local) = (self.directory(way), self.local.display());
        let photo = self.local.join("old photo");
        sh(&self.local, "head -c 600000 /dev/urandom >'old photo'");
        sh(
            &there,
            &format!(
                "for n in $(seq {PHOTOS}); do cat '{}' >old$n; done; sync old*",
                photo.display()
            ),
        );
        let mover = format!(
            "for n in $(seq {PHOTOS}); do dd if=old$n of=new$n bs=1M status=none; {destroy}; [ $n != 25 ] || : >{local}/{way}; done"
        );
        let _programs = [DATABASE, &mover].map(|script| BackgroundScript::start(self.cluster, &here, script));
        self.wait_for_mark(way);
        let photo = fs::read(photo).unwrap();
        let is_whole = |name: String| fs::read(there.join(name)).is_ok_and(|found| found == photo);
        self.after_cut(|| {
            assert!(is_whole("new1".into()), "the move has not begun");
            let is_lost = |n: &usize| !is_whole(format!("old{n}")) && !is_whole(format!("new{n}"));
            (1..=PHOTOS).filter(is_lost).count()
        })
    }

    /// Waits a second, and then until the victim has committed all its changes. Notes if that takes longer.
    fn wait_a_second(&self, what: &str) {
        let second = Duration::from_secs(1);
        if !self.is_bramble {
            sleep(second);
        } else if !self.cluster.node(VICTIM).commits_within(second) {
            self.late_commits.borrow_mut().push(what.to_owned());
        }
    }

    /// This must follow the checks of the data.
    fn check_commit_times(&self) {
        let late = self.late_commits.borrow();
        assert_in_time!(
            late.is_empty(),
            "{late:?} had no commit a second after their rows"
        );
    }

    /// The victim stores an upload, and the survivor syncs its row. The cable goes a second later. Returns whether the
    /// upload is lost.
    fn loses_upload(&self, name: &str, script: &str, bytes: usize) -> bool {
        let [here, there] = self.directory(&format!("{name}{bytes}"));
        let photo = self.local.join("photo");
        sh(&self.local, &format!("head -c {bytes} /dev/urandom >photo"));
        sh(&here, &format!("photo={}; n=upload; {script}", photo.display()));
        sh(&self.survivor, "echo upload >>rows; sync rows");
        self.wait_a_second(&format!("{name}, {bytes} bytes"));
        self.after_cut(|| fs::read(there.join("upload")).ok() != fs::read(&photo).ok())
    }

    /// The victim appends to an open log, and saves its length in a second file. Returns by how much that position is
    /// ahead of the log.
    fn position_ahead_of_log(&self) -> u64 {
        let [here, there] = self.directory("position");
        let queue = format!(
            "exec 3>>log; printf x >&3; sync log; n=1; while :; do printf x >&3; n=$((n + 1)); echo $n >position; \
             [ $n != 30 ] || : >{}/position; sleep 0.05; done",
            self.local.display()
        );
        let _programs = [DATABASE, &queue].map(|script| BackgroundScript::start(self.cluster, &here, script));
        self.wait_for_mark("position");
        self.after_cut(|| {
            let position = String::from_utf8(try_sh(&there, "cat position").stdout).unwrap();
            // The program has also passed through the moment of an empty file.
            let position: u64 = position.trim().parse().unwrap_or(0);
            position.saturating_sub(fs::metadata(there.join("log")).unwrap().len())
        })
    }
}

#[test]
fn a_failover_keeps_moved_photos_uploads_and_positions() {
    let cluster = on_usb_sticks("failover");
    let site = FailoverSite::of_bramble(&cluster);
    // The upload comes first, because a move uses the early commits up.
    let (name, script) = UPLOADS[2];
    assert!(!site.loses_upload(name, script, 30_000), "the upload is lost");
    let photos = site.photos_lost_in_a_move("removed", "rm old$n");
    let ahead = site.position_ahead_of_log();
    assert_eq!((photos, ahead), (0, 0), "lost photos, and the lead of a position");
    site.check_commit_times();
}

/// Prints the figures of one filesystem. Returns how many files it has lost, and how many new messages NATS has delivered.
fn count_losses(name: &str, site: &FailoverSite<'_>) -> (usize, usize) {
    let moves = [
        ("removed", "rm old$n"),
        ("truncated", ": >old$n"),
        ("replaced", "echo moved >note; mv note old$n"),
    ];
    let sized = UPLOADS
        .iter()
        .flat_map(|upload| [30_000, 3_000_000].map(|bytes| (upload, bytes)));
    let lost = sized.filter(|((way, script), bytes)| site.loses_upload(way, script, *bytes));
    let lost = Vec::from_iter(lost.map(|((way, _), bytes)| (way, bytes)));
    // The moves come later, because they use the early commits up.
    let photos = moves.map(|(way, destroy)| site.photos_lost_in_a_move(way, destroy));
    let delivered = queue::new_messages_after_failover(site);
    eprintln!("{name} has lost these photos: {photos:?}, and these uploads: {lost:?}");
    figure::value(
        format!("{name}: photos lost in three moves"),
        photos.iter().sum::<usize>(),
    );
    figure::value(format!("{name}: uploads lost, of 14"), lost.len());
    figure::value(format!("{name}: new messages of NATS, of 5"), delivered);
    (photos.iter().sum::<usize>() + lost.len(), delivered)
}

#[test]
#[ignore = "needs nats-server, and pulls a cable 18 times"]
fn each_way_to_move_or_store_a_file_survives() {
    let cluster = on_usb_sticks("failover_ways");
    let site = FailoverSite::of_bramble(&cluster);
    assert_eq!(count_losses("bramble", &site), (0, 5));
    site.check_commit_times();
}

#[test]
#[ignore = "needs glusterfs-server and nats-server"]
fn glusterfs_keeps_the_same_files() {
    let cluster = Cluster::own("failover_glusterfs", Options::with_servers());
    let mut pool = GlusterPool::start(&cluster);
    pool.create("site", "replica 3");
    // The default of 42 seconds would only delay each read.
    pool.gluster("volume set site network.ping-timeout 5");
    let mounts = [VICTIM, 0].map(|index| pool.mount("site", index, false));
    // The count of messages varies there, so it is only a figure.
    let (lost_files, _) = count_losses("glusterfs", &FailoverSite::new(&cluster, "local", mounts));
    assert_eq!(lost_files, 0);
}

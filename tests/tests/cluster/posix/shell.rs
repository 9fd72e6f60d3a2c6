//! Random lines of coreutils, tar, rsync and git run on the cluster and on a local directory, with the same result.

mod rounds;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bramble_tests::background::BackgroundScript;
use bramble_tests::run::describe;
use bramble_tests::{Cluster, Options, Seed, assert_success, brief_or_full, duration_or, sh};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use rounds::{ENVIRONMENT, LISTING, RoundShape, TREE_FILES_MAX};

/// A busy machine cannot explain a sync that takes so long.
const SYNC_TIME_MAX: Duration = Duration::from_secs(30);
const LINE_TIME_MAX: Duration = Duration::from_secs(240);
/// A run of less than a minute has no time for a larger tree.
const BRIEF_TREE_FILES_MAX: usize = 1024;

/// SQLite commits five rows a second.
struct SyncingDatabase {
    name: String,
    script: BackgroundScript,
    /// A local file with the number of each committed row.
    confirmations: PathBuf,
}

impl SyncingDatabase {
    fn start(cluster: &Cluster, node: usize) -> Self {
        let name = format!("database{node}");
        let confirmations = cluster.local_dir("confirmations").join(&name);
        fs::write(&confirmations, "").unwrap();
        let script = format!(
            "mkdir {name}; {{
                 echo 'pragma journal_mode=wal; pragma synchronous=full; create table t(x);'
                 until [ -e {0}.end ]; do echo 'insert into t values (1); select count(*) from t;'; sleep 0.2; done
             }} | sqlite3 -bail {name}/db >>{0}",
            confirmations.display()
        );
        Self {
            script: BackgroundScript::start(cluster, &cluster.node(node).mount, &script),
            name,
            confirmations,
        }
    }

    fn check_progress(&mut self) {
        if let Some(output) = self.script.output_within(Duration::ZERO) {
            panic!("{} has ended: {}", self.name, describe(&output));
        }
        let confirmed_at = fs::metadata(&self.confirmations).unwrap().modified().unwrap();
        let silence = confirmed_at.elapsed().unwrap_or_default();
        assert!(silence < SYNC_TIME_MAX, "a sync of {} does not end", self.name);
    }

    /// Ends the database, and checks that `mount` has each confirmed row.
    fn finish(mut self, mount: &Path) {
        fs::write(self.confirmations.with_extension("end"), "").unwrap();
        let output = self.script.output_within(SYNC_TIME_MAX);
        assert_success(&output.expect("the database does not end"), || &self.name);
        let confirmed = fs::read_to_string(&self.confirmations).unwrap();
        let query = "sqlite3 db 'pragma integrity_check; select count(*) from t'";
        assert_eq!(
            sh(&mount.join(&self.name), query),
            format!("ok\n{}\n", confirmed.lines().last().unwrap())
        );
    }
}

struct ShellComparison<'a> {
    cluster: &'a Cluster,
    databases: [SyncingDatabase; 2],
    /// No line begins after this moment.
    end: Instant,
}

impl ShellComparison<'_> {
    /// Returns the output of a script that must succeed, or `None` if it still runs after `limit`.
    fn run_within(&mut self, limit: Duration, dir: &Path, script: &str) -> Option<String> {
        let start = Instant::now();
        let mut running = BackgroundScript::start(self.cluster, dir, &format!("{ENVIRONMENT}\n{script}"));
        while start.elapsed() < limit {
            self.databases
                .iter_mut()
                .for_each(SyncingDatabase::check_progress);
            if let Some(output) = running.output_within(Duration::from_secs(1)) {
                assert_success(&output, || format!("`{script}` in {}", dir.display()));
                return Some(String::from_utf8(output.stdout).unwrap());
            }
        }
        None
    }

    fn run(&mut self, dir: &Path, script: &str) -> String {
        let printed = self.run_within(LINE_TIME_MAX, dir, script);
        printed.unwrap_or_else(|| panic!("`{script}` does not end in {}", dir.display()))
    }

    /// Runs a script in both directories, and compares what it prints.
    fn compare(&mut self, local: &Path, mounted: &Path, script: &str) {
        let (expected, found) = (self.run(local, script), self.run(mounted, script));
        let first_difference = expected
            .lines()
            .zip(found.lines())
            .find(|(one, other)| one != other);
        assert!(
            expected == found,
            "{} and {} differ: {first_difference:?}",
            local.display(),
            mounted.display()
        );
    }

    fn play_round(&mut self, rng: &mut StdRng, name: &str, shape: &RoundShape) {
        let (nodes, start) = (self.cluster.nodes(), Instant::now());
        let [releases, local] = ["releases", "local"].map(|dir| self.cluster.local_dir(dir));
        shape.write_releases(rng, &releases);
        let lines = shape.choose_lines(rng, &releases, nodes.len());
        self.run(&nodes[lines[0].node].mount, &format!("mkdir {name}"));
        let mut writer = 0;
        for line in &lines {
            writer = line.node;
            let (node, script) = (&nodes[writer], &line.script);
            let shown = script.replace(releases.to_str().unwrap(), "$releases");
            eprintln!(
                "  {:5.1} s, {}: {shown}",
                start.elapsed().as_secs_f64(),
                node.name
            );
            self.compare(&local, &node.path(name), script);
            if line.syncs {
                let synced = self.run_within(SYNC_TIME_MAX, &node.mount, "sync .");
                assert!(synced.is_some(), "a sync on {} does not end", node.name);
            }
            if Instant::now() > self.end {
                break;
            }
        }
        // A read takes the writer's leases away, and commits its changes. So only the round's end has one.
        let reader = &nodes[(writer + rng.random_range(1..nodes.len())) % nodes.len()];
        eprintln!("  {:5.1} s, {} reads", start.elapsed().as_secs_f64(), reader.name);
        self.compare(&local, &reader.path(name), LISTING);
        for dir in [releases, local] {
            fs::remove_dir_all(dir).unwrap();
        }
        self.run(&reader.mount, &format!("rm -r {name}"));
    }
}

#[test]
fn random_lines_end_and_leave_the_tree_of_ext4() {
    let duration = duration_or(Duration::from_secs(brief_or_full(20, 1200)));
    let files_max = if duration < Duration::from_secs(60) {
        BRIEF_TREE_FILES_MAX
    } else {
        TREE_FILES_MAX
    };
    let options = Options {
        limit: duration + 4 * LINE_TIME_MAX,
        ..Options::default()
    };
    let (cluster, mut seed) = (Cluster::own("shell", options), Seed::new());
    let start = Instant::now();
    let mut comparison = ShellComparison {
        cluster: &cluster,
        // The third node has no database, because a node commits differently while a program syncs.
        databases: [0, 1].map(|node| SyncingDatabase::start(&cluster, node)),
        end: start + duration,
    };
    for round in (1..).take_while(|_| start.elapsed() < duration) {
        let mut rng = StdRng::seed_from_u64(seed.random());
        let shape = RoundShape::choose(&mut rng, files_max);
        eprintln!("round {round} after {} s: {shape:?}", start.elapsed().as_secs());
        comparison.play_round(&mut rng, &format!("round{round}"), &shape);
    }
    for database in comparison.databases {
        database.finish(&cluster.node(2).mount);
    }
}

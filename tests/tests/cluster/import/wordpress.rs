//! Moves a running WordPress with MariaDB from GlusterFS to Bramble and back, and prints the time without the site.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bramble_tests::gluster::{GlusterPool, beside};
use bramble_tests::run::try_sh;
use bramble_tests::{Cluster, brief_or_full, run, sh, try_run, wait_for};

use super::gluster::cluster_for_gluster;
use super::{Dialogue, assert_equal, import_command, text};

const PATIENCE: Duration = Duration::from_secs(300);
const PACKAGES: &str = "set BRAMBLE_TEST_WORDPRESS to a directory in which you have run \
                        `apt-get download wordpress wordpress-theme-twentytwentythree`";
/// In the network namespace of the node that runs the site.
const ADDRESS: &str = "127.0.0.1:8080";
const UPLOAD_BYTES: u64 = 256 << 10;
const CLIENT: &str = "mariadb --no-defaults -N -uroot -S socket";

const CONFIG: &str = "<?php
define('DB_NAME', 'test'); define('DB_USER', 'root'); define('DB_PASSWORD', '');
define('DB_HOST', 'localhost:' . getenv('DB_SOCKET'));
define('WP_HOME', 'http://127.0.0.1:8080'); define('WP_SITEURL', WP_HOME);
define('WP_HTTP_BLOCK_EXTERNAL', true); define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';
";
const INSTALL: &str = "<?php
define('WP_INSTALLING', true);
function wp_new_blog_notification() {}
require 'wp-load.php'; require 'wp-admin/includes/upgrade.php';
add_filter('pre_http_request', fn() => new WP_Error());
wp_install('Moved site', 'admin', 'admin@example.org', false);
echo 'installed';
";
/// Publishes a post with an upload.
const PUBLISH: &str = "<?php
require 'wp-load.php';
$title = 'post-' . intval($_GET['n']);
$upload = wp_upload_bits($title . '.txt', null, $title);
if (!$upload['error'] && wp_insert_post(['post_title' => $title, 'post_status' => 'publish'])) echo 'published';
";

/// MariaDB and PHP's web server, on the files below `root`.
struct Site<'a> {
    cluster: &'a Cluster,
    dir: PathBuf,
    root: PathBuf,
    programs: Vec<Child>,
}

/// The site runs on another node than the import.
const SITE_NODE: usize = 1;

fn get(cluster: &Cluster, path: &str) -> String {
    let mut curl = beside(cluster.node(SITE_NODE), "curl");
    curl.args(["-s", "--noproxy", "*", &format!("http://{ADDRESS}/{path}")]);
    String::from_utf8_lossy(&curl.output().unwrap().stdout).into_owned()
}

fn publish(cluster: &Cluster, number: u32) -> bool {
    get(cluster, &format!("publish.php?n={number}")).ends_with("published")
}

impl<'a> Site<'a> {
    fn start(cluster: &'a Cluster, root: &Path) -> Self {
        let dir = cluster.local_dir("site");
        let mut database = Command::new("/usr/sbin/mariadbd");
        database.args([
            "--no-defaults",
            "--skip-networking",
            "--user=root",
            "--innodb-buffer-pool-size=64M",
        ]);
        for (option, path) in [
            ("datadir", root.join("db")),
            ("socket", dir.join("socket")),
            ("pid-file", dir.join("pid")),
        ] {
            database.arg(format!("--{option}={}", path.display()));
        }
        let mut web = beside(cluster.node(SITE_NODE), "php");
        web.args(["-S", ADDRESS, "-t", text(&root.join("html"))])
            .env("DB_SOCKET", dir.join("socket"));
        let spawn = |mut command: Command| {
            let log = File::options().create(true).append(true).open(dir.join("log"));
            let child = command.stderr(log.unwrap()).spawn().unwrap();
            cluster.janitor().add_pid(child.id());
            child
        };
        let programs = [web, database].map(spawn).into();
        let site = Self {
            cluster,
            dir,
            root: root.to_owned(),
            programs,
        };
        let ask = format!("{CLIENT} -e 'select 1'");
        wait_for("MariaDB", PATIENCE, || {
            try_sh(&site.dir, &ask).status.success().then_some(())
        });
        site
    }

    /// Prints how long the site is away without any import.
    fn restart(self, filesystem: &str) -> Self {
        let (cluster, root, stopped_at) = (self.cluster, self.root.clone(), Instant::now());
        drop(self);
        let site = Self::start(cluster, &root);
        site.wait_for_page();
        println!(
            "a restart on {filesystem}: {:.1} s without the site",
            stopped_at.elapsed().as_secs_f64()
        );
        site
    }

    fn sql(&self, statement: &str) -> String {
        sh(&self.dir, &format!("{CLIENT} test -e \"{statement}\""))
    }

    fn wait_for_page(&self) {
        wait_for("the front page", PATIENCE, || {
            get(self.cluster, "").contains("<title>Moved site").then_some(())
        });
    }

    fn assert_has(&self, posts: &[u32]) {
        let titles = self.sql("select post_title from wp_posts");
        let uploads = sh(
            &self.root,
            "find html/wp-content/uploads -name 'post-*.txt' -exec awk 1 {} +",
        );
        for title in posts.iter().map(|number| format!("post-{number}")) {
            assert!(
                titles.lines().any(|line| line == title),
                "the database lacks {title}"
            );
            assert!(
                uploads.lines().any(|line| line == title),
                "the uploads lack {title}"
            );
        }
        let checked = self.sql("check table wp_posts, wp_postmeta, wp_options");
        assert_eq!(checked.matches("status\tOK").count(), 3, "{checked}");
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        let signal = if std::thread::panicking() {
            eprintln!("{}", sh(&self.dir, "tail -n 30 log"));
            "-KILL"
        } else {
            "-TERM"
        };
        for program in &mut self.programs {
            let _ = try_run("kill", [signal, &program.id().to_string()]);
            let _ = program.wait();
        }
    }
}

/// Puts WordPress, uploads and an empty database into `root`.
fn fill(cluster: &Cluster, root: &Path, packages: &Path) {
    let unpacked = cluster.local_dir("unpacked");
    sh(
        &unpacked,
        &format!(
            "for package in {}/wordpress*.deb; do dpkg-deb -x $package .; done
             mv usr/share/wordpress html; rm -f html/wp-config.php
             mariadb-install-db --no-defaults --auth-root-authentication-method=normal --user=root --datadir=$PWD/db",
            packages.display()
        ),
    );
    for (name, code) in [
        ("wp-config.php", CONFIG),
        ("install.php", INSTALL),
        ("publish.php", PUBLISH),
    ] {
        fs::write(unpacked.join("html").join(name), code).unwrap();
    }
    sh(
        &unpacked,
        &format!("chown -hR 33:33 html; cp -a html db {}", root.display()),
    );
    // Each month has 200 uploads.
    let months = brief_or_full(10, 100);
    sh(
        &root.join("html/wp-content"),
        &format!(
            "seq {months} | xargs -P 4 -I % sh -ec 'mkdir -p uploads/old/%
                 head -c {} /dev/urandom | split -b {UPLOAD_BYTES} -d -a 3 - uploads/old/%/photo-'",
            200 * UPLOAD_BYTES
        ),
    );
}

#[test]
#[ignore = "takes minutes, and needs glusterfs-server, php-cli, php-mysql and the packages of WordPress"]
fn a_wordpress_moves_from_glusterfs_and_back() {
    let packages = PathBuf::from(std::env::var_os("BRAMBLE_TEST_WORDPRESS").expect(PACKAGES));
    let cluster = cluster_for_gluster("import-wordpress");
    let mut pool = GlusterPool::start(&cluster);
    pool.create("gv0", "replica 3");
    let (source, old) = (pool.mount("gv0", 0, false), pool.mount("gv0", SITE_NODE, true));
    let new = cluster.node(SITE_NODE).path("volumes/web");
    fill(&cluster, &old, &packages);
    let site = Site::start(&cluster, &old);
    wait_for("PHP", PATIENCE, || {
        (!get(&cluster, "readme.html").is_empty()).then_some(())
    });
    let installed = get(&cluster, "install.php");
    assert!(installed.ends_with("installed"), "{installed}");
    // Each new post changes this table, so the last pass reads all of it.
    let rows = brief_or_full(10_000, 50_000);
    site.sql(&format!(
        "insert into wp_postmeta (post_id, meta_key, meta_value) \
         select 100000 + seq, 'filler', repeat(md5(seq), 50) from seq_1_to_{rows}"
    ));
    site.wait_for_page();
    let site = site.restart("GlusterFS");
    let contents = sh(&old, "find . | wc -l; du -sm --apparent-size html db");
    println!(
        "names, and MiB: {}",
        contents.split_whitespace().collect::<Vec<_>>().join(" ")
    );

    let args = ["--volume", "web", "--stop", "read line"];
    let mut moving = Dialogue::start(&cluster, import_command(cluster.node(0), &source, &args));
    let (is_stopped, running): (_, &Cluster) = (AtomicBool::new(false), &cluster);
    let (mut posts, stopped_at) = std::thread::scope(|scope| {
        let author = scope.spawn(|| {
            let numbers = (1..5000).take_while(|_| !is_stopped.load(Ordering::Relaxed));
            let paced = numbers.inspect(|_| std::thread::sleep(Duration::from_millis(500)));
            paced
                .filter(|number| publish(running, *number))
                .collect::<Vec<_>>()
        });
        // The author must also end if the import fails.
        let asked = scope.spawn(|| moving.read_until("Running: ")).join();
        is_stopped.store(true, Ordering::Relaxed);
        asked.unwrap();
        let posts = author.join().unwrap();
        (posts, Instant::now())
    });
    drop(site);
    let stop_s = stopped_at.elapsed().as_secs_f64();
    moving.press_enter();
    moving.read_until("Start the stack now");
    let import_s = stopped_at.elapsed().as_secs_f64() - stop_s;
    let site = Site::start(&cluster, &new);
    let start_s = stopped_at.elapsed().as_secs_f64() - stop_s - import_s;
    site.wait_for_page();
    let away_s = stopped_at.elapsed().as_secs_f64();
    println!("{}", moving.finish());
    println!(
        "{away_s:.1} s without the site: stop {stop_s:.1} s, import {import_s:.1} s, start {start_s:.1} s, first page {:.1} s; \
         {} posts during the passes",
        away_s - stop_s - import_s - start_s,
        posts.len()
    );
    let site = site.restart("Bramble");
    assert!(!posts.is_empty());
    site.assert_has(&posts);
    let rsync_at = Instant::now();
    let (from, to) = (
        format!("{}/html/", old.display()),
        format!("{}/html/", new.display()),
    );
    assert_eq!(run("rsync", ["-naHAXi", "--delete", &from, &to]), "");
    println!(
        "rsync needs {:.1} s to compare only the attributes of html",
        rsync_at.elapsed().as_secs_f64()
    );
    assert_equal(&old.join("html"), &new.join("html"));

    // The way back, with what has happened since: the command of docs/GLUSTERFS.md.
    assert!(publish(&cluster, 9999));
    posts.push(9999);
    let stopped_at = Instant::now();
    drop(site);
    let (from, to) = (format!("{}/", new.display()), format!("{}/", old.display()));
    run(
        "rsync",
        ["-aHAX", "--numeric-ids", "--checksum", "--delete", &from, &to],
    );
    let site = Site::start(&cluster, &old);
    site.wait_for_page();
    println!(
        "the way back: {:.1} s without the site",
        stopped_at.elapsed().as_secs_f64()
    );
    site.assert_has(&posts);
}

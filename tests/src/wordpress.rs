//! A real WordPress with MariaDB, for the measurements of backups and of the import. The cluster needs namespaces.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use crate::gluster::beside;
use crate::run::try_sh;
use crate::{Cluster, sh, try_run, wait_for, wait_for_progress};
use bramble_hosts::programs::{WORDPRESS_CONFIG, WORDPRESS_INSTALLER};

const PATIENCE: Duration = Duration::from_secs(300);
const PACKAGES: &str = "set BRAMBLE_TEST_WORDPRESS to a directory in which you have run \
                        `apt-get download wordpress wordpress-theme-twentytwentythree`";
/// In the network namespace of the node that runs the site.
const ADDRESS: &str = "127.0.0.1:8080";
const UPLOAD_BYTES: u64 = 256 << 10;
const CLIENT: &str = "mariadb --no-defaults -N -uroot -S socket";

/// Publishes a post with an upload.
const PUBLISH: &str = "<?php
require 'wp-load.php';
$title = 'post-' . intval($_GET['n']);
$upload = wp_upload_bits($title . '.txt', null, $title);
if (!$upload['error'] && wp_insert_post(['post_title' => $title, 'post_status' => 'publish'])) echo 'published';
";

/// MariaDB and PHP's web server, on the files below `root`.
pub struct Site<'a> {
    cluster: &'a Cluster,
    dir: PathBuf,
    root: PathBuf,
    programs: Vec<Child>,
}

/// A follower, unless an election has changed that.
pub const SITE_NODE: usize = 1;

/// The directory with Debian's packages of WordPress.
pub fn packages() -> PathBuf {
    std::env::var_os("BRAMBLE_TEST_WORDPRESS").expect(PACKAGES).into()
}

fn get(cluster: &Cluster, path: &str) -> String {
    let mut curl = beside(cluster.node(SITE_NODE), "curl");
    curl.args(["-s", "--noproxy", "*", &format!("http://{ADDRESS}/{path}")]);
    String::from_utf8_lossy(&curl.output().unwrap().stdout).into_owned()
}

pub fn publish(cluster: &Cluster, number: u32) -> bool {
    get(cluster, &format!("publish.php?n={number}")).ends_with("published")
}

impl<'a> Site<'a> {
    /// Each month has 50 MiB of uploads.
    pub fn install(cluster: &'a Cluster, root: &Path, packages: &Path, months: u32) -> Self {
        fill(cluster, root, packages, months);
        let site = Self::start(cluster, root);
        wait_for("PHP", PATIENCE, || {
            (!get(cluster, "readme.html").is_empty()).then_some(())
        });
        let installed = get(cluster, "install.php");
        assert!(installed.ends_with("installed"), "{installed}");
        site
    }

    pub fn start(cluster: &'a Cluster, root: &Path) -> Self {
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
        web.args(["-S", ADDRESS, "-t"])
            .arg(root.join("html"))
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
    pub fn restart(self, filesystem: &str) -> Self {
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

    pub fn sql(&self, statement: &str) -> String {
        sh(&self.dir, &format!("{CLIENT} test -e \"{statement}\""))
    }

    pub fn wait_for_page(&self) {
        wait_for_progress("the front page", PATIENCE, || {
            get(self.cluster, "").contains("<title>Moved site").then_some(())
        });
    }

    pub fn assert_has(&self, posts: &[u32]) {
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

/// Puts WordPress into `html`, and an empty database into `db`.
pub fn unpack(unpacked: &Path, packages: &Path) {
    sh(
        unpacked,
        &format!(
            "for package in {}/wordpress*.deb; do dpkg-deb -x $package .; done
             mv usr/share/wordpress html; rm -f html/wp-config.php
             {}",
            packages.display(),
            bramble_hosts::install_mariadb!("--user=root --datadir=$PWD/db")
        ),
    );
    for (name, code) in [
        ("wp-config.php", WORDPRESS_CONFIG),
        ("install.php", WORDPRESS_INSTALLER),
        ("publish.php", PUBLISH),
    ] {
        fs::write(unpacked.join("html").join(name), code).unwrap();
    }
}

/// Puts WordPress, an empty database and 200 uploads for each month into `root`.
fn fill(cluster: &Cluster, root: &Path, packages: &Path, months: u32) {
    let unpacked = cluster.local_dir("unpacked");
    unpack(&unpacked, packages);
    sh(
        &unpacked,
        &format!("chown -hR 33:33 html; cp -a html db {}", root.display()),
    );
    sh(
        &root.join("html/wp-content"),
        &format!(
            "seq {months} | xargs -P 4 -I % sh -ec 'mkdir -p uploads/old/%
                 head -c {} /dev/urandom | split -b {UPLOAD_BYTES} -d -a 3 - uploads/old/%/photo-'",
            200 * UPLOAD_BYTES
        ),
    );
}

//! Machines with the package, systemd, Docker and keepalived, and a laptop on the same switch.

pub mod hosts;
pub mod page;
pub mod visitors;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_hosts::device::{IoGroup, Limits};

use crate::janitor::Janitor;
use crate::machine::{BootedMachine, Machine};
use crate::net::Network;
use crate::{images, package, run, sh, try_run};

use self::visitors::SLOW_PAGE;
use crate::devices::plug_blank;
use crate::wordpress;

pub const PAUSE: Duration = Duration::from_secs(1);
/// A task runs before its site answers, and a request to an address that has just moved can hang for a minute.
pub const SETTLE_TIME: Duration = Duration::from_secs(160);
pub const VIP: &str = "10.77.0.100";

/// Docker changes the settings of its network namespaces. The other settings of the kernel stay read-only.
const DOCKER_DROP_IN: &str = "[Service]
ExecStartPre=/bin/sh -ec 'mountpoint -q /proc/sys/net || \
    { mount --bind /proc/sys/net /proc/sys/net; mount -o remount,bind,rw /proc/sys/net; }'
";

pub struct Home {
    janitor: Janitor,
    pub switch: String,
    /// The root directory of the machines' Debian, if it is not that of the real machine.
    system: Option<PathBuf>,
    /// Each machine's Docker gets this one of the [`images`].
    image: &'static str,
}

pub struct Pi<'a> {
    pub machine: Machine<'a>,
    pub stick: String,
    pub ssd: String,
    pub host: usize,
}

/// WordPress does not sync an upload, so only the row of a confirmed post must survive a power cut.
const LIST_POSTS: &str = r#"<?php require "wp-load.php";
foreach ($wpdb->get_col("select post_title from wp_posts") as $title) echo $title, "\n";"#;

pub fn stack_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("stack")
}

impl Home {
    /// The machines run this release of Debian.
    pub fn with_debian(suite: &str) -> Self {
        let systems =
            std::env::var_os("BRAMBLE_TEST_SYSTEMS").expect("`scripts/test full outages` sets this");
        Self {
            system: Some(Path::new(&systems).join(suite)),
            ..Self::with_wordpress()
        }
    }

    pub fn dir(&self) -> &Path {
        self.janitor.dir()
    }

    /// The machines get the image and the files of a WordPress.
    pub fn with_wordpress() -> Self {
        let home = Self::with_image(images::PHP, Duration::from_secs(3600));
        let dir = home.dir();
        sh(dir, "mkdir site");
        fs::copy(stack_dir().join("blog.yml"), dir.join("srv/blog.yml")).unwrap();
        wordpress::unpack(&dir.join("site"), &wordpress::packages());
        fs::write(dir.join("site/html/posts.php"), LIST_POSTS).unwrap();
        fs::write(dir.join("site/html/slow.php"), SLOW_PAGE).unwrap();
        sh(dir, "tar -C site -czf srv/site.tar.gz html db");
        home
    }

    /// The janitor ends the machines after `limit`.
    pub fn with_image(image: &'static str, limit: Duration) -> Self {
        let janitor = Janitor::new(limit);
        let Network::Namespaces { switch } = Network::namespaces(&janitor, 0) else {
            unreachable!()
        };
        run(
            "ip",
            [
                "-n",
                &switch,
                "address",
                "replace",
                "10.77.0.200/24",
                "dev",
                "bridge",
            ],
        );
        let dir = janitor.dir();
        sh(dir, "mkdir srv image");
        let package = std::env::var_os("BRAMBLE_TEST_PACKAGE");
        let package = package.map_or_else(|| package::build(&dir.join("package")), PathBuf::from);
        fs::copy(package, dir.join("srv/bramble.deb")).unwrap();
        images::fill(image, &dir.join("image"));
        sh(dir, "tar -C image -cf srv/image.tar .");
        Self {
            janitor,
            switch,
            system: None,
            image,
        }
    }

    pub fn three_pis(&self) -> [Pi<'_>; 3] {
        [("first", 1), ("second", 2), ("third", 3)].map(|(label, host)| self.blank(label, host))
    }

    /// Installs `/srv/PACKAGE.deb` on blank machines, and forms a cluster with a Swarm and the virtual address. A
    /// machine with the file `/srv/program` runs that in place of the package's program.
    pub fn form_cluster<'a>(&self, pis: &'a [Pi<'a>], package: &str) -> Vec<BootedMachine<'a>> {
        let mut nodes: Vec<BootedMachine<'a>> = Vec::new();
        for pi in pis {
            let place = match nodes.first() {
                None => "--listen 10.77.0.1".to_owned(),
                Some(first) => format!("--peer 10.77.0.1 --token {}", first.run("bramble token")),
            };
            let node = self.first_boot(pi);
            node.run(&format!(
                "dpkg --install /srv/{package}.deb; [ ! -e /srv/program ] || install /srv/program /usr/bin/bramble
                 bramble bootstrap {place} --vip {VIP}/24 --disk {0} --yes-erase {0}",
                pi.stick
            ));
            nodes.push(node);
        }
        nodes
    }

    /// A machine with Docker and two blank disks. `label` tells machines with the same host name apart.
    pub fn blank(&self, label: &str, host: usize) -> Pi<'_> {
        let machine = Machine::new(&self.janitor, label);
        self.system.iter().for_each(|root| machine.use_system(root));
        let group = self.janitor.process.unique_name(label);
        let docker = serde_json::json!({
            // A router refuses the name of a missing task at once. A name server without a route would take 4 s.
            "dns": ["127.0.0.1"],
            "storage-driver": "overlay2",
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            "cgroup-parent": format!("/{group}/docker"),
        });
        let [stick, ssd, card] = [("stick", 7600), ("ssd", 9000), ("card", 3072)]
            .map(|(disk, mib)| plug_blank(&self.janitor, &machine, &format!("{label}-{disk}"), mib));
        // Docker's layers cannot lie on the machine's root directory, which is an overlay itself.
        run("mkfs.ext4", ["-q", &card]);
        for (path, text) in [
            ("etc/hostname", format!("pi-{host}\n")),
            ("etc/fstab", format!("{card} /var/lib/docker ext4 defaults 0 0\n")),
            ("etc/docker/daemon.json", docker.to_string()),
            (
                "etc/systemd/system/docker.service.d/test.conf",
                DOCKER_DROP_IN.into(),
            ),
        ] {
            fs::write(machine.initial_file(path), text).unwrap();
        }
        for unit in [
            "keepalived.service",
            "docker.service",
            "docker.socket",
            "containerd.service",
        ] {
            let path = format!("usr/lib/systemd/system/{unit}");
            let system = self.system.as_deref().unwrap_or(Path::new("/"));
            fs::copy(system.join(&path), machine.initial_file(&path)).unwrap();
        }
        sh(
            self.janitor.dir(),
            &format!("cp -rl srv {}", machine.initial_file("srv").display()),
        );
        Pi {
            machine,
            stick,
            ssd,
            host,
        }
    }

    /// Gives the stick the limits of a cheap one. This needs control groups of version 1.
    pub fn slow_down_stick(&self, pi: &Pi<'_>) {
        let limits = Limits {
            write_requests: 60,
            read_requests: 1000,
            write_bytes: 10 << 20,
            read_bytes: 25 << 20,
        };
        let device = run("stat", ["-c", "%Hr:%Lr", &pi.stick]);
        let root = IoGroup::root().expect("the root group takes no limits");
        // A limit does not apply to the groups below its own.
        let own = sh(
            &root.0,
            &format!("find $PWD -type d -path '*/{}*'", pi.machine.group()),
        );
        for group in own.lines().map(|path| IoGroup(path.into())).chain([root]) {
            group.limit(&self.janitor.process, device.trim(), limits).unwrap();
        }
    }

    pub fn boot<'a>(&self, pi: &'a Pi<'a>) -> BootedMachine<'a> {
        let booted = pi.machine.boot();
        booted.connect(&self.switch, pi.host);
        booted
    }

    /// Boots a blank machine, and gives its Docker the image.
    pub fn first_boot<'a>(&self, pi: &'a Pi<'a>) -> BootedMachine<'a> {
        let booted = self.boot(pi);
        booted.run(&format!(
            "systemctl enable --now docker; docker import /srv/image.tar {}; sync -f /var/lib/docker",
            self.image
        ));
        booted
    }

    /// Boots a blank machine, and runs `command` after the installation.
    pub fn install<'a>(&self, pi: &'a Pi<'a>, command: &str) -> BootedMachine<'a> {
        let booted = self.first_boot(pi);
        booted.run("dpkg --install /srv/bramble.deb");
        eprintln!(
            "{}",
            booted.run(&format!("{command} --disk {0} --yes-erase {0}", pi.stick))
        );
        booted
    }

    /// The laptop asks the virtual address. The answer is empty after an error.
    pub fn get(&self, path: &str) -> String {
        let (net, url) = (
            format!("--net=/run/netns/{}", self.switch),
            format!("http://{VIP}/{path}"),
        );
        let output = try_run(
            "nsenter",
            [
                &net,
                "curl",
                "-sf",
                "--connect-timeout",
                "2",
                "--max-time",
                "60",
                "--noproxy",
                "*",
                &url,
            ],
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

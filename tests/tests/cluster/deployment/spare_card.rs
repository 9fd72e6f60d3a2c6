//! Machines with a real systemd boot from a spare card. The card is a loop device with two partitions, whose files
//! become part of the machine's root directory.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bramble_tests::janitor::Janitor;
use bramble_tests::machine::{BootedMachine, Machine};
use bramble_tests::net::Network;
use bramble_tests::{assert_in_time, package, run, sh};

use bramble_tests::home::page::ManualPage;

const LOG: &str = "/boot/firmware/bramble-card.log";
const VIP: &str = "10.77.0.100";

/// Makes an apt repository with a package docker-ce, which starts the real machine's dockerd.
const MAKE_REPOSITORY: &str = "mkdir -p docker/DEBIAN docker/etc/systemd/system
cat >docker/DEBIAN/control <<END
Package: docker-ce
Version: 1
Architecture: all
Maintainer: test
Description: test
END
cat >docker/etc/systemd/system/docker.service <<END
[Service]
Type=notify
ExecStart=$(command -v dockerd) --storage-driver vfs --bridge none --iptables=false --ip-forward=false --exec-opt native.cgroupdriver=cgroupfs
[Install]
WantedBy=multi-user.target
END
printf '#!/bin/sh\\nsystemctl daemon-reload; systemctl enable --now docker\\n' >docker/DEBIAN/postinst
chmod 755 docker/DEBIAN docker/DEBIAN/postinst
dpkg-deb --build docker docker.deb
cat docker/DEBIAN/control - >Packages <<END
Filename: ./docker.deb
Size: $(stat -c %s docker.deb)
SHA256: $(sha256sum docker.deb | cut -c-64)
END";

const INSTALL_DOCKER: &str = "echo key >/usr/share/keyrings/test.asc
echo 'deb [trusted=yes signed-by=/usr/share/keyrings/test.asc] file:/srv/packages ./' >/etc/apt/sources.list.d/docker-test.list
dpkg --install /srv/packages/docker.deb";

struct Site {
    janitor: Janitor,
    switch: String,
    packages: PathBuf,
}

impl Site {
    fn new() -> Self {
        let janitor = Janitor::new(Duration::from_secs(900));
        let Network::Namespaces { switch } = Network::namespaces(&janitor, 0) else {
            unreachable!()
        };
        let packages = janitor.dir().join("packages");
        fs::rename(package::build(&packages), janitor.dir().join("bramble.deb")).unwrap();
        sh(&packages, MAKE_REPOSITORY);
        Self {
            janitor,
            switch,
            packages,
        }
    }

    /// A machine on which dpkg knows no Docker.
    fn blank(&self, name: &str) -> Machine<'_> {
        let machine = Machine::new(&self.janitor, name);
        let status = fs::read_to_string("/var/lib/dpkg/status").unwrap();
        let others = status
            .split_inclusive("\n\n")
            .filter(|entry| !entry.starts_with("Package: docker"));
        fs::write(
            machine.initial_file("var/lib/dpkg/status"),
            others.collect::<String>(),
        )
        .unwrap();
        let unit = "usr/lib/systemd/system/keepalived.service";
        fs::copy(format!("/{unit}"), machine.initial_file(unit)).unwrap();
        run(
            "cp",
            [
                &"-r".into(),
                &self.packages,
                &machine.initial_file("srv/packages"),
            ],
        );
        machine
    }

    fn node(&self, name: &str) -> Machine<'_> {
        let machine = self.blank(name);
        machine.provide_store_dir();
        fs::copy(
            self.janitor.dir().join("bramble.deb"),
            machine.initial_file("srv/bramble.deb"),
        )
        .unwrap();
        machine
    }

    fn connect(&self, machine: &BootedMachine<'_>, host: usize) {
        machine.run("find /etc/apt/sources.list* -type f ! -name docker-test.list -delete");
        machine.connect(&self.switch, host);
    }

    fn image(&self, name: &str) -> PathBuf {
        let image = self.janitor.dir().join(format!("{name}.img"));
        File::create(&image).unwrap().set_len(1 << 30).unwrap();
        image
    }

    /// Puts a freshly flashed card into a reader of `node`. Returns its device.
    fn flash(&self, node: &BootedMachine<'_>, name: &str) -> String {
        let image = self.image(name);
        let card = run(
            "losetup",
            ["--find", "--show", "--partscan", image.to_str().unwrap()],
        )
        .trim()
        .to_owned();
        self.janitor.add_loop(&card);
        node.run(&format!(
            "node() {{ [ -e $1 ] || mknod $1 b $(tr : ' ' </sys/class/block/${{1#/dev/}}/dev); }}
            node {card}; addpart {card} 1 2048 65536; addpart {card} 2 67584 1000000; node {card}p1; node {card}p2
            cd $(mktemp -d); mkdir -p boot root/boot/firmware root/etc/cloud/cloud.cfg.d
            echo rootwait >boot/cmdline.txt
            cp --parents /usr/lib/os-release root
            mkdir -p root/var/lib/dpkg; dpkg --status dpkg >root/var/lib/dpkg/status
            mkfs.ext4 -q -d boot {card}p1; mkfs.ext4 -q -d root {card}p2"
        ));
        card
    }

    fn with_card(&self, name: &str, card: &str) -> Machine<'_> {
        let machine = self.blank(name);
        let seed = machine.initial_file("srv").parent().unwrap().to_owned();
        let image = sh(&seed, &format!("losetup --noheadings --output BACK-FILE {card}"));
        // debugfs reads the partitions without a mount, which other tests' namespaces would inherit.
        let partition = |sector: u64| format!("'{}?offset={}'", image.trim(), sector * 512);
        sh(
            &seed,
            &format!(
                "mkdir -p boot/firmware ../card/var/lib
            debugfs -R 'rdump /etc /usr ../card' {root}
            debugfs -R 'rdump /var/lib/bramble-card ../card/var/lib' {root}
            cp -r ../card/. .
            debugfs -R 'rdump / boot/firmware' {}",
                partition(2048),
                root = partition(67584)
            ),
        );
        machine
    }
}

fn wait_until(machine: &BootedMachine<'_>, script: &str) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !machine.try_run(script) {
        assert_in_time!(
            Instant::now() < deadline,
            "{script}\n{}\n{}",
            machine.run(&format!("cat {LOG} || true")),
            machine.log()
        );
        std::thread::sleep(Duration::from_millis(300));
    }
}

fn wait_log(machine: &BootedMachine<'_>, words: &str) {
    wait_until(machine, &format!("grep -q '{words}' {LOG}"));
}

#[test]
fn a_card_installs_bramble_and_says_what_it_waits_for() {
    let site = Site::new();
    let hardware = site.node("pi-1");
    let node = hardware.boot();
    site.connect(&node, 1);
    node.run(
        "rm -f $(command -v dockerd); dpkg --install /srv/bramble.deb
        bramble init --listen 10.77.0.1 --mount /mnt/cluster; systemctl start bramble",
    );
    let card = site.flash(&node, "card");
    for wrong in ["/srv", "/dev/missing", &format!("{card}p1")] {
        let said = node.run(&format!("! bramble card {wrong} 2>&1"));
        assert!(said.contains("give the whole card"), "{said}");
    }
    node.run("mkdir -p /boot/firmware; echo rootwait cgroup_enable=memory quiet >/boot/firmware/cmdline.txt");
    let page = ManualPage::open_consoles("SPARE-CARD.md");
    page.run_rest(std::slice::from_ref(&node), &[("/dev/sdb", &card)]);
    page.assert_all_have_run();
    // The second call replaces the token of the first.
    let said = node.run(&format!("bramble card {card} --separate-disk no"));
    assert_eq!(node.run("bramble token ls | grep -c 'never (spare card)'"), "1");
    assert!(!node.try_run(&format!("grep {card}p /proc/mounts")));

    let hardware = site.with_card("spare", &card);
    let spare = hardware.boot();
    assert_eq!(
        spare.run("cat /boot/firmware/cmdline.txt"),
        "cgroup_enable=memory rootwait"
    );
    assert!(said.contains("only on this node: quiet"), "{said}");
    wait_log(&spare, "10.77.0.1:7400: it cannot be reached");
    site.connect(&spare, 9);
    wait_log(&spare, "no node is dead");
    let files = "dpkg --listfiles bramble | grep -v ^/usr/share | sort; dpkg-query -W bramble; cat /var/lib/dpkg/info/bramble.p*";
    assert_eq!(spare.run(files), node.run(files));
    let refusal = spare.run(
        "! bramble join --listen 10.77.0.9 --mount /mnt/cluster --peer 10.77.0.1 --token-file /var/lib/bramble-card/token 2>&1",
    );
    assert!(refusal.contains("can only replace a dead node"), "{refusal}");
    node.run(said.split_once("run: ").unwrap().1);
    wait_log(&spare, "token was used or removed");

    // The waiting machine gets the token of a freshly prepared card.
    let renew = |name: &str| {
        node.run(&format!("bramble card {card} --separate-disk no"));
        let token = fs::read_to_string(
            site.with_card(name, &card)
                .initial_file("var/lib/bramble-card/token"),
        )
        .unwrap();
        spare.run(&format!(
            "echo {} >/var/lib/bramble-card/token; : >{LOG}; systemctl restart --no-block bramble-card",
            token.trim()
        ));
        wait_log(&spare, "no node is dead");
    };
    renew("old");
    node.run("bramble rekey --to /srv/key; systemctl stop bramble; bramble rekey --from /srv/key; systemctl start bramble");
    wait_log(&spare, "this card is older than");
    assert!(!node.run("bramble token ls").contains("spare card"));
    renew("new");
}

/// Checks that `spare` has become pi-1, in the eyes of `other`.
fn check_replaced(spare: &BootedMachine<'_>, other: &BootedMachine<'_>) {
    wait_log(spare, "done: this machine is pi-1");
    wait_until(
        spare,
        "[ ! -e /var/lib/bramble-card ] && [ ! -e /etc/systemd/system/bramble-card.service ]",
    );
    eprintln!("{}", spare.run(&format!("cat {LOG}")));
    assert_eq!(
        spare.run("hostname; cat /etc/hostname /mnt/cluster/file /usr/share/keyrings/test.asc"),
        "pi-1\npi-1\nkept\nkey"
    );
    spare.run("grep -r preserve_hostname /etc/cloud/cloud.cfg.d");
    assert!(!other.run("bramble token ls").contains("spare card"));
    wait_until(other, "bramble status --json | grep '\"voters\": 3'");
    wait_until(
        other,
        "[ \"$(docker node ls --format '{{.Hostname}} {{.Status}}' | sort | xargs)\" = 'pi-1 Ready pi-2 Ready pi-3 Ready' ]",
    );
    let shared = "grep -E 'virtual_router_id|auth_pass' /etc/keepalived/keepalived.conf";
    assert_eq!(spare.run(shared), other.run(shared));
}

/// Delays the disk's mount at the next boot, and records whether the card has left that mount to systemd.
const DELAY_THE_DISK: &str = "cat >/etc/systemd/system/slow-disk.service <<END
[Unit]
DefaultDependencies=no
Before=var-lib-bramble.mount
[Service]
Type=oneshot
ExecStart=-/bin/sh -c 'sleep 5; grep /var/lib/bramble /proc/mounts >/run/early-mounts'
[Install]
WantedBy=var-lib-bramble.mount
END
systemctl enable slow-disk.service";

#[test]
#[ignore = "boots five machines with Docker, which takes minutes"]
fn a_blank_machine_replaces_a_dead_node_with_nothing_typed() {
    let site = Site::new();
    let hardware = ["pi-1", "pi-2", "pi-3"].map(|name| site.node(name));
    let nodes = hardware.each_ref().map(Machine::boot);
    let mut options = "--listen 10.77.0.1".to_owned();
    for (host, node) in (1..).zip(&nodes) {
        site.connect(node, host);
        node.run(&format!(
            "{INSTALL_DOCKER}
            dpkg --install /srv/bramble.deb; bramble bootstrap {options}; echo secret >/srv/password
            bramble vip --address {VIP}/24 --router-id 7 --password-file /srv/password --output /etc/keepalived/keepalived.conf"
        ));
        options = format!("--peer 10.77.0.1 --token {}", node.run("bramble token"));
    }
    for node in &nodes {
        node.run("systemctl start keepalived");
    }
    // The node that dies has prepared the cards, and is the first of their peers.
    let [first, second, third] = nodes;
    first.run("echo kept >/mnt/cluster/file; sync /mnt/cluster/file");
    let card = site.flash(&first, "card");
    eprintln!("{}", first.run(&format!("bramble card {card} --wait 20s")));
    let (stick, used_stick) = (site.image("stick"), site.image("foreign"));
    sh(
        site.janitor.dir(),
        "mkfs.ext4 -q stick.img; mkfs.ext4 -q -d packages foreign.img",
    );
    let used_stick_sum = run("cksum", [&used_stick]);

    let spare_hardware = site.with_card("spare", &card);
    spare_hardware.plug(&used_stick);
    let spare = spare_hardware.boot();
    wait_log(&spare, "plug in a disk.* holds a filesystem");
    drop(spare);
    let stick_device = spare_hardware.plug(&stick);
    let spare = spare_hardware.boot();
    site.connect(&spare, 9);
    wait_log(&spare, "no node is dead");
    spare.run(DELAY_THE_DISK);
    first.run("systemctl stop bramble");
    wait_log(&spare, "a machine still answers at 10.77.0.1");
    drop(first);
    // The power fails between the join and the Swarm.
    wait_log(&spare, "bramble.service is");
    assert!(!spare.try_run("docker info"));
    drop(spare);
    let spare = spare_hardware.boot();
    site.connect(&spare, 9);
    check_replaced(&spare, &second);
    assert_eq!(spare.run("cat /run/early-mounts"), "");
    assert_eq!(run("cksum", [&used_stick]), used_stick_sum);

    // Only the card of the new node dies. The next machine continues its store, at another address.
    let card = site.flash(&spare, "next-card");
    spare.run(&format!("bramble card {card}"));
    let next_hardware = site.with_card("next", &card);
    let certificate = spare.run("cat /var/lib/bramble/store/tls/node.pem");
    drop(spare);
    spare_hardware.unplug(&stick_device);
    next_hardware.plug(&stick);
    let next = next_hardware.boot();
    site.connect(&next, 10);
    check_replaced(&next, &second);
    assert_eq!(next.run("cat /var/lib/bramble/store/tls/node.pem"), certificate);
    for node in [&second, &third] {
        wait_until(node, "grep 10.77.0.10$ /etc/keepalived/keepalived.conf");
        node.run("systemctl stop keepalived");
    }
    wait_until(&next, &format!("ip address | grep {VIP}"));
}

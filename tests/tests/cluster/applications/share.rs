//! The commands of `docs/SHARE.md`, on machines with a real systemd, keepalived and Samba.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bramble_tests::janitor::Janitor;
use bramble_tests::keepalived::ADDRESS;
use bramble_tests::machine::{BootedMachine, Machine};
use bramble_tests::net::Network;
use bramble_tests::{Seed, assert_in_time, outcome, package, read_or_empty, wait_for, wait_for_ok};
use rand::Rng as _;

const PATIENCE: Duration = Duration::from_secs(90);
const OUTAGE_MAX: Duration = Duration::from_secs(20);
/// Small writes travel in the journal, and large ones in chunks.
const FILE_BYTES: [usize; 5] = [1, 5_000, 70_000, 400_000, 3_000_000];
const FILES_BEFORE_CUT: usize = 40;
const PASSWORD: &str = "blackberry";

/// The shell blocks of the manual.
fn recipe() -> [String; 3] {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/SHARE.md")).unwrap();
    let page = page.replace("192.168.1.100", ADDRESS);
    // The machines have Samba's files already, and no terminal.
    let fakes = format!(
        "apt() {{ systemctl enable --now smbd; }}
        smbpasswd() {{ yes {PASSWORD} | command smbpasswd -s \"$@\"; }}"
    );
    let script = |block: &str| format!("{fakes}\n{}", block.split_once("```").unwrap().0);
    let scripts: Vec<_> = page.split("```sh\n").skip(1).map(script).collect();
    scripts.try_into().unwrap()
}

struct Laptop<'a> {
    janitor: &'a Janitor,
    netns: String,
    /// Has a file for each of [`FILE_BYTES`], named by its index.
    dir: PathBuf,
}

impl<'a> Laptop<'a> {
    fn new(janitor: &'a Janitor, netns: String) -> Self {
        let dir = janitor.dir().join("laptop");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("smb.conf"), "").unwrap();
        let mut seed = Seed::new();
        for (index, bytes) in FILE_BYTES.into_iter().enumerate() {
            let mut data = vec![0; bytes];
            seed.fill_bytes(&mut data);
            fs::write(dir.join(index.to_string()), data).unwrap();
        }
        Self { janitor, netns, dir }
    }

    fn smbclient(&self, password: &str, commands: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net=/run/netns/{}", self.netns))
            .args(["stdbuf", "-oL", "smbclient", &format!("//{ADDRESS}/share")])
            .args(["-U", &format!("anna%{password}"), "-c", commands, "-s"])
            .arg(self.dir.join("smb.conf"))
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        command
    }

    fn run(&self, password: &str, commands: &str) -> Result<String, String> {
        outcome(&self.smbclient(password, commands).output().unwrap())
    }

    /// The output goes to [`Self::log`].
    fn start(&self, commands: &str) -> Child {
        let log = File::create(self.dir.join("log")).unwrap();
        let mut command = self.smbclient(PASSWORD, commands);
        let child = command
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.janitor.add_pid(child.id());
        child
    }

    fn log(&self) -> String {
        read_or_empty(&self.dir.join("log"))
    }

    /// smbclient prints a rate when it has closed a file.
    fn finished_files(&self) -> usize {
        self.log().matches("(average ").count()
    }

    fn wait_for_share(&self) {
        wait_for_ok("the share to accept a file", PATIENCE, || {
            self.run(PASSWORD, "put 1 probe")
        });
        let refusal = self.run("wrong", "ls").unwrap_err();
        assert!(refusal.contains("NT_STATUS_LOGON_FAILURE"), "{refusal}");
    }
}

/// Waits until only one machine runs smbd, and it has the address. Takes it out of `nodes`.
fn take_server<'a>(nodes: &mut Vec<BootedMachine<'a>>) -> BootedMachine<'a> {
    let matching =
        |script: &str| -> Vec<_> { (0..nodes.len()).filter(|at| nodes[*at].try_run(script)).collect() };
    let server = wait_for("one smbd, at the address", PATIENCE, || {
        let holders = matching(&format!("ip address | grep -F {ADDRESS}/"));
        (holders.len() == 1 && matching("pgrep -x smbd") == holders).then(|| holders[0])
    });
    nodes.remove(server)
}

fn cut_power_during_copy(laptop: &Laptop<'_>, server: BootedMachine<'_>, folder: &str) -> Duration {
    let source = |file: usize| (file % FILE_BYTES.len()).to_string();
    let put = |file: usize| format!("put {} {folder}/{file}", source(file));
    laptop.run(PASSWORD, &format!("mkdir {folder}")).unwrap();
    let mut copy = laptop.start(&(0..1000).map(put).collect::<Vec<_>>().join(";"));
    wait_for("the first files", PATIENCE, || {
        (laptop.finished_files() >= FILES_BEFORE_CUT).then_some(())
    });
    assert!(!laptop.log().contains("NT_STATUS"), "{}", laptop.log());

    let since = Instant::now();
    // A machine without power does not close its connections.
    server.run("ip link set eth0 down");
    assert_in_time!(
        copy.try_wait().unwrap().is_none(),
        "the copy ended before the power cut"
    );
    drop(server);
    laptop.wait_for_share();
    let outage = since.elapsed();
    copy.kill().unwrap();
    copy.wait().unwrap();

    let finished = laptop.finished_files();
    laptop
        .run(PASSWORD, &format!("prompt; recurse; mget {folder}"))
        .unwrap();
    let read = |name: String| fs::read(laptop.dir.join(name)).ok();
    let is_lost = |file: &usize| read(format!("{folder}/{file}")) != read(source(*file));
    let lost: Vec<_> = (0..finished).filter(is_lost).collect();
    eprintln!(
        "SHARE: {folder} power cut: {finished} files finished, {} lost, writable after {outage:.1?}",
        lost.len()
    );
    assert!(lost.is_empty(), "lost files: {lost:?}");
    // The interrupted file must not stay locked.
    laptop.run(PASSWORD, &put(finished)).unwrap();
    outage
}

fn check_notification(laptop: &Laptop<'_>, other: &BootedMachine<'_>) {
    other.run("mkdir /mnt/cluster/share/watched");
    let mut watcher = laptop.start("notify watched");
    // smbclient does not say when its watch begins.
    wait_for("the laptop to learn of another node's file", PATIENCE, || {
        other.run("mktemp /mnt/cluster/share/watched/news-XXXXXX");
        laptop.log().contains("news-").then_some(())
    });
    watcher.kill().unwrap();
    watcher.wait().unwrap();
}

#[test]
#[ignore = "needs Samba, and boots three machines"]
fn finished_copies_survive_power_cuts_and_the_share_moves() {
    let [on_one_node, on_every_node, add_user] = recipe();
    let janitor = Janitor::new(Duration::from_secs(900));
    let network = Network::namespaces(&janitor, 1);
    let Network::Namespaces { switch } = &network else {
        unreachable!()
    };
    let laptop = Laptop::new(&janitor, network.netns(0).unwrap());
    let package = package::build(&janitor.dir().join("packages"));
    let names = ["pi-1", "pi-2", "pi-3"];
    let hardware = names.map(|name| {
        let machine = Machine::new(&janitor, name);
        machine.provide_store_dir();
        fs::copy(&package, machine.initial_file("srv/bramble.deb")).unwrap();
        for service in ["keepalived", "nmbd", "smbd"] {
            let unit = format!("usr/lib/systemd/system/{service}.service");
            fs::copy(format!("/{unit}"), machine.initial_file(&unit)).unwrap();
        }
        machine
    });
    let boot = |index: usize| {
        let node = hardware[index].boot();
        node.connect(switch, 11 + index);
        node
    };
    let mut nodes: Vec<_> = (0..names.len()).map(boot).collect();
    let mut options = "--listen 10.77.0.11".to_owned();
    for node in &nodes {
        node.run(&format!(
            "rm -f $(command -v dockerd) $(command -v docker); dpkg --no-triggers --install /srv/bramble.deb
            bramble bootstrap {options}
            bramble vip --address {ADDRESS}/24 --no-docker --output /etc/keepalived/keepalived.conf"
        ));
        options = format!("--peer 10.77.0.11 --token {}", node.run("bramble token"));
    }
    nodes[0].run(&on_one_node);
    for node in &nodes {
        node.run("systemctl start keepalived");
        node.run(&on_every_node);
    }
    let server = take_server(&mut nodes);
    server.run(&add_user);
    laptop.wait_for_share();
    check_notification(&laptop, &nodes[0]);

    let name = server.run("hostname");
    let first_outage = cut_power_during_copy(&laptop, server, "first");
    let rebooted = boot(names.iter().position(|other| *other == name).unwrap());
    // keepalived needs the network card, which the machine gets after its boot.
    rebooted.run("timeout 90 bramble wait; systemctl restart keepalived");
    nodes.push(rebooted);
    let second_outage = cut_power_during_copy(&laptop, take_server(&mut nodes), "second");

    // After this move, each machine has served the share.
    let drained = take_server(&mut nodes);
    drained.run("bramble drain");
    wait_for("the drained node to stop smbd", PATIENCE, || {
        (!drained.try_run("pgrep -x smbd")).then_some(())
    });
    laptop.wait_for_share();

    let outage = first_outage.max(second_outage);
    assert_in_time!(outage < OUTAGE_MAX, "the share was away for {outage:?}");
}

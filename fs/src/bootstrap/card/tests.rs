use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, anyhow};
use bramble_proto::{SilentNode, SilentNodesResponse};
use raftstore::meta::FEATURE_LEVEL;

use super::settings::CardSettings;
use super::*;
use crate::bootstrap::machine::Machine;

const WAIT: Duration = Duration::from_secs(600);

/// Answers each command line with a function.
struct Scripted<F>(F);

impl<F: Fn(&str) -> Option<&'static str>> Machine for Scripted<F> {
    fn run(&self, binary: &str, args: &[&str]) -> Result<String> {
        let answer = (self.0)(&format!("{binary} {}", args.join(" ")));
        answer.map(str::to_owned).ok_or_else(|| anyhow!("failed"))
    }

    fn is_blank(&self, _device: &Path) -> Result<bool> {
        Ok(false)
    }

    fn is_busy(&self, _device: &std::path::Path) -> bool {
        false
    }

    fn ask(&self, question: &str) -> Option<String> {
        panic!("nobody can answer: {question}")
    }

    fn has_systemd(&self) -> bool {
        true
    }
}

#[test]
fn settings_survive_any_editor() {
    let settings = CardSettings {
        peers: ["192.0.2.1", "pi-2.lan:7500"]
            .map(|peer| peer.parse().unwrap())
            .into(),
        wait: WAIT,
        separate_disk: true,
    };
    let windows = format!("\u{feff}{settings}").replace('\n', "\r\n");
    for bytes in [
        settings.to_string().into_bytes(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.into_bytes(),
        b"Peers=192.0.2.1, pi-2.lan:7500 # B\xfcro\r\twait = \"10 min\"\rseparate_disk = Yes".to_vec(),
    ] {
        assert_eq!(CardSettings::parse(&bytes).unwrap(), settings);
    }
}

#[test]
fn a_wrong_setting_is_named() {
    for (contents, words) in [
        ("", "peers = "),
        ("peers = ,", "at least one"),
        ("peers = a\r\nwiat = 1h", "line 2: write NAME = VALUE"),
        ("wait = 30", "with its unit"),
        ("wait = 1s", "at least 15s"),
        ("peers = a\nwait = 1h", "separate-disk = no"),
    ] {
        let why = CardSettings::parse(contents.as_bytes()).unwrap_err().to_string();
        assert!(why.contains(words), "{contents}: {why}");
    }
}

#[test]
fn only_a_machine_that_is_off_for_long_is_chosen() {
    let ip = |host: u8| std::net::IpAddr::from([192, 0, 2, host]);
    let choose = |silences_s: &[u64], own: u8, running: u8| {
        let node = |(host, &silent_s)| SilentNode {
            name: format!("pi-{host}"),
            listen: ip(host).to_string(),
            silent_s,
        };
        let silent: Vec<_> = (1..).zip(silences_s).map(node).collect();
        dead_node::choose(&silent, WAIT, ip(own), |address| address.ip() == ip(running))
            .map(|node| node.name.clone())
    };
    assert_eq!(choose(&[], 9, 9).unwrap_err().to_string(), "no node is dead");
    assert!(
        choose(&[599], 9, 9)
            .unwrap_err()
            .to_string()
            .contains("after 10 minutes")
    );
    assert!(
        choose(&[600], 9, 1)
            .unwrap_err()
            .to_string()
            .contains("switch it off")
    );
    assert_eq!(choose(&[600, 600], 9, 9).unwrap(), "pi-1");
    assert_eq!(choose(&[600, 600], 9, 1).unwrap(), "pi-2");
    assert_eq!(choose(&[20, 600], 9, 9).unwrap(), "pi-2");
    // The card is in the Pi of the second node.
    assert_eq!(choose(&[600, 600], 2, 2).unwrap(), "pi-2");
    assert!(
        choose(&[600, 20], 2, 2)
            .unwrap_err()
            .to_string()
            .starts_with("pi-2")
    );
}

#[test]
fn an_old_card_needs_an_upgrade_only_for_a_new_feature_level() {
    let follow = |version: &str, feature_level, apt_installs: Option<&'static str>| {
        let installed = Cell::new("installed 1");
        let machine = Scripted(|line: &str| match line.split(' ').next()? {
            "dpkg" => line.contains("newer gt").then_some(""),
            "apt-get" => apt_installs.inspect(|state| installed.set(state)),
            _ => Some(installed.get()),
        });
        let cluster = SilentNodesResponse {
            nodes: Vec::new(),
            version: version.into(),
            feature_level,
        };
        packages::follow_upgrade(&machine, &cluster)
    };
    assert!(!follow("same", FEATURE_LEVEL, Some("installed 2")).unwrap());
    assert!(follow("newer", FEATURE_LEVEL, Some("installed 2")).unwrap());
    assert!(!follow("newer", FEATURE_LEVEL, None).unwrap());
    assert!(follow("same", FEATURE_LEVEL + 1, Some("installed 2")).unwrap());
    for (apt_installs, words) in [(None, "the internet"), (Some("installed 1"), "no newer package")] {
        assert!(
            follow("newer", FEATURE_LEVEL + 1, apt_installs)
                .unwrap_err()
                .to_string()
                .contains(words)
        );
    }
}

#[test]
fn only_a_fresh_system_of_the_same_architecture_is_prepared() {
    let card = tempfile::tempdir().unwrap();
    let add = |path: &str| std::fs::create_dir_all(card.path().join(path)).unwrap();
    let check = |own, of_card| {
        let machine = Scripted(|line: &str| {
            if line.ends_with("bramble") {
                own
            } else {
                Some(of_card)
            }
        });
        prepare::check_system(&machine, card.path(), card.path())
    };
    assert!(
        check(Some("arm64"), "arm64")
            .unwrap_err()
            .to_string()
            .contains("Imager")
    );
    add("cmdline.txt");
    add(BOOT_DIR);
    check(Some("arm64"), "arm64").unwrap();
    assert!(
        check(Some("arm64"), "armhf")
            .unwrap_err()
            .to_string()
            .contains("is for armhf")
    );
    assert!(
        check(None, "arm64")
            .unwrap_err()
            .to_string()
            .contains("not installed")
    );
    add("usr/bin/bramble");
    assert!(
        check(Some("arm64"), "arm64")
            .unwrap_err()
            .to_string()
            .contains("freshly flashed")
    );
}

fn directory_with(contents: &[(&str, &str)]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (file, text) in contents {
        let path = dir.path().join(file);
        std::fs::create_dir_all(files::parent(&path)).unwrap();
        write(&path, text, 0o644).unwrap();
    }
    dir
}

#[test]
fn a_card_gets_the_safe_kernel_settings_and_the_others_are_named() {
    let node = directory_with(&[
        (
            "cmdline.txt",
            "root=A rootwait cgroup_enable=memory usb_storage.quirks=1:2:u overlayroot=tmpfs\r\n",
        ),
        (
            "config.txt",
            "#dtparam=audio=on\r\narm_64bit=1\r\n[pi5]\r\nusb_max_current_enable=1",
        ),
    ]);
    let card = directory_with(&[
        (
            "cmdline.txt",
            "root=B usb-storage.quirks=3:4:u rootwait systemd.run=/first",
        ),
        ("config.txt", "dtparam=audio=on\n\n[all]\narm_64bit=1\n"),
    ]);
    assert_eq!(
        boot_partition::carry_over(&node.path().join("no-pi"), card.path()).unwrap(),
        Vec::<String>::new()
    );
    for _ in 0..2 {
        assert_eq!(
            boot_partition::carry_over(node.path(), card.path()).unwrap(),
            [
                "cmdline.txt, only on this node: overlayroot=tmpfs",
                "config.txt, only on this node: [pi5] usb_max_current_enable=1",
                "config.txt, only on the card: [all] dtparam=audio=on",
            ]
        );
        assert_eq!(
            std::fs::read_to_string(card.path().join("cmdline.txt")).unwrap(),
            "usb-storage.quirks=3:4:u,1:2:u cgroup_enable=memory root=B rootwait systemd.run=/first\n"
        );
    }
}

#[test]
fn the_host_name_is_also_in_the_template_of_cloud_init() {
    let hosts = [
        ("etc/hosts", "127.0.1.1 spare\n::1 localhost\n"),
        (
            "etc/cloud/templates/hosts.debian.tmpl",
            "127.0.1.1 {{hostname}}\n::1 localhost\n",
        ),
    ];
    let root = directory_with(&hosts);
    boot::save_host_name(root.path(), "pi-2", &"192.0.2.2".parse().unwrap()).unwrap();
    for (file, _) in hosts {
        let saved = std::fs::read_to_string(root.path().join(file)).unwrap();
        assert_eq!(saved, "::1 localhost\n127.0.1.1\tpi-2\n", "{file}");
    }
}

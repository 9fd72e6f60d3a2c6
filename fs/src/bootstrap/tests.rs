//! Tests the steps of `bootstrap` on a simulated machine.
#![expect(clippy::disallowed_methods, reason = "files of a test")]

use std::cell::RefCell;
use std::path::Path;

use anyhow::{Result, anyhow};

use super::disk::{self, DiskRequest};
use super::machine::Machine;
use super::service::{self, StartMode};
use super::*;
use crate::command::store_arg::DEFAULT_STORE;

/// A machine with one disk.
#[derive(Default)]
struct Fake {
    kind: &'static str,
    /// What `blkid` prints for the disk.
    probe: &'static str,
    mounted_at: Option<String>,
    children: &'static str,
    blank: bool,
    busy: bool,
    /// Entries of the filesystem on the disk.
    holds: &'static [&'static str],
    answer: Option<&'static str>,
    systemd: bool,
    unit: bool,
    ran: RefCell<Vec<String>>,
}

const DISK: &str = "/dev/sdz";

impl Fake {
    fn prepare(&self, dir: &Path, erase: Option<&str>) -> CommandResult {
        let request = DiskRequest {
            device: Path::new(DISK),
            erase: erase.map(Path::new),
            at: &dir.join("at"),
            fstab: &dir.join("fstab"),
        };
        disk::prepare(self, &request, &|_| {})
    }

    fn ran(&self, what: &str) -> usize {
        self.ran
            .borrow()
            .iter()
            .filter(|line| line.starts_with(what))
            .count()
    }

    fn wrote(&self) -> bool {
        self.ran("mkfs") + self.ran("wipefs") > 0
    }
}

impl Machine for Fake {
    fn run(&self, binary: &str, args: &[&str]) -> Result<String> {
        let line = format!("{binary} {}", args.join(" "));
        self.ran.borrow_mut().push(line.clone());
        match binary {
            "lsblk" => {
                let at = self
                    .mounted_at
                    .as_ref()
                    .map_or("null".into(), |at| format!("\"{at}\""));
                Ok(format!(
                    r#"{{"blockdevices":[{{"path":"{DISK}","type":"{}","size":8000000000,"mountpoints":[{at}]{}}}]}}"#,
                    self.kind, self.children
                ))
            }
            "blkid" if args.contains(&"UUID") => Ok("1234-abcd".into()),
            "blkid" if args.contains(&"TYPE") => Ok("ext4".into()),
            "blkid" if self.probe.is_empty() => Err(anyhow!("nothing")),
            "blkid" => Ok(self.probe.into()),
            "mount" if args.contains(&"ro,nosuid,nodev") => {
                let at = Path::new(args[3]);
                for name in self.holds {
                    std::fs::create_dir_all(at.join(name)).unwrap();
                }
                Ok(String::new())
            }
            "umount" => {
                let at = Path::new(args[0]);
                for entry in std::fs::read_dir(at).unwrap() {
                    std::fs::remove_dir_all(entry.unwrap().path()).unwrap();
                }
                Ok(String::new())
            }
            "findfs" if args[0] == "UUID=1234-abcd" => Ok(DISK.into()),
            "findfs" if args[0] == "UUID=lost" => Err(anyhow!("unable to resolve")),
            "findfs" => Ok("/dev/sda1".into()),
            "systemctl" if args[0] == "cat" && !self.unit => Err(anyhow!("no such unit")),
            "systemctl" if args.contains(&"is-enabled") => Err(anyhow!("disabled")),
            _ => Ok(String::new()),
        }
    }

    fn is_blank(&self, _device: &Path) -> Result<bool> {
        Ok(self.blank)
    }

    fn is_busy(&self, _device: &Path) -> bool {
        self.busy
    }

    fn ask(&self, _question: &str) -> Option<String> {
        self.answer.map(str::to_owned)
    }

    fn has_systemd(&self) -> bool {
        self.systemd
    }
}

#[test]
fn a_disk_with_data_is_left_alone() {
    let with_data = [
        Fake {
            kind: "disk",
            probe: "DEVNAME=/dev/sdz\nPTTYPE=dos\n",
            ..Fake::default()
        },
        Fake {
            kind: "disk",
            children: r#","children":[{"path":"/dev/sdz1","type":"part","size":1}]"#,
            ..Fake::default()
        },
        Fake {
            kind: "part",
            probe: "TYPE=vfat\nLABEL=PHOTOS\n",
            ..Fake::default()
        },
        Fake {
            kind: "part",
            probe: "TYPE=ext4\n",
            holds: &["holiday"],
            ..Fake::default()
        },
        // A directory named `store` that is not a store.
        Fake {
            kind: "part",
            probe: "TYPE=ext4\n",
            holds: &["store/photos"],
            ..Fake::default()
        },
        Fake {
            kind: "part",
            probe: "TYPE=LVM2_member\n",
            ..Fake::default()
        },
        Fake {
            kind: "part",
            blank: false,
            ..Fake::default()
        },
        // A whole disk needs a confirmation, even if it seems to be blank.
        Fake {
            kind: "disk",
            blank: true,
            ..Fake::default()
        },
    ];
    for mut fake in with_data {
        let dir = tempfile::tempdir().unwrap();
        let why = fake.prepare(dir.path(), None).unwrap_err().to_string();
        assert!(
            why.contains(DISK) && why.contains("--yes-erase /dev/sdz"),
            "{why}"
        );
        assert!(why.contains("Nothing was written") && !fake.wrote(), "{why}");
        // The name of another disk confirms nothing, and neither does another word.
        assert!(fake.prepare(dir.path(), Some("/dev/sda")).is_err() && !fake.wrote());
        fake.answer = Some("yes");
        assert!(fake.prepare(dir.path(), None).is_err() && !fake.wrote());
        assert!(!dir.path().join("fstab").exists());
        fake.answer = Some(DISK);
        fake.prepare(dir.path(), None).unwrap();
        assert_eq!(fake.ran("mkfs.ext4"), 1);
        let fake = Fake {
            answer: None,
            ran: RefCell::default(),
            ..fake
        };
        fake.prepare(dir.path(), Some(DISK)).unwrap();
        assert_eq!(fake.ran("mkfs.ext4"), 1);
    }
}

#[test]
fn a_disk_that_is_in_use_is_never_erased() {
    let dir = tempfile::tempdir().unwrap();
    let root = Fake {
        kind: "disk",
        mounted_at: Some("/".into()),
        ..Fake::default()
    };
    let why = root.prepare(dir.path(), Some(DISK)).unwrap_err().to_string();
    assert!(why.contains("in use") && !root.wrote(), "{why}");
    let swap = Fake {
        kind: "disk",
        children: r#","children":[{"path":"/dev/sdz1","type":"part","size":1,"mountpoints":["[SWAP]"]}]"#,
        ..Fake::default()
    };
    assert!(
        swap.prepare(dir.path(), Some(DISK))
            .unwrap_err()
            .to_string()
            .contains("SWAP")
            && !swap.wrote()
    );
    // The mount would hide files.
    std::fs::create_dir_all(dir.path().join("at/store")).unwrap();
    let fake = Fake {
        kind: "part",
        blank: true,
        ..Fake::default()
    };
    assert!(
        fake.prepare(dir.path(), None)
            .unwrap_err()
            .to_string()
            .contains("not empty")
            && !fake.wrote()
    );
}

#[test]
fn a_partition_with_nothing_or_a_store_on_it_is_used_and_written_down_once() {
    let dir = tempfile::tempdir().unwrap();
    let (fstab, at) = (dir.path().join("fstab"), dir.path().join("at"));
    std::fs::write(&fstab, "# mine\nUUID=x / ext4 defaults 0 1").unwrap();
    let empty = Fake {
        kind: "part",
        probe: "TYPE=ext4\n",
        holds: &["lost+found"],
        ..Fake::default()
    };
    for _ in 0..2 {
        empty.prepare(dir.path(), None).unwrap();
    }
    assert!(!empty.wrote());
    let text = std::fs::read_to_string(&fstab).unwrap();
    let line = format!(
        "UUID=1234-abcd  {}  ext4  noatime,nofail,x-systemd.device-timeout=infinity  0  2\n",
        at.display()
    );
    assert_eq!(text, format!("# mine\nUUID=x / ext4 defaults 0 1\n{line}"));
    let blank = Fake {
        kind: "part",
        blank: true,
        ..Fake::default()
    };
    blank.prepare(dir.path(), None).unwrap();
    assert_eq!(blank.ran("mkfs.ext4"), 1);
    let store = Fake {
        kind: "part",
        probe: "TYPE=ext4\n",
        holds: &["store/identity", "bramble.log"],
        ..Fake::default()
    };
    store.prepare(dir.path(), None).unwrap();
    assert!(!store.wrote());
    // Already mounted: nothing happens.
    let done = Fake {
        kind: "part",
        mounted_at: Some(at.display().to_string()),
        ..Fake::default()
    };
    done.prepare(dir.path(), None).unwrap();
    assert_eq!(done.ran.borrow().len(), 1);
    // fstab mounts another disk there.
    std::fs::write(&fstab, format!("LABEL=old {} ext4 defaults 0 2\n", at.display())).unwrap();
    assert!(
        empty
            .prepare(dir.path(), None)
            .unwrap_err()
            .to_string()
            .contains("LABEL=old")
    );
    assert!(
        blank
            .prepare(dir.path(), None)
            .unwrap_err()
            .to_string()
            .contains("LABEL=old")
    );
    assert_eq!(
        blank.ran("mkfs.ext4"),
        1,
        "it was erased before fstab was checked"
    );
}

#[test]
fn a_line_that_the_administrator_has_changed_stays() {
    let dir = tempfile::tempdir().unwrap();
    let fstab = dir.path().join("fstab");
    let line = format!(
        "UUID=1234-abcd {} ext4 nofail 0 2\n",
        dir.path().join("at").display()
    );
    std::fs::write(&fstab, &line).unwrap();
    let store = Fake {
        kind: "part",
        probe: "TYPE=ext4\n",
        holds: &["store/identity"],
        ..Fake::default()
    };
    store.prepare(dir.path(), None).unwrap();
    assert_eq!(std::fs::read_to_string(&fstab).unwrap(), line);
}

#[test]
fn a_new_disk_replaces_a_lost_one_in_fstab() {
    let dir = tempfile::tempdir().unwrap();
    let (fstab, at) = (dir.path().join("fstab"), dir.path().join("at"));
    let line = |uuid: &str| {
        let options = "noatime,nofail,x-systemd.device-timeout=infinity";
        format!("UUID={uuid}  {}  ext4  {options}  0  2\n", at.display())
    };
    std::fs::write(&fstab, format!("# mine\n{}", line("lost"))).unwrap();
    let blank = Fake {
        kind: "part",
        blank: true,
        ..Fake::default()
    };
    blank.prepare(dir.path(), None).unwrap();
    assert_eq!(
        std::fs::read_to_string(&fstab).unwrap(),
        format!("# mine\n{}", line("1234-abcd"))
    );
}

#[test]
fn systemd_starts_the_unit_and_serves_its_store_alone() {
    let (unit, elsewhere) = (Path::new(DEFAULT_STORE), Path::new("/srv/store"));
    let start = |fake: &Fake, store: &Path| {
        service::start(fake, StartMode::Auto, store, &PluginSocket::Auto, &|_| {})
    };
    let fake = Fake {
        systemd: true,
        unit: true,
        ..Fake::default()
    };
    start(&fake, unit).unwrap();
    assert_eq!(
        (
            fake.ran("systemctl enable bramble.service"),
            fake.ran("systemctl start --no-block bramble.service")
        ),
        (1, 1)
    );
    assert!(
        start(&fake, elsewhere)
            .unwrap_err()
            .to_string()
            .contains("--start other")
    );
    let bare = Fake {
        systemd: true,
        ..Fake::default()
    };
    assert!(start(&bare, unit).unwrap_err().to_string().contains("package"));
    // Without systemd, the command starts the daemon itself.
    let plain = Fake::default();
    start(&plain, elsewhere).unwrap();
    assert_eq!(plain.ran("setsid --fork"), 1);
    let other = Fake::default();
    service::start(&other, StartMode::Other, elsewhere, &PluginSocket::Off, &|_| {}).unwrap();
    assert!(other.ran.borrow().is_empty());
}

#[test]
fn the_route_to_the_peer_decides_the_address() {
    assert_eq!(
        source_address("127.0.0.1:1".parse().unwrap())
            .unwrap()
            .to_string(),
        "127.0.0.1"
    );
}

#[test]
fn no_question_offers_to_erase_a_store_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let agreeing = || Fake {
        kind: "disk",
        answer: Some(DISK),
        ..Fake::default()
    };
    let refusal = |machine: Fake| {
        let why = machine.prepare(dir.path(), None).unwrap_err().to_string();
        assert!(!machine.wrote() && !why.contains("--yes-erase"), "{why}");
        why
    };
    assert!(
        refusal(Fake {
            busy: true,
            ..agreeing()
        })
        .contains("is in use")
    );
    let partitioned = Fake {
        children: r#","children":[{"path":"/dev/sdz1","type":"part","size":1}]"#,
        probe: "TYPE=ext4",
        holds: &["store/identity"],
        ..agreeing()
    };
    assert!(refusal(partitioned).contains("/dev/sdz1 holds a store"));
    std::fs::create_dir_all(dir.path().join("at/store/identity")).unwrap();
    assert!(refusal(agreeing()).contains("bramble move --disk /dev/sdz"));
}

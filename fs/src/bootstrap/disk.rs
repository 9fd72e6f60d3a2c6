//! Prepares and mounts the disk for the store, the directory in which a node keeps everything.
//!
//! The administrator names a device, and one wrong letter can name a disk with valuable data. So this module
//! first finds out what the device holds (`DiskContents`), and then does only what is necessary:
//!
//! | the device holds | `prepare` |
//! |---|---|
//! | a store, or an empty filesystem | mounts it as it is |
//! | zeros at its beginning, and is a partition | formats it with ext4 |
//! | anything else, or is a blank whole disk | formats it after a confirmation |
//!
//! It then adds the mount to fstab, by the filesystem's UUID. `bramble bootstrap --disk`, `bramble move` and
//! the first boot of a spare card call it. These rules hold:
//!
//! - No data is erased unless the administrator types the device's name, or repeats it in `--yes-erase`.
//! - A mounted device is never erased.
//! - `prepare` mounts only on an empty directory, so it hides no files.
//! - `prepare` replaces a line of fstab only if that line mounts the same device, or if Bramble has written
//!   it for a device that is gone.

use std::path::{Path, PathBuf};

use anyhow::{Error, Result, anyhow, bail, ensure};
use bramble_base::mount::mount_point;
use bramble_data_dir::files;
use raftstore::disk::RealDisk;
use serde::Deserialize;

use super::machine::Machine;
use crate::command::{CommandResult, Explain as _};

/// Filesystems on which a store can be.
const SUPPORTED_FILESYSTEMS: [&str; 4] = ["ext4", "xfs", "btrfs", "f2fs"];
/// Mount options in fstab. With them, the machine also boots if the disk appears late or not at all.
const FSTAB_OPTIONS: &str = "noatime,nofail,x-systemd.device-timeout=infinity";

/// `bramble move` gives its copy of the store this name until the copy is complete, so that nothing takes it
/// for a store.
pub(super) const UNFINISHED_NAME: &str = "store.moving";

/// The disk to prepare, and where to mount it.
pub(super) struct DiskRequest<'a> {
    /// A partition, or a whole disk.
    pub(super) device: &'a Path,
    /// The device that may be erased without asking.
    pub(super) erase: Option<&'a Path>,
    /// Mount point.
    pub(super) at: &'a Path,
    /// File to which the mount is added, for later boots.
    pub(super) fstab: &'a Path,
}

/// What a device holds, which decides whether it may be used or erased.
#[derive(Debug, PartialEq, Eq)]
enum DiskContents {
    /// The beginning of the device contains only zeros.
    Blank,
    /// An empty filesystem.
    Empty,
    /// A filesystem with a store.
    Store,
    /// A filesystem with nothing but the copy of an interrupted `bramble move`.
    UnfinishedCopy,
    /// Anything else. Describes it for the administrator.
    Data(String),
}

/// The output of `lsblk --json`.
#[derive(Debug, Deserialize)]
struct Lsblk {
    blockdevices: Vec<Device>,
}

/// A disk or a partition, as `lsblk` describes it.
#[derive(Debug, Deserialize)]
pub(super) struct Device {
    pub(super) path: String,
    /// `part` for a partition.
    #[serde(rename = "type")]
    kind: String,
    /// In bytes.
    pub(super) size: u64,
    #[serde(default)]
    mountpoints: Vec<Option<String>>,
    /// The partitions of a disk.
    #[serde(default)]
    pub(super) children: Vec<Device>,
}

impl Device {
    /// Where the device or one of its partitions is mounted.
    pub(super) fn mounts(&self) -> Vec<String> {
        let own = self.mountpoints.iter().flatten().cloned();
        own.chain(self.children.iter().flat_map(Self::mounts)).collect()
    }
}

/// Mounts the requested device, now and at each boot. Formats it first, unless it has a store or an empty
/// filesystem.
pub(super) fn prepare(machine: &dyn Machine, request: &DiskRequest, say: &dyn Fn(&str)) -> CommandResult {
    let name = request.device.display().to_string();
    let at = request.at.display().to_string();
    let device = find_device(machine, &name)?;
    let mounts = device.mounts();
    if mounts.contains(&at) {
        say(&format!("{name} is already mounted at {at}"));
        return Ok(());
    }

    check_unmounted(&device, request)?;
    if request.at.join("store/identity").exists() {
        bail!(
            "{at} has this node's store, which was left alone. `bramble move --disk {name}` moves it to that disk. If its \
             device has failed, unplug that first"
        );
    }
    check_mount_point(request.at)?;
    let earlier = earlier_mount(machine, request, &device)?;

    let found = detect_contents(machine, &device)?;
    match found {
        DiskContents::Store => say(&format!("{name} holds a store, which is used as it is")),
        found => make_empty(machine, request, &device, &found, say)?,
    }

    mount(machine, request, earlier.as_deref(), say)
}

/// Gives the device an empty filesystem, unless it has the copy of an interrupted move.
pub(super) fn prepare_for_move(
    machine: &dyn Machine,
    request: &DiskRequest,
    device: &Device,
    say: &dyn Fn(&str),
) -> CommandResult {
    check_unmounted(device, request)?;
    match detect_contents(machine, device)? {
        DiskContents::UnfinishedCopy => say(&format!(
            "{} has an unfinished copy, which is continued",
            device.path
        )),
        found => make_empty(machine, request, device, &found, say)?,
    }
    Ok(())
}

/// Fails if the device or one of its partitions is mounted.
fn check_unmounted(device: &Device, request: &DiskRequest) -> CommandResult {
    let name = request.device.display();
    let mounts = device.mounts();
    if mounts.is_empty() {
        return Ok(());
    }

    let is_mounted_above_store = mounts.iter().any(|point| request.at.starts_with(point));
    let advice = if is_mounted_above_store {
        "It has the system or this node's store, so choose"
    } else {
        "Unmount it first, or choose"
    };
    Err(anyhow!(
        "{name} is in use ({}): it was left alone. {advice} another disk with --disk",
        mounts.join(", ")
    ))
}

/// Gives the device an empty filesystem. Asks first, unless the device has one already or is a blank
/// partition.
fn make_empty(
    machine: &dyn Machine,
    request: &DiskRequest,
    device: &Device,
    found: &DiskContents,
    say: &dyn Fn(&str),
) -> CommandResult {
    let name = request.device.display().to_string();
    match found {
        DiskContents::Empty => {
            say(&format!("{name} has an empty filesystem, which is used as it is"));
            return Ok(());
        }
        DiskContents::Blank if device.kind == "part" => {}
        _ => confirm(machine, request, device, found)?,
    }
    format(machine, &name, say)
}

/// Finds the one unmounted device that [`prepare`] mounts without erasing anything: it has a store or an
/// empty filesystem. A spare card uses this, because it has no administrator to ask. Fails if there is none,
/// or several.
pub(super) fn find_usable(machine: &dyn Machine) -> Result<PathBuf> {
    let mut usable = Vec::new();
    let mut others = String::new();
    // blkid fails if it finds no device.
    let names = machine
        .run("blkid", &["--cache-file", "/dev/null", "-o", "device"])
        .unwrap_or_default();

    for name in names.lines() {
        let device = find_device(machine, name)?;
        if device.mounts().is_empty() {
            match detect_contents(machine, &device)? {
                DiskContents::Store | DiskContents::Empty => usable.push(name),
                DiskContents::Data(what) => others.push_str(&format!("; {name} holds {what}")),
                DiskContents::Blank | DiskContents::UnfinishedCopy => {}
            }
        }
    }

    match usable.as_slice() {
        [name] => Ok(name.into()),
        [] => Err(anyhow!(
            "plug in a disk with the node's store or an empty ext4 filesystem{others}"
        )),
        _ => Err(anyhow!(
            "{} could each hold the store: unplug all but one",
            usable.join(" and ")
        )),
    }
}

/// Returns fstab's line for the mount point, which the new mount will replace. Fails unless that line mounts
/// `device`, or Bramble has written it for a device that does not exist any more.
fn earlier_mount(machine: &dyn Machine, request: &DiskRequest, device: &Device) -> Result<Option<String>> {
    let Some(line) = fstab_line(request)? else {
        return Ok(None);
    };

    // Field 0 of the line names the device, and field 3 has the options. `FSTAB_OPTIONS` identifies our own
    // line.
    let field = |index| line.split_whitespace().nth(index).unwrap_or_default();
    let may_replace = match machine.run("findfs", &[field(0)]) {
        Ok(found) => found == device.path,
        Err(_) => field(3) == FSTAB_OPTIONS,
    };
    ensure!(
        may_replace,
        "{} mounts {} at {}: remove that line first. Nothing was written",
        request.fstab.display(),
        field(0),
        request.at.display()
    );
    Ok(Some(line))
}

/// Returns fstab's line for the mount point.
pub(super) fn fstab_line(request: &DiskRequest) -> Result<Option<String>> {
    let mounts_there = |line: &&str| {
        !line.trim_start().starts_with('#')
            && line.split_whitespace().nth(1).map(Path::new) == Some(request.at)
    };
    Ok(read_fstab(request.fstab)?
        .lines()
        .find(mounts_there)
        .map(str::to_owned))
}

fn read_fstab(fstab: &Path) -> Result<String> {
    match std::fs::read_to_string(fstab) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.cannot("read", fstab),
    }
}

/// Asks `lsblk` about the device with the path `name`.
pub(super) fn find_device(machine: &dyn Machine, name: &str) -> Result<Device> {
    let columns = "PATH,TYPE,SIZE,MOUNTPOINTS";
    // Without --tree, lsblk lists the partitions beside their disk.
    let listed = machine.run(
        "lsblk",
        &["--json", "--tree", "--bytes", "--output", columns, name],
    );

    let none =
        |why: Error| anyhow!("{name} is not a disk or partition of this machine ({why}): `lsblk` lists them");
    let listed: Lsblk = serde_json::from_str(&listed.map_err(none)?).map_err(|error| none(error.into()))?;
    let device = listed.blockdevices.into_iter().next();
    device.ok_or_else(|| none(anyhow!("lsblk does not list it")))
}

/// Refuses a mount point that is in use or not empty: a mount would hide the files in it.
fn check_mount_point(at: &Path) -> CommandResult {
    std::fs::create_dir_all(at)
        .map_err(|error| anyhow!("cannot create the directory {}: {error}", at.display()))?;

    if let Some(kind) = mount_point::mounted(at)? {
        bail!(
            "another filesystem ({kind}) is mounted at {}: unmount it first",
            at.display()
        );
    }

    let mut entries = std::fs::read_dir(at).cannot("list", at)?;
    match entries.next() {
        None => Ok(()),
        Some(_) => Err(anyhow!(
            "{} is not empty, and a disk that is mounted there would hide its files. Move the directory \
             away, or omit --disk to use it as it is",
            at.display()
        )),
    }
}

/// Finds out what the device holds. Whatever is not recognised as blank, empty or Bramble's own counts as
/// data.
fn detect_contents(machine: &dyn Machine, device: &Device) -> Result<DiskContents> {
    if !device.children.is_empty() {
        let parts = device.children.iter().map(|part| part.path.clone());
        return Ok(DiskContents::Data(format!(
            "partitions: {}",
            parts.collect::<Vec<_>>().join(", ")
        )));
    }

    // blkid fails if it recognizes nothing on the device.
    let probed = machine
        .run("blkid", &["-p", "-o", "export", &device.path])
        .unwrap_or_default();
    let value = |key: &str| {
        let line = probed
            .lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        line.map(str::to_owned)
    };

    if let Some(kind) = value("TYPE") {
        let label = value("LABEL").map_or_else(String::new, |label| format!(", labelled {label}"));
        if !SUPPORTED_FILESYSTEMS.contains(&kind.as_str()) {
            return Ok(DiskContents::Data(format!("{kind}{label}")));
        }
        return inspect_filesystem(machine, &device.path, &format!("a filesystem ({kind}{label})"));
    }
    if let Some(kind) = value("PTTYPE") {
        return Ok(DiskContents::Data(format!("a partition table ({kind})")));
    }
    if machine.is_blank(Path::new(&device.path))? {
        return Ok(DiskContents::Blank);
    }
    Ok(DiskContents::Data("data of an unknown kind".into()))
}

/// Mounts a filesystem read-only for a moment to see what is in it. `what` describes it for the
/// administrator.
fn inspect_filesystem(machine: &dyn Machine, device: &str, what: &str) -> Result<DiskContents> {
    let dir = tempfile::tempdir().cannot("create a directory in", std::env::temp_dir())?;
    let at = dir.path().display().to_string();
    if machine
        .run("mount", &["-o", "ro,nosuid,nodev", device, &at])
        .is_err()
    {
        return Ok(DiskContents::Data(format!("{what} that cannot be mounted")));
    }

    let listed = list(dir.path());
    let unmounted = machine.run("umount", &[&at]);
    let names = listed.map_err(|error| anyhow!("cannot read {device}: {error}"))?;
    unmounted?;

    Ok(match names.as_slice() {
        [] => DiskContents::Empty,
        [name] if name == UNFINISHED_NAME => DiskContents::UnfinishedCopy,
        names if names.iter().any(|name| name == "store") => DiskContents::Store,
        names => DiskContents::Data(format!("{what} with {} in it", first_names(names))),
    })
}

/// The names in a directory. A directory `store` that is not a store of Bramble gets another name, so that
/// the caller does not take it for one.
fn list(dir: &Path) -> std::io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        match name.as_str() {
            "lost+found" => {}
            "store" if !dir.join("store/identity").exists() => {
                names.push("store (which is not a store of Bramble)".into())
            }
            _ => names.push(name),
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Lists a few of the names for a message.
fn first_names(names: &[String]) -> String {
    const SHOWN: usize = 5;
    let mut text = names.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
    if names.len() > SHOWN {
        text.push_str(&format!(" and {} more", names.len() - SHOWN));
    }
    text
}

/// Succeeds only if the administrator allows erasing the device, with `--yes-erase` or by typing its name.
fn confirm(
    machine: &dyn Machine,
    request: &DiskRequest,
    device: &Device,
    found: &DiskContents,
) -> CommandResult {
    let name = request.device.display().to_string();
    if machine.is_busy(request.device) {
        bail!(
            "{name} is in use, perhaps by a container or a daemon that has its files open: it was left alone"
        );
    }

    if let Some(erase) = request.erase {
        if erase == request.device {
            return Ok(());
        }
        bail!(
            "--yes-erase names {}, but --disk names {name}: nothing was written",
            erase.display()
        );
    }

    // If a partition holds a store, the administrator has probably meant that partition. So do not offer to
    // erase the whole disk.
    for part in &device.children {
        if detect_contents(machine, part)? == DiskContents::Store {
            bail!(
                "{0} holds a store, so {name} was left alone. Give that partition: --disk {0}",
                part.path
            );
        }
    }

    let holds = match found {
        DiskContents::Store => format!("{name} holds a store that this node does not use"),
        DiskContents::UnfinishedCopy => format!("{name} holds an unfinished copy of a store"),
        DiskContents::Data(what) => format!("{name} is not empty: it holds {what}"),
        DiskContents::Blank | DiskContents::Empty => {
            format!("{name} is a whole disk, which seems to be blank")
        }
    };
    let size = bramble_base::human::human_bytes(device.size);
    let question = format!("{holds}.\nAll data on it ({size}) will be erased. To confirm, type {name}:");
    match machine.ask(&question) {
        Some(answer) if answer == name => Ok(()),
        Some(_) => Err(anyhow!("the answer was not {name}: nothing was written")),
        None => Err(anyhow!(
            "{holds}. Nothing was written. To erase all data on it ({size}), add --yes-erase {name}"
        )),
    }
}

/// Erases the device. The package's udev rule recognises the store's disk by the label `bramble`.
fn format(machine: &dyn Machine, name: &str, say: &dyn Fn(&str)) -> CommandResult {
    say(&format!("making a filesystem (ext4) on {name}"));
    machine.run("wipefs", &["--all", "--quiet", name])?;
    machine
        .run("mkfs.ext4", &["-q", "-F", "-L", "bramble", name])
        .map(drop)
}

/// Mounts the device now, and adds it to fstab in place of the line `earlier`.
fn mount(
    machine: &dyn Machine,
    request: &DiskRequest,
    earlier: Option<&str>,
    say: &dyn Fn(&str),
) -> CommandResult {
    write_fstab(machine, request, earlier)?;
    if machine.has_systemd() {
        machine.run("systemctl", &["daemon-reload"])?;
    }
    mount_now(machine, request, say)
}

/// Mounts the device. The caller has added it to fstab.
pub(super) fn mount_now(machine: &dyn Machine, request: &DiskRequest, say: &dyn Fn(&str)) -> CommandResult {
    let name = request.device.display().to_string();
    let at = request.at.display().to_string();
    machine.run("mount", &["-o", "noatime", &name, &at])?;
    say(&format!("{name} is mounted at {at}, now and at each boot"));
    Ok(())
}

/// Adds the mount to fstab, in place of the line `earlier`. A line for the same filesystem stays as it is.
pub(super) fn write_fstab(
    machine: &dyn Machine,
    request: &DiskRequest,
    earlier: Option<&str>,
) -> CommandResult {
    let name = request.device.display().to_string();
    let value = |tag: &str| machine.run("blkid", &["-p", "-s", tag, "-o", "value", &name]);
    let uuid = value("UUID")?;
    let kind = value("TYPE")?;
    let fstab = request.fstab;
    let at = request.at.display();
    let device = format!("UUID={uuid}");
    if earlier.is_some_and(|line| line.split_whitespace().next() == Some(&device)) {
        return Ok(());
    }

    let line = format!("{device}  {at}  {kind}  {FSTAB_OPTIONS}  0  2");
    replace_fstab_line(fstab, earlier, &line)
}

/// Rewrites fstab's `line` so that it names the mounted filesystem by its UUID, and returns the new line. A
/// label or a device's name can lead to another disk after a boot.
pub(super) fn pin_fstab_line(machine: &dyn Machine, request: &DiskRequest, line: &str) -> Result<String> {
    let mut fields = line.split_whitespace();
    let named = fields.next().unwrap_or_default();
    let options = fields.nth(2).unwrap_or_default();
    // A bind mount names a directory, which has no UUID.
    if named.starts_with("UUID=") || options.split(',').any(|option| option.ends_with("bind")) {
        return Ok(line.into());
    }

    let at = request.at.display().to_string();
    let device = machine.run(
        "findmnt",
        &[
            "--noheadings",
            "--nofsroot",
            "--first-only",
            "--output",
            "SOURCE",
            &at,
        ],
    )?;
    let uuid = machine.run("blkid", &["-p", "-s", "UUID", "-o", "value", &device])?;

    let pinned = line.replacen(named, &format!("UUID={uuid}"), 1);
    replace_fstab_line(request.fstab, Some(line), &pinned)?;
    Ok(pinned)
}

/// Removes the line `earlier` and appends `line`, in one atomic and durable step.
fn replace_fstab_line(fstab: &Path, earlier: Option<&str>, line: &str) -> CommandResult {
    let old = read_fstab(fstab)?;
    let kept = old.lines().filter(|old| Some(*old) != earlier);
    let mut new: Vec<&str> = kept.collect();
    new.push(line);
    let written = files::replace_file(&RealDisk, fstab, (new.join("\n") + "\n").as_bytes(), 0o644);
    written.cannot("write", fstab)
}

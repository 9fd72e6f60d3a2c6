//! `bramble move`: moves this node's store, the directory with all its data, to another disk.
//!
//! A store holds Raft's log and votes, so a node must never go back to an older copy of it. And a slow device
//! can need hours for the copy, during which the node should keep working. So the command copies while the
//! daemon runs, and holds the daemon back only for the rest. One line of fstab decides which disk a boot
//! uses:
//!
//! 1. Copy the store to `store.moving` on the new disk, in passes, until a pass is short (`copy_live`).
//! 2. Close the `MoveGate`, and restart the daemon. The new daemon waits at that gate, and opens no store. It
//!    keeps the mount, so applications only pause.
//! 3. Copy the rest, and rename the copy to `store`.
//! 4. Replace the line in fstab. Before this atomic write, a boot uses the old disk, and after it the new
//!    one.
//! 5. Rename the old store, mount the new disk in its place, and open the gate.
//!
//! `switch` does steps 2 to 5. These rules make an interruption safe at any moment:
//!
//! - No daemon has a store open from step 2 to step 5, so both stores are equal when fstab changes.
//! - If the command dies in step 4 or 5, fstab and the mount can name different disks. The gate then stays
//!   closed until the next boot, so no daemon writes to the copy that the boot would abandon.
//! - The old store is renamed, and never deleted.

mod copy;

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use bramble_base::device::volatile;
use bramble_base::human::human_bytes;
use bramble_base::mount::mount_point;
use bramble_data_dir::files;
use bramble_data_dir::layout::{Identity, Layout, Store, StoreError};
use bramble_data_dir::memory_dir::{MemoryDir, RUN_DIR, create_run_dir};
use bramble_data_dir::move_gate::MoveGate;
use clap::Args;
use raftstore::clock::{Clock as _, SystemClock};
use raftstore::disk::{Disk as _, RealDisk};
use rustix::fs::{CWD, FlockOperation, Mode, OFlags};
use rustix::mount::{OpenTreeFlags, UnmountFlags};
use tokio::signal::unix::{SignalKind, signal};

use self::copy::StoreCopy;
use super::disk::{self, DiskRequest, UNFINISHED_NAME};
use super::machine::{Machine as _, ThisMachine};
use super::service::{self, StartMode, UNIT};
use super::{FSTAB, say};
use crate::command::runtime::Runtime;
use crate::command::store_arg::DEFAULT_STORE;
use crate::command::{CommandResult, Explain as _, admin};

/// The mount point of the store's disk.
const STORE_PARENT: &str = "/var/lib/bramble";
/// The new disk is mounted here during the copy.
const STAGING: &str = "/run/bramble/new-disk";
/// The new name of an old store that has a disk of its own. It is renamed so that no daemon starts from it.
const RETIRED_NAME: &str = "store.moved";
/// The new path of an old store on the system's disk, where the new mount would otherwise hide it.
const RETIRED_PATH: &str = "/var/lib/bramble.moved";
/// A pass this short ends the live copy. Applications wait during the last pass, which takes about as long.
const PASS_TIME_MAX: Duration = Duration::from_secs(4);
const PASSES_MAX: u32 = 40;
/// How long to wait for the old daemon's end. systemd kills a daemon that has not ended after a minute.
const END_TIMEOUT: Duration = Duration::from_secs(70);
const END_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The new disk must be this much larger than the store: for the filesystem's own tables, and for the writes
/// during the copy.
const SPARE_PERCENT: u64 = 10;

/// The context of each error that leaves fstab and the mount on the old disk.
const STAYS: &str = "the node keeps its old device";
/// The context of each error after which fstab and the mount may disagree.
const UNFINISHED_SWITCH: &str =
    "the change of the device is unfinished. No data is lost. Reboot this machine, and repeat the command";

/// Move this node's store to another disk, for example from a USB stick to an SSD.
///
/// The command copies the store while the node runs. Then it restarts the daemon on the new disk, and applications pause
/// for some seconds. The old store stays on its device. After an interruption or a power cut, repeat the command.
///
/// Run it on one node after the other.
#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// The new partition or whole disk. The command asks before it erases any data.
    #[arg(long)]
    disk: PathBuf,
    /// Erase all data on this disk without asking. Must name the same device as --disk.
    #[arg(long)]
    yes_erase: Option<PathBuf>,
}

pub(crate) fn run(args: &MoveArgs) -> CommandResult {
    let request = DiskRequest {
        device: &args.disk,
        erase: args.yes_erase.as_deref(),
        at: Path::new(STORE_PARENT),
        fstab: Path::new(FSTAB),
    };
    move_store(&request)
}

fn move_store(request: &DiskRequest) -> Result<()> {
    mount_point::check_privileges()?;
    let store = Path::new(DEFAULT_STORE);
    let name = request.device.display().to_string();
    let _only_move = lock()?;
    check_node(store)?;

    // An interrupted command may have left the new disk mounted there.
    unmount_all(STAGING);
    let device = disk::find_device(&ThisMachine, &name)?;
    if device.mounts().iter().any(|point| point == STORE_PARENT) {
        retire_hidden_store()?;
        say(&format!("done: the store is already on {name}"));
        return Ok(());
    }

    // `earlier` is fstab's line for the old disk. Without one, the store is on the system's disk.
    let earlier = disk::fstab_line(request)?;
    check_location(earlier.is_some())?;
    let mut copy = StoreCopy::new(
        store,
        &Path::new(STAGING).join(UNFINISHED_NAME),
        Arc::new(SystemClock),
    );
    let needed_bytes = copy.source_bytes()? / 100 * (100 + SPARE_PERCENT);
    ensure!(
        needed_bytes <= device.size,
        "{name} has {}, but the store needs {}: it was left alone",
        human_bytes(device.size),
        human_bytes(needed_bytes)
    );

    // Formatting gives the new disk the same label as the old one, long before it has the store. So fstab
    // must name the old disk by its UUID first.
    let pinned = earlier.map(|line| disk::pin_fstab_line(&ThisMachine, request, &line));
    let earlier = pinned.transpose()?;
    disk::prepare_for_move(&ThisMachine, request, &device, &say)?;
    fs::create_dir_all(STAGING).explain(STAGING)?;
    run_binary("mount", &["-o", "noatime", &name, STAGING])?;

    let moved = copy_live(&mut copy)
        .explain(STAYS)
        .and_then(|()| switch(request, earlier.as_deref(), &mut copy));
    unmount_all(STAGING);
    moved?;

    // systemd must forget the old device, and start the units that the unmount has stopped.
    run_binary("systemctl", &["daemon-reload"])?;
    run_binary("systemctl", &["start", "--no-block", UNIT])?;
    service::wait_healthy(store, StartMode::Systemd, &say)?;

    let old = match earlier {
        Some(_) => "You can unplug the old device. Erase it before you give it away, because it has the files and the keys".into(),
        None => format!("The old one is in {RETIRED_PATH}, and you can delete it"),
    };
    say(&format!("done: the store is on {name}. {old}"));
    Ok(())
}

fn run_binary(name: &str, arguments: &[&str]) -> Result<String> {
    ThisMachine.run(name, arguments)
}

/// Detaches each mount at `point`. Several can lie on top of each other.
fn unmount_all(point: &str) {
    while rustix::mount::unmount(point, UnmountFlags::DETACH).is_ok() {}
}

/// Keeps a second `bramble move` away from this machine, until the result is dropped.
fn lock() -> Result<OwnedFd> {
    create_run_dir(Path::new(RUN_DIR)).explain(RUN_DIR)?;
    let path = format!("{STAGING}.lock");
    let file = rustix::fs::open(&path, OFlags::CREATE | OFlags::CLOEXEC, Mode::RUSR).explain(path)?;
    ensure!(
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok(),
        "another move is under way: wait for its end"
    );
    Ok(file)
}

/// Checks that the node is healthy, still uses its device, and is run by systemd, which must restart it.
fn check_node(store: &Path) -> Result<()> {
    let memory = MemoryDir::of(store);
    MoveGate::check(&memory)?;
    ensure!(
        ThisMachine.has_systemd(),
        "this command needs systemd. Without it, stop the daemon, and move the store with `mv`"
    );
    ensure!(
        !memory.is_in_use(),
        "the device has failed, so it cannot be copied: `bramble status` says how to replace it"
    );

    admin::require_health(store)?;
    let status = admin::status_of_this_version(store)?;
    let service_pid = run_binary("systemctl", &["show", "--value", "--property=MainPID", UNIT])?;
    ensure!(
        service_pid == status.node.pid.to_string(),
        "{UNIT} must run the daemon: stop it, and run `systemctl start bramble`"
    );

    if status
        .own_member()
        .and_then(|own| own.machine)
        .is_some_and(|machine| machine.cannot_continue_mount)
    {
        say(
            "WARNING: with this kernel, the containers on this node restart at the end. \
             `bramble drain --swarm` moves them away first",
        );
    }
    Ok(())
}

/// Checks that one line of fstab can decide where the store is, and that the new disk will lack no other
/// files. `is_in_fstab` says whether fstab has a line for `STORE_PARENT` now.
fn check_location(is_in_fstab: bool) -> Result<()> {
    let store = Path::new(DEFAULT_STORE);
    ensure!(
        !volatile::loses_synced_data(Path::new(FSTAB)),
        "a reboot would undo the change of {FSTAB}: switch the overlay filesystem off first"
    );

    let is_plain =
        store.canonicalize().explain(DEFAULT_STORE)? == store && mount_point::mounted(store)?.is_none();
    ensure!(
        is_plain && is_in_fstab == mount_point::mounted(Path::new(STORE_PARENT))?.is_some(),
        "{DEFAULT_STORE} must be a directory on the system's disk, or on a disk that {FSTAB} mounts at {STORE_PARENT}"
    );
    ensure!(
        is_in_fstab || !Path::new(RETIRED_PATH).exists(),
        "{RETIRED_PATH} is left from an earlier move: delete it first"
    );

    let mut others = RealDisk.list(Path::new(STORE_PARENT)).explain(STORE_PARENT)?;
    others.retain(|name| !["store", "lost+found", "bramble.log"].contains(&name.as_str()));
    ensure!(
        others.is_empty(),
        "{STORE_PARENT} also has {}, which the new disk would lack: move that away first",
        others.join(", ")
    );
    Ok(())
}

/// Runs one pass of the copy, and checks before and after it that the new disk is mounted. systemd unmounts a
/// disk that is unplugged, and the copy would then go to /run, which is the machine's memory.
fn pass(copy: &mut StoreCopy) -> Result<u64> {
    let check =
        || mount_point::mounted(Path::new(STAGING))?.ok_or_else(|| anyhow!("the new disk was unplugged"));
    check()?;
    let written_bytes = copy.pass()?;
    check().map(|_| written_bytes)
}

/// Copies while the daemon runs, until a pass is short enough to be repeated while applications wait.
fn copy_live(copy: &mut StoreCopy) -> Result<()> {
    say("copying the store while the node runs");
    for number in 1..=PASSES_MAX {
        let began_at = SystemClock.monotonic();
        let written = human_bytes(pass(copy)?);
        let took = SystemClock.monotonic().since(began_at);
        say(&format!(
            "pass {number}: wrote {written} in {:.1} s",
            took.as_secs_f64()
        ));
        if took <= PASS_TIME_MAX {
            return Ok(());
        }
    }
    bail!("programs write too much for a short pause: repeat the command at a quieter time")
}

/// Ends the daemon, completes the copy, and lets the next daemon start on the new disk.
fn switch(request: &DiskRequest, earlier: Option<&str>, copy: &mut StoreCopy) -> Result<()> {
    let store = Path::new(DEFAULT_STORE);
    let staging = Path::new(STAGING);
    ignore_signals()?;
    say("restarting the daemon on the new disk");

    let gate = MoveGate::close(&MemoryDir::of(store)).explain(RUN_DIR)?;
    let old_store = end_daemon(store).explain(STAYS)?;

    pass(copy).explain(STAYS)?;
    // If the old disk was unplugged, the pass has taken its files for deleted, and emptied the copy. So both
    // stores must still have their identity.
    for root in [store, &staging.join(UNFINISHED_NAME)] {
        Identity::load(&Layout::new(Arc::new(RealDisk), root)).explain(STAYS)?;
    }
    rename(&staging.join(UNFINISHED_NAME), &staging.join("store")).explain(STAYS)?;

    gate.begin_switch().explain(STAYS)?;
    // From this write on, a boot mounts the new disk.
    if let Err(why) = disk::write_fstab(&ThisMachine, request, earlier) {
        // The write may have taken effect all the same. Go back only if fstab certainly has the old line.
        if !disk::fstab_line(request).is_ok_and(|line| line.as_deref() == earlier) {
            return Err(why).explain(UNFINISHED_SWITCH);
        }
        gate.open().explain(UNFINISHED_SWITCH)?;
        rename(&staging.join("store"), &staging.join(UNFINISHED_NAME)).explain(STAYS)?;
        return Err(why).explain(STAYS);
    }

    let retired = earlier.map_or(RETIRED_PATH.into(), |_| store.with_file_name(RETIRED_NAME));
    // A worn stick can refuse writes. That must not keep the node from its new disk.
    if let Err(error) = rename(store, &retired) {
        say(&format!(
            "WARNING: the old store keeps its name. Never start a node from it: {error}"
        ));
    }
    drop(old_store);

    // systemd must read the new fstab before the unmount, or it could mount the old device again.
    run_binary("systemctl", &["daemon-reload"]).explain(UNFINISHED_SWITCH)?;
    unmount_all(STORE_PARENT);
    disk::mount_now(&ThisMachine, request, &say).explain(UNFINISHED_SWITCH)?;
    gate.open().explain(UNFINISHED_SWITCH)
}

/// Keeps signals from ending the command in the middle of the switch. The daemon's restart can move the
/// virtual address to another node, and so end the administrator's SSH connection.
fn ignore_signals() -> Result<()> {
    let kinds = [
        SignalKind::hangup(),
        SignalKind::interrupt(),
        SignalKind::terminate(),
    ];
    // tokio never removes a signal handler, so the listeners can be dropped at once.
    let register = async { kinds.into_iter().try_for_each(|kind| signal(kind).map(drop)) };
    Ok(Runtime::new()?.block_on(register)?)
}

/// Has systemd restart the daemon, and waits until the old daemon has released the store's lock. Returns the
/// store, which this process has locked now.
fn end_daemon(store: &Path) -> Result<Store> {
    run_binary("systemctl", &["restart", "--no-block", UNIT])?;

    let deadline = SystemClock.monotonic() + END_TIMEOUT;
    loop {
        match Store::open_read_only(Arc::new(RealDisk), store) {
            Err(StoreError::Locked(_)) if SystemClock.monotonic() < deadline => {
                std::thread::sleep(END_CHECK_INTERVAL)
            }
            opened => return Ok(opened?),
        }
    }
}

/// Renames durably.
fn rename(from: &Path, to: &Path) -> Result<()> {
    RealDisk
        .rename(from, to)
        .and_then(|()| files::sync_parent(&RealDisk, to))
        .cannot("rename", from)
}

/// Finishes a move that a power cut has interrupted after the change of fstab. If the old store was on the
/// system's disk, it still lies below the new disk's mount. This moves it to where it can be deleted.
fn retire_hidden_store() -> Result<()> {
    let above = files::parent(Path::new(STORE_PARENT));
    let [old, retired] = [DEFAULT_STORE, RETIRED_PATH].map(|path| Path::new(path).strip_prefix(above));
    // A clone of the mount has none of the mounts below it, so it shows the hidden store.
    let tree = rustix::mount::open_tree(
        CWD,
        above,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )
    .explain(STORE_PARENT)?;

    match rustix::fs::renameat(&tree, old?, &tree, retired?) {
        Err(rustix::io::Errno::NOENT) => return Ok(()),
        renamed => renamed.explain(RETIRED_PATH)?,
    }
    say(&format!(
        "The old store is in {RETIRED_PATH}, and you can delete it"
    ));
    RealDisk.sync_dir(above).explain(RETIRED_PATH)
}

//! Starts the daemon of a store, and waits until its node is healthy.
//!
//! The daemon normally runs as a systemd unit. On a machine without systemd, it is started once in the
//! background. `bramble bootstrap`, `bramble move` and the first boot of a spare card use this module.
//! Starting and waiting are separate steps, so that the wait can print why the node is not healthy yet.

use std::path::Path;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_docker::PluginSocket;

use super::machine::Machine;
use crate::command::daemon_error::DaemonError;
use crate::command::runtime::Runtime;
use crate::command::store_arg::DEFAULT_STORE;
use crate::command::{CommandResult, admin};

pub(super) const UNIT: &str = "bramble.service";
/// Between two checks whether the node is healthy.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Enough checks for a first start, which measures the device, and for an election.
const CHECKS_MAX: u32 = 1200;

/// After this many checks in a row without a daemon, it has failed to start.
const ABSENT_CHECKS_MAX: u32 = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(super) enum StartMode {
    /// Like `systemd` if systemd runs on this machine, otherwise like `background`.
    #[default]
    Auto,
    /// Enable and start bramble.service. The daemon then also starts at each boot.
    Systemd,
    /// Start the daemon in the background, once. It does not start at the next boot.
    Background,
    /// Start nothing, and wait until you or another tool has started `bramble run`.
    Other,
}

/// Starts the daemon of `store`, unless it runs already.
pub(super) fn start(
    machine: &dyn Machine,
    how: StartMode,
    store: &Path,
    plugin: &PluginSocket,
    say: &dyn Fn(&str),
) -> CommandResult {
    let how = match how {
        StartMode::Auto if machine.has_systemd() => StartMode::Systemd,
        StartMode::Auto => StartMode::Background,
        how => how,
    };

    match how {
        StartMode::Auto | StartMode::Systemd => with_systemd(machine, store, say),
        StartMode::Background if is_running(store) => {
            say("the daemon runs already");
            Ok(())
        }
        StartMode::Background => in_the_background(machine, store, plugin, say),
        StartMode::Other => Ok(()),
    }
}

fn is_running(store: &Path) -> bool {
    admin::parsed_status(store).is_ok()
}

fn with_systemd(machine: &dyn Machine, store: &Path, say: &dyn Fn(&str)) -> CommandResult {
    ensure!(
        store == Path::new(DEFAULT_STORE),
        "{UNIT} always uses the store {DEFAULT_STORE}, not {}. Omit --store (you can put the store on \
             another disk with --disk), or add --start other and start the daemon yourself",
        store.display()
    );

    let is = |what: &str| machine.run("systemctl", &["--quiet", what, UNIT]).is_ok();
    if machine.run("systemctl", &["cat", UNIT]).is_err() {
        bail!("{UNIT} is missing: install Bramble's package first");
    }
    if is("is-enabled") && is("is-active") {
        say(&format!("{UNIT} is already enabled and running"));
        return Ok(());
    }

    machine.run("systemctl", &["enable", UNIT])?;
    // A blocking start would wait silently until the cluster has a quorum. The caller runs `wait_healthy`
    // next, which says what it waits for.
    machine.run("systemctl", &["start", "--no-block", UNIT])?;
    say(&format!("{UNIT} is enabled and started"));
    Ok(())
}

/// Starts the daemon in a session of its own, so that it outlives this command. Its log lies beside the
/// store.
fn in_the_background(
    machine: &dyn Machine,
    store: &Path,
    plugin: &PluginSocket,
    say: &dyn Fn(&str),
) -> CommandResult {
    let binary = std::env::current_exe()?;
    let log = store.with_file_name("bramble.log");
    let plugin = match plugin {
        PluginSocket::Auto => "auto".to_owned(),
        PluginSocket::Off => "off".to_owned(),
        PluginSocket::At(path) => path.display().to_string(),
    };

    // The shell only redirects the streams. It gets the paths as arguments, so they need no quoting.
    let script = r#"exec "$1" run --store "$2" --docker-plugin "$3" >>"$4" 2>&1 </dev/null"#;
    let [binary, store, at] = [&binary, store, &log].map(|path: &Path| path.display().to_string());
    let args = [
        "--fork", "/bin/sh", "-c", script, "bramble", &binary, &store, &plugin, &at,
    ];
    machine.run("setsid", &args)?;
    say(&format!("the daemon is started; its log is {at}"));
    Ok(())
}

/// Waits for a limited time until no temporary node runs. After a device has failed, the daemon continues the
/// mount as such a node, with a store in memory. When it finds the new store that the caller has created, it
/// ends in order to use that store.
pub(super) fn wait_for_store(store: &Path) {
    let memory = MemoryDir::of(store);
    for _ in 0..ABSENT_CHECKS_MAX {
        if !memory.is_in_use() {
            return;
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
}

/// Polls the daemon until the node is healthy, and prints each new reason why it is not. Fails early if the
/// cluster has removed the node, or if a daemon that the caller has started stays absent.
pub(super) fn wait_healthy(store: &Path, how: StartMode, say: &dyn Fn(&str)) -> CommandResult {
    let runtime = Runtime::new()?;
    let mut last_reason = String::new();
    let mut absent_checks = 0;
    for _ in 0..CHECKS_MAX {
        let error = match runtime.block_on(admin::check_health(store)) {
            Ok(_) => return Ok(()),
            Err(error @ DaemonError::Removed(_)) => return Err(error.into()),
            Err(error) => error,
        };

        let log = "the reason is in `journalctl -u bramble`, or in bramble.log next to the store";
        absent_checks = match error {
            DaemonError::NotRunning { .. } => absent_checks + 1,
            _ => 0,
        };
        if absent_checks > ABSENT_CHECKS_MAX && how != StartMode::Other {
            let why = MemoryDir::of(store).last_error().unwrap_or_else(|| log.into());
            bail!("the daemon does not run: {why}");
        }

        // The error for an absent daemon advises starting it, which this command has just done. So do not
        // print that one.
        let is_starting = absent_checks > 0 && how != StartMode::Other;
        let why = error.to_string();
        if why != last_reason && !is_starting {
            say(&format!("waiting: {why}"));
            last_reason = why;
        }
        std::thread::sleep(CHECK_INTERVAL);
    }

    Err(anyhow!(
        "the node is not healthy after {} s: {last_reason}. The daemon continues to try; repeat this command \
         later",
        CHECKS_MAX / 2
    ))
}

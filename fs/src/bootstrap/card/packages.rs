//! Installs Debian packages on a machine that has booted from a spare card in order to replace a dead node.
//!
//! These are Docker and keepalived, and a newer Bramble if the cluster was upgraded while the card lay in a
//! drawer.

use anyhow::{Result, anyhow, bail};
use bramble_proto::SilentNodesResponse;
use raftstore::meta::FEATURE_LEVEL;

use crate::bootstrap::machine::Machine;
use crate::command::CommandResult;

/// `None` unless the package is completely installed.
pub(super) fn installed_version(machine: &dyn Machine, package: &str) -> Option<String> {
    let state = machine.run(
        "dpkg-query",
        &["-W", "-f", "${db:Status-Status} ${Version}", package],
    );
    state.ok()?.strip_prefix("installed ").map(str::to_owned)
}

/// Installs the newest version.
pub(super) fn install(machine: &dyn Machine, package: &str) -> CommandResult {
    // A failed update is no reason to stop, because the repository that fails may not be the one of this
    // package. Its error only adds to that of a failed installation.
    let update_error = machine
        .run("apt-get", &["-qq", "update"])
        .map_or_else(|error| error.to_string(), |_| String::new());

    let keep_settings = "-oDpkg::Options::=--force-confold";
    let installed = machine.run(
        "apt-get",
        &["-qq", keep_settings, "install", "--fix-broken", package],
    );
    installed.map(drop).map_err(|why| {
        anyhow!(
            "cannot install {package}, which needs the internet and a correct clock: {why} {update_error}"
        )
    })
}

/// Tries to upgrade Bramble if the cluster runs a newer version. Returns whether another binary is installed
/// now.
///
/// A failed upgrade is an error only if this binary could not join: the cluster's feature level, the version
/// of its replicated rules, is higher than this binary knows.
pub(super) fn follow_upgrade(machine: &dyn Machine, cluster: &SilentNodesResponse) -> Result<bool> {
    let is_required = cluster.feature_level > FEATURE_LEVEL;
    let newer_test = [
        "--compare-versions",
        &cluster.version,
        "gt",
        env!("CARGO_PKG_VERSION"),
    ];
    // dpkg fails if the comparison is false.
    if !is_required && machine.run("dpkg", &newer_test).is_err() {
        return Ok(false);
    }

    let before = installed_version(machine, "bramble");
    let installed = install(machine, "bramble");
    let has_changed = installed_version(machine, "bramble") != before;
    if is_required && !has_changed {
        installed?;
        bail!(
            "the cluster needs Bramble {}, and apt has no newer package: flash and prepare this card again",
            cluster.version
        );
    }
    Ok(has_changed)
}

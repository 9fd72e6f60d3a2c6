//! Installs Debian packages on a machine that has booted from a card.

use anyhow::{Result, anyhow, bail};
use bramble_proto::SilentNodesResponse;
use raftstore::meta::FEATURE_LEVEL;

use crate::bootstrap::machine::Machine;
use crate::command::CommandResult;

pub(super) fn installed_version(machine: &dyn Machine, package: &str) -> Option<String> {
    let state = machine.run(
        "dpkg-query",
        &["-W", "-f", "${db:Status-Status} ${Version}", package],
    );
    state.ok()?.strip_prefix("installed ").map(str::to_owned)
}

/// Installs the newest version.
pub(super) fn install(machine: &dyn Machine, package: &str) -> CommandResult {
    // A source that fails may not be the one of this package.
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

/// Upgrades Bramble if the cluster has a newer one. Returns whether another binary is installed now.
pub(super) fn follow_upgrade(machine: &dyn Machine, cluster: &SilentNodesResponse) -> Result<bool> {
    let is_required = cluster.feature_level > FEATURE_LEVEL;
    let is_newer = [
        "--compare-versions",
        &cluster.version,
        "gt",
        env!("CARGO_PKG_VERSION"),
    ];
    if !is_required && machine.run("dpkg", &is_newer).is_err() {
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

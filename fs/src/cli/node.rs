//! The small commands about nodes: `status`, `node`, `token`, `health`, `scrub` and `wait`. Most send one
//! request to this node's daemon, and print its answer.
//!
//! Two do more. `node rm` first moves Swarm's tasks off the node's machine (`drain/removal.rs`). `wait` holds
//! back the start of Docker until the filesystem works.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use bramble_daemon::end::removal_note;
use bramble_daemon::offline::set_address::{self, ChangedAddress};
use bramble_daemon::process::variables;
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::layout::{Identity, Layout, StoreError};
use bramble_data_dir::memory_dir::{MemoryDir, served_layout};
use bramble_data_dir::move_gate::MoveGate;
use bramble_proto::{
    ForecastRequest, KeepNodeRequest, NodeChange, ReloadAddressesRequest, RemoveNodeRequest, ScrubRequest,
    SetNodeDataRequest,
};
use bramble_status::Urgency;
use raftstore::disk::RealDisk;
use tokio::time::Instant;

use super::drain::removal::RemovalDrain;
use crate::command::CommandResult;
use crate::command::admin::{
    TIMEOUT, ask, ask_within, detailed_status, details_with_fresh_docker, explained_health, fetch_status,
    new_token, parsed_status, require_health,
};
use crate::command::daemon_error::DaemonError;
use crate::command::new_node::DataRole;
use crate::command::runtime::Runtime;

/// A forecast only informs, so a command that changes a node waits no longer than this for it.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn print_status_json(store: &Path) -> CommandResult {
    println!("{}", fetch_status(store, details_with_fresh_docker())?);
    Ok(())
}

/// Prints the state of the cluster, and returns how urgently it needs attention.
pub(super) fn status(store: &Path, verbose: bool) -> Result<Urgency> {
    let details = bramble_proto::StatusDetails {
        space: verbose,
        ..details_with_fresh_docker()
    };
    let status = detailed_status(store, details)?;

    if verbose {
        print!("{}\n{}", status.headline(), status.to_text());
    } else {
        print!("{}", status.summary());
    }
    Ok(status.urgency())
}

pub(super) fn nodes(store: &Path) -> CommandResult {
    print!("{}", parsed_status(store)?.nodes_table());
    Ok(())
}

pub(super) fn token(store: &Path, valid: Duration) -> CommandResult {
    println!("{}", new_token(store, valid)?);
    Ok(())
}

/// Prints what a change of `node` will do to the cluster's free space and safety. `keeps_data` is the new
/// setting for `node set`, and `None` for a removal.
///
/// In a dry run, the forecast is the command's result, and a failure is an error. Otherwise a failure is
/// ignored, because the request for the change reports its own.
fn print_forecast(store: &Path, node: &str, keeps_data: Option<bool>, dry_run: bool) -> CommandResult {
    let change = match keeps_data {
        Some(_) => NodeChange::SetData,
        None => NodeChange::Remove,
    };
    let request = ForecastRequest {
        change: change.into(),
        node: node.to_owned(),
        keeps_data,
        ..ForecastRequest::default()
    };
    let timeout = if dry_run { TIMEOUT } else { FORECAST_TIMEOUT };
    let forecast = ask(store, timeout, async |mut client| {
        Ok(client.forecast(request).await?.into_inner().message)
    });
    if dry_run {
        println!("{}", forecast?);
    } else if let Ok(forecast) = forecast {
        // Scripts read the answer to the change from the standard output, so the forecast stays out of it.
        eprintln!("{forecast}");
    }
    Ok(())
}

/// `bramble node set`: decides whether a node keeps file data.
pub(super) fn set_data(store: &Path, node: String, data: DataRole, dry_run: bool) -> CommandResult {
    let keeps_data = data == DataRole::All;
    print_forecast(store, &node, Some(keeps_data), dry_run)?;
    if !dry_run {
        let request = SetNodeDataRequest { node, keeps_data };
        let message = ask(store, TIMEOUT, async |mut client| {
            Ok(client.set_node_data(request).await?.into_inner().message)
        })?;
        println!("{message}");
    }
    Ok(())
}

/// `bramble node rm`: drains the node's machine in Swarm, and then asks the cluster to remove the node. If
/// the cluster refuses, the drain is undone.
pub(super) fn remove(store: &Path, node: String, force: bool, dry_run: bool) -> CommandResult {
    print_forecast(store, &node, None, dry_run)?;
    if dry_run {
        return Ok(());
    }

    let drain = RemovalDrain::begin(store, &node, force)?;
    let request = RemoveNodeRequest { node, force };
    let message = ask(store, TIMEOUT, async |mut client| {
        Ok(client.remove_node(request).await?.into_inner().message)
    });
    if message.is_err()
        && let Some(drain) = &drain
    {
        drain.end_if_refused(store);
    }

    println!("{}", message?);
    if let Some(drain) = drain {
        eprintln!("{}", drain.way_out());
    }
    eprintln!(
        "If its machine or its card has left your house, also replace the keys: see `bramble rekey --help`."
    );
    Ok(())
}

/// `bramble node keep`: cancels the removal of a node, and ends the drain in Swarm that the removal has
/// begun.
pub(super) fn keep(store: &Path, node: String) -> CommandResult {
    // This must come before the request, while the status still shows the node as leaving.
    let drain = RemovalDrain::of_leaving(store, &node);
    let request = KeepNodeRequest { node };
    let message = ask(store, TIMEOUT, async |mut client| {
        Ok(client.keep_node(request).await?.into_inner().message)
    })?;
    println!("{message}");
    if let Some(drain) = drain {
        drain.end();
    }
    Ok(())
}

/// `bramble node address`: writes the new address of a node into this node's store, and has a running daemon
/// read it. This needs no majority, because nodes with new addresses may be unable to find each other.
pub(super) fn set_address(store: &Path, node: &str, listen: &NodeAddress) -> CommandResult {
    let layout = Layout::new(Arc::new(RealDisk), store);
    Identity::load(&layout)?;
    let changed = set_address::set_address(&layout, node, listen)?;
    if changed == ChangedAddress::Own {
        println!("{node} will listen on {listen} after its daemon has been restarted");
        return Ok(());
    }

    let reload = ask_within(store, TIMEOUT, async |mut client| {
        client.reload_addresses(ReloadAddressesRequest {}).await.map(drop)
    });
    // If no daemon runs, the next one reads the new address when it starts.
    if let Err(why) = Runtime::new()?.block_on(reload)
        && !matches!(why, DaemonError::NotRunning { .. })
    {
        bail!("the address was saved, but the daemon does not use it yet: {why}. Restart the daemon");
    }
    println!("this node now reaches {node} at {listen}");
    Ok(())
}

pub(super) fn health(store: &Path) -> CommandResult {
    require_health(store)?;
    println!("healthy");
    Ok(())
}

/// Prints the progress of the scrub; with `now`, starts one instead.
pub(super) fn scrub(store: &Path, now: bool) -> CommandResult {
    if !now {
        print!("{}", parsed_status(store)?.scrub_text());
        return Ok(());
    }
    let answer = ask(store, TIMEOUT, async |mut client| {
        Ok(client.scrub(ScrubRequest {}).await?.into_inner())
    })?;
    println!(
        "this node {} all its chunks; `bramble scrub` shows the progress",
        if answer.under_way {
            "is already reading"
        } else {
            "now reads"
        }
    );
    Ok(())
}

/// Between two checks of [`wait`].
const WAIT_INTERVAL: Duration = Duration::from_secs(1);

/// The limit of [`wait`]: the option `--limit`, or else the variable `BRAMBLE_DOCKER_WAIT`. `Duration::MAX`
/// means no limit. Docker cannot start if the command fails, so an invalid variable gives only a warning.
pub(super) fn wait_limit(given: Option<Duration>) -> Duration {
    given
        .map_or_else(variables::docker_wait, Ok)
        .unwrap_or_else(|error| {
            eprintln!("WARNING: {error}");
            Duration::MAX
        })
}

/// `bramble wait`: waits until the node of `store` is healthy. Docker's unit runs this before Docker starts,
/// because containers would otherwise use the empty directory under the mount point.
///
/// After `limit`, or if the node can never become healthy, the command succeeds with a warning, so that the
/// services of this machine can start all the same.
pub(super) fn wait(store: &Path, limit: Duration) -> CommandResult {
    // A machine without a store has nothing to wait for. But a store is also missing for a while when
    // `bramble move` changes its device, which `MoveGate` tells.
    let identity = served_layout(store).identity();
    let exists = identity.try_exists();
    if !exists.map_err(|error| StoreError::io(&identity, error))?
        && MoveGate::check(&MemoryDir::of(store)).is_ok()
    {
        println!("there is no store at {}: nothing to wait for", store.display());
        return Ok(());
    }

    let runtime = Runtime::new()?;
    let begun = Instant::now();
    let mut last_reason = String::new();
    runtime.block_on(async {
        while let Err(error) = explained_health(store).await {
            let why = error.to_string();
            if matches!(error, DaemonError::Removed(_)) {
                println!("WARNING: not waiting for the filesystem: {why}");
                return;
            }
            if removal_note::exists(store) {
                println!("WARNING: not waiting for the filesystem: this node was removed from the cluster");
                return;
            }
            if begun.elapsed() >= limit {
                println!("WARNING: the filesystem is not ready after {} s: {why}", limit.as_secs());
                return;
            }

            if why != last_reason {
                println!("waiting: {why}");
                if last_reason.is_empty() && limit == Duration::MAX {
                    println!(
                        "To start Docker without the filesystem, set BRAMBLE_DOCKER_WAIT=no in /etc/bramble/environment, \
                         and run `systemctl restart docker`"
                    );
                }
                last_reason = why;
            }
            tokio::time::sleep(WAIT_INTERVAL).await;
        }
        println!("healthy");
    });
    Ok(())
}

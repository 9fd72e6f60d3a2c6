//! The small commands that ask this node's daemon, and print its answer.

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
    TIMEOUT, ask, ask_within, detailed_status, explained_health, fetch_status, fresh_docker, is_healthy,
    new_token, parsed_status,
};
use crate::command::daemon_error::DaemonError;
use crate::command::new_node::DataRole;
use crate::command::runtime::Runtime;

/// A change goes on without its forecast after this time.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn print_status_json(store: &Path) -> CommandResult {
    println!("{}", fetch_status(store, fresh_docker())?);
    Ok(())
}

/// Prints the state of the cluster, and returns how urgently it needs attention.
pub(super) fn status(store: &Path, verbose: bool) -> Result<Urgency> {
    let details = bramble_proto::StatusDetails {
        space: verbose,
        ..fresh_docker()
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

/// Says what a change will do to space and safety.
fn print_forecast(store: &Path, node: &str, keeps_data: Option<bool>, dry_run: bool) -> CommandResult {
    let change = keeps_data
        .map_or(NodeChange::Remove, |_| NodeChange::SetData)
        .into();
    let request = ForecastRequest {
        change,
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
        // Scripts read the command's own answer, which also reports any error.
        eprintln!("{forecast}");
    }
    Ok(())
}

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
    let message = message.inspect_err(|_| drain.iter().for_each(|drain| drain.end_if_refused(store)))?;
    println!("{message}");
    if let Some(drain) = drain {
        eprintln!("{}", drain.way_out());
    }
    eprintln!(
        "If its machine or its card has left your house, also replace the keys: see `bramble rekey --help`."
    );
    Ok(())
}

/// Cancels the removal of a node.
pub(super) fn keep(store: &Path, node: String) -> CommandResult {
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

/// Sets the address of a node in the store of this node.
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
    is_healthy(store)?;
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

/// Docker cannot start if [`wait`] fails, so a wrong variable gives only a warning.
pub(super) fn wait_limit(given: Option<Duration>) -> Duration {
    given
        .map_or_else(variables::docker_wait, Ok)
        .unwrap_or_else(|error| {
            eprintln!("WARNING: {error}");
            Duration::MAX
        })
}

/// Waits until the node of `store` is healthy. Services that need the filesystem should not start before.
/// After `limit`, or if the node can never become healthy, the command succeeds with a warning: then other
/// services of this machine can start.
pub(super) fn wait(store: &Path, limit: Duration) -> CommandResult {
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

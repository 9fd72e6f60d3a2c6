//! Stops a node, or leaves it to the next daemon, as a [`DaemonEnd`] says.
//!
//! `end.rs` has made the decision, and `lifecycle.rs` calls [`shut_down`] with it. There are two orderly
//! ways:
//!
//! - [`stop`] unmounts, commits, and ends the node's session, which frees its leases and locks at once.
//! - [`hand_over`] commits too, but keeps the mount and the session for the next daemon.
//!
//! A daemon that has failed only *abandons* its mount: it exits, and the next daemon finds the uncommitted
//! changes in the mount log, which outlives the process. A hand-over ends in the same way. Its steps only
//! shorten the pause, so skipping them loses nothing.
//!
//! A daemon may end because its device hangs or the majority is gone. So the steps that wait for either have
//! a time limit, and a second signal skips what is left.

use bramble_status::events::RunState;
use sd_notify::NotifyState;

use super::end::{DaemonEnd, DeviceEnd, FAILURE_STATUS, MountEnd};
use super::mounted::{MountedFilesystem, STOP_TIMEOUT};
use super::node::{RunningNode, SessionAtStop, events};
use super::predecessor;
use super::process::signals::{Signals, StopRequest};
use super::process::systemd::notify;
use super::temporary::OwnDevice;

/// Carries out `end`. `mounted` is `None` if this daemon has not served a mount yet.
pub(super) async fn shut_down(
    end: &DaemonEnd,
    node: RunningNode,
    mut mounted: Option<MountedFilesystem>,
    signals: &mut Signals,
    device: &OwnDevice,
) {
    if end.mount == MountEnd::Abort
        && let Some(mounted) = mounted.take()
    {
        node.mount().set_mounted(false);
        mounted.abort(&node).await;
    }

    // Record how this daemon ends, or the next one would report a crash. A daemon abandons a mount that it
    // serves only after a failure, even if it exits with success.
    let is_planned = end.is_planned && (end.mount != MountEnd::Abandon || mounted.is_none());
    let state = if end.mount == MountEnd::Abort {
        node.commands().events.state_without_session()
    } else if is_planned {
        RunState::Stopped
    } else {
        RunState::Failed
    };
    events::save_end(&node.commands().events, state).await;

    match (end.mount, mounted) {
        // An earlier daemon's mount may still be there. The kernel's cache relies on the leases of its
        // session, so they must run out, and not end at once.
        (MountEnd::Unmount, None) => stop(node, None, SessionAtStop::Keep, signals).await,
        (MountEnd::Unmount | MountEnd::Untouched, mounted) => {
            stop(node, mounted, SessionAtStop::End, signals).await
        }
        (MountEnd::HandOver, Some(mounted)) => {
            let to_recheck = (end.device == DeviceEnd::Recheck).then_some(device);
            hand_over(&node, mounted, signals, to_recheck).await;
        }
        (MountEnd::Abort, _) => drop(tokio::time::timeout(STOP_TIMEOUT, node.prepare_new_mount()).await),
        (MountEnd::Abandon, Some(mounted)) => mounted.abandon(),
        (MountEnd::HandOver | MountEnd::Abandon, None) => {}
    }
}

/// Prepares the end of this process, and leaves its mount and its session to the next daemon. If this is a
/// temporary node and the device `to_recheck` works again, the next daemon uses that device.
async fn hand_over(
    node: &RunningNode,
    mut mounted: MountedFilesystem,
    signals: &mut Signals,
    to_recheck: Option<&OwnDevice>,
) {
    notify(&[NotifyState::Stopping]);
    tracing::info!("stopping; the next daemon continues the mount");

    let orderly = async {
        mounted.stop_plugin().await;
        let _ = tokio::time::timeout(STOP_TIMEOUT, node.prepare_successor()).await;
        mounted.commit().await;
        if let Some(device) = to_recheck {
            let _ = tokio::time::timeout(STOP_TIMEOUT, device.give_back(node)).await;
        }
    };

    tokio::select! {
        () = orderly => {}
        request = signals.next() => {
            tracing::warn!("second signal received, exiting immediately");
            if request == StopRequest::Stop {
                predecessor::end_mount(&node.store().config.mount);
            }
        }
    }
    mounted.abandon();
}

/// Unmounts, commits all changes, and stops the node, which gives leadership to another one. A second signal
/// ends the process at once.
async fn stop(
    node: RunningNode,
    mounted: Option<MountedFilesystem>,
    session: SessionAtStop,
    signals: &mut Signals,
) {
    notify(&[NotifyState::Stopping]);
    tracing::info!("stopping");

    let mount = node.store().config.mount.clone();
    let orderly = async {
        node.mount().set_mounted(false);
        if let Some(mounted) = mounted {
            mounted.stop(&mount).await;
        }
        if tokio::time::timeout(STOP_TIMEOUT, node.stop_with(session))
            .await
            .is_err()
        {
            tracing::warn!("the node did not stop in time. Nothing is lost: its journal is complete");
        }
    };

    tokio::select! {
        () = orderly => {}
        _ = signals.next() => {
            tracing::warn!("second signal received, exiting immediately");
            predecessor::end_mount(&mount);
            std::process::exit(FAILURE_STATUS);
        }
    }
}

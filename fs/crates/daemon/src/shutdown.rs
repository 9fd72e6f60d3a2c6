//! Stops a node, or leaves it to the next daemon, as a [`DaemonEnd`] says.

use bramble_status::events::RunState;
use sd_notify::NotifyState;

use super::end::{DaemonEnd, DeviceEnd, FAILURE_STATUS, MountEnd};
use super::mounted::{MountedFilesystem, STOP_TIMEOUT};
use super::node::{RunningNode, events};
use super::predecessor;
use super::process::signals::{Signals, StopRequest};
use super::process::systemd::notify;
use super::temporary::OwnDevice;

pub(super) async fn shut_down(
    end: &DaemonEnd,
    node: RunningNode,
    mut mounted: Option<MountedFilesystem>,
    signals: &mut Signals,
    device: &OwnDevice,
) {
    if let Some(mounted) = mounted.take_if(|_| end.mount == MountEnd::Abort) {
        node.mount().set_mounted(false);
        mounted.abort(&node).await;
    }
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
        // The mount of an earlier daemon is still there, and its kernel relies on the leases of that session.
        (MountEnd::Unmount, None) => stop(node, None, false, signals).await,
        (MountEnd::Unmount | MountEnd::Untouched, mounted) => stop(node, mounted, true, signals).await,
        (MountEnd::HandOver, Some(mounted)) => {
            let to_recheck = (end.device == DeviceEnd::Recheck).then_some(device);
            hand_over(&node, mounted, signals, to_recheck).await;
        }
        (MountEnd::Abort, _) => drop(tokio::time::timeout(STOP_TIMEOUT, node.prepare_new_mount()).await),
        (MountEnd::Abandon, Some(mounted)) => mounted.abandon(),
        (MountEnd::HandOver | MountEnd::Abandon, None) => {}
    }
}

/// Prepares the end of this process, and leaves its mount and its session to the next daemon.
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
    ends_session: bool,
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
        if tokio::time::timeout(STOP_TIMEOUT, node.stop_with(ends_session))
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

//! Invariant 14: without files and snapshots, the cluster keeps no inodes, bytes or chunks.

use std::sync::Arc;
use std::time::Duration;

use bramble_proto::VolumeRemove;
use bramble_proto::volume_request::Action;
use bramble_tests::consistency::mount::OpenFile;
use serde_json::Value;

use crate::cluster::{must_work_within, wait_until};
use crate::injector::pick;
use crate::node::Node;
use crate::{admin, progress, trace};

/// A silent node keeps the files that it has removed for 180 s. A node drops a chunk after some rounds of 30 s.
pub const FREEING_TIME_MAX: Duration = Duration::from_secs(360);
const ROUND_TIME: Duration = Duration::from_secs(5);
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(600);

fn items(list: &Value) -> &[Value] {
    list.as_array().unwrap()
}

fn remove_volumes(on: &Node) {
    let remove = |name: &Value, snapshot: &str| {
        let (name, snapshot) = (name.as_str().unwrap().to_owned(), snapshot.to_owned());
        admin::volume(
            on,
            Action::Remove(VolumeRemove {
                name,
                snapshot,
                keep: Some(false),
                force: true,
                is_final: pick(0..2) == 0,
            }),
        )
        .unwrap();
    };
    for volume in items(&admin::volumes(on).unwrap()["volumes"]) {
        remove(&volume["name"], "");
    }
    let list = admin::volumes(on).unwrap();
    for snapshot in items(&list["left_over"]).iter().chain(items(&list["outside"])) {
        remove(&snapshot["volume"], snapshot["name"].as_str().unwrap());
    }
}

/// Removes everything through one of `nodes`, and waits until all of them have freed it.
pub fn remove_all_and_check(nodes: &[Arc<Node>]) {
    let remover = &nodes[pick(0..nodes.len())];
    trace::line(Some(remover.host), format_args!("removes everything"));
    progress::forget_losses(remover);
    // The invariant is about a cluster without snapshots. The pause lets a round end that has begun.
    admin::set_schedule(remover, None, "none").unwrap();
    std::thread::sleep(ROUND_TIME);
    remove_volumes(remover);
    let directories = must_work_within(REMOVAL_TIME_MAX, "invariant 14: rm -r", || {
        let root: &dyn OpenFile = &remover.open_root()?;
        for name in root.list()?.iter().filter(|name| !name.starts_with('.')) {
            root.remove_tree(name)?;
        }
        root.sync()?;
        Ok(1 + u64::from(root.mode_of(".snapshots").is_ok()))
    });
    for node in nodes {
        wait_until(FREEING_TIME_MAX, || {
            let status = admin::status(node).map_err(|error| error.to_string())?;
            match (
                status.number("/cluster/inodes") - directories,
                status.number("/cluster/data_bytes"),
                status.chunks_count(),
            ) {
                (0, 0, 0) => Ok(()),
                (inodes, bytes, chunks) => Err(format!(
                    "invariant 14: {} keeps {inodes} inodes, {bytes} bytes and {chunks} chunks",
                    node.name()
                )),
            }
        });
    }
}

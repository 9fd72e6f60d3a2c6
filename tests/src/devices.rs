//! Gives the nodes devices of their own, and makes them slow or full.

use std::fs::File;
use std::path::PathBuf;

use bramble_hosts::device::{IoGroup, Limits};

use crate::janitor::Janitor;
use crate::machine::Machine;
use crate::{Cluster, Node, Options, sh};

pub fn with_devices(nodes: usize, device_mib: u64) -> Options {
    Options {
        nodes,
        device_mib: Some(device_mib),
        limits: vec![("journal_ready_bytes", 16 << 20)],
        ..Options::default()
    }
}

/// Fills the node's device, as another program would.
pub fn leave_free(node: &Node, free_mib: u64) {
    let script = format!("fallocate -l $(($(df -m --output=avail . | tail -1) - {free_mib}))M filler");
    sh(node.store.parent().unwrap(), &script);
}

/// Limits a daemon to 10 MiB and `requests` writes a second. A program shares the limits if it writes its id to the
/// returned file. The janitor removes the control group.
pub fn throttle(cluster: &Cluster, node: &Node, requests: u32) -> PathBuf {
    throttle_to(cluster, node, requests, 10 << 20)
}

pub fn throttle_to(cluster: &Cluster, node: &Node, requests: u32, write_bytes: u64) -> PathBuf {
    let janitor = &cluster.janitor().process;
    let device = sh(
        &node.store,
        "device=$(stat -c %Hd:%Ld .); test -d /sys/dev/block/$device/loop; echo $device",
    );
    let limits = Limits {
        write_requests: requests.into(),
        write_bytes,
        read_requests: u32::MAX.into(),
        read_bytes: u64::MAX,
    };
    let group = IoGroup::named(&janitor.unique_name(&format!("{}-io", node.name))).unwrap();
    group.limit(janitor, device.trim(), limits).unwrap();
    group.add_process(node.pid()).unwrap();
    group.0.join("cgroup.procs")
}

pub fn plug_blank(janitor: &Janitor, machine: &Machine<'_>, name: &str, mib: u64) -> String {
    let image = janitor.dir().join(format!("{name}.img"));
    File::create(&image).unwrap().set_len(mib << 20).unwrap();
    machine.plug(&image)
}

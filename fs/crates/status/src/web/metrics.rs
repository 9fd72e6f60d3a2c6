//! The status in Prometheus's text format, for `/metrics`. Monitoring systems depend on the names and labels,
//! so they never change.
//!
//! Most metrics are rows of the tables below, one table for each type that they read. `render` writes each
//! table for all its subjects, such as nodes or volumes. Each name gets the prefix `bramble_`. One that ends
//! in `_total` is a counter, and the others are gauges. Every node serves the metrics of the whole cluster.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

use bramble_backup::VolumeBackupStatus;
use bramble_base::human::DAY_S;
use raftstore::latency::{BUCKET_BOUNDS_US, Latencies};

use crate::load::{CallCounts, DeviceCounts, VOLUME_TOTALS_MAX};
use crate::{MemberStatus, NodeReport, Status, VolumeUse};

/// Name, help text, and value. An unknown value has no sample, because 0 would look like a measurement.
type Metric<T, V = u64> = (&'static str, &'static str, fn(&T) -> Option<V>);

const OF_CLUSTER: &[Metric<Status>] = &[
    ("urgency", "0 OK, 1 LOOK, 2 ACT.", |status| {
        Some(status.urgency().exit_status().into())
    }),
    ("quorum", "1 if a majority confirms the leader.", |status| {
        Some(status.cluster.quorum.into())
    }),
    ("nodes_may_fail", "Nodes that may fail now.", |status| {
        Some(status.cluster.nodes_may_fail() as u64)
    }),
    (
        "unprotected_parts",
        "Parts of the sites for which fewer nodes may fail.",
        |status| Some(status.cluster.unprotected_parts().len() as u64),
    ),
    ("services_lacking_replicas", "Of Swarm's services.", |status| {
        let services = status.cluster.swarm()?.services.iter();
        Some(
            services
                .filter(|service| service.running < service.wanted)
                .count() as u64,
        )
    }),
    ("inodes", "Files and directories.", |status| {
        Some(status.cluster.inodes)
    }),
    (
        "data_bytes",
        "File data, without replicas and before compression.",
        |status| Some(status.cluster.data_bytes),
    ),
    (
        "data_available_bytes",
        "File data that still fits, if it does not shrink.",
        |status| status.cluster.free_bytes,
    ),
    ("backups_on", "1 if nightly backups are switched on.", |status| {
        Some(status.backups.repository.is_some().into())
    }),
];

const OF_MEMBER: &[Metric<MemberStatus>] = &[
    ("node_up", "1 if the node answers and has its device.", |node| {
        Some(node.reachable.into())
    }),
    ("node_docker_up", "1 if the node's Docker answers.", |node| {
        node.docker().map(|_| node.runs_docker().into())
    }),
    (
        "node_has_address",
        "1 if the node has the virtual address.",
        |node| Some(node.address()?.is_held.into()),
    ),
    ("node_keeps_data", "0 for a witness or a worker.", |node| {
        node.reachable.then_some((!node.without_data).into())
    }),
    (
        "node_lag_seconds",
        "Age of the oldest change that the node has not applied.",
        |node| reported(node, node.lag_ms? / 1000),
    ),
    ("node_resident_bytes", "Memory of the daemon.", |node| {
        reported(node, node.memory_resident_bytes)
    }),
    (
        "chunks_missing",
        "Chunks that the node has yet to copy.",
        |node| reported(node, node.chunks_missing),
    ),
    (
        "chunks_foreign",
        "Chunks that the node keeps for other nodes.",
        |node| reported(node, node.handoff_copies),
    ),
    ("device_capacity_bytes", "Size of the device.", |node| {
        reported(node, node.capacity_bytes)
    }),
    ("device_available_bytes", "Free space on the device.", |node| {
        reported(node, node.available_bytes)
    }),
];

const OF_NODE_REPORT: &[Metric<NodeReport>] = &[
    ("node_uptime_seconds", "Time since the daemon started.", |node| {
        Some(node.presence.as_ref()?.up_s)
    }),
    ("chunks_damaged", "Chunks that wait for a repair.", |node| {
        Some(node.chunks_damaged)
    }),
    ("chunks_repaired_total", "Repairs in the device's life.", |node| {
        Some(node.wear.chunks_repaired)
    }),
    ("device_written_bytes_total", "Writes of all programs.", |node| {
        Some(node.wear.written_bytes)
    }),
    (
        "device_filesystem_errors",
        "Errors that ext4 has recorded.",
        |node| node.wear.filesystem_errors,
    ),
    ("device_full_in_seconds", "Forecast of a full device.", |node| {
        node.wear.full_in_days?.checked_mul(DAY_S)
    }),
];

const OF_AGING: &[Metric<NodeReport, f64>] = &[
    (
        "device_sync_new_seconds",
        "Sync time in the first week.",
        |node| node.wear.sync_new_us.map(seconds),
    ),
    (
        "device_sync_recent_seconds",
        "Sync time in the last day.",
        |node| node.wear.sync_day_us.map(seconds),
    ),
    ("device_life_used_ratio", "The device's own estimate.", |node| {
        Some(node.wear.life_used_percent? as f64 / 100.0)
    }),
];

const OF_DEVICE_LOAD: &[Metric<DeviceCounts, f64>] = &[
    (
        "device_busy_seconds_total",
        "Time in which the device worked.",
        |device| Some(seconds(device.busy_us)),
    ),
    ("device_own_written_bytes_total", "Writes of Bramble.", |device| {
        Some(device.bramble_bytes as f64)
    }),
    (
        "device_others_written_bytes_total",
        "Estimated writes of other programs.",
        |device| Some(device.others_bytes? as f64),
    ),
];

const OF_VOLUME_LOAD: &[Metric<CallCounts, f64>] = &[
    ("volume_requests_total", "The kernel's requests.", |counts| {
        Some(counts.calls as f64)
    }),
    ("volume_syncs_total", "Syncs of programs.", |counts| {
        Some(counts.syncs as f64)
    }),
    (
        "volume_sync_seconds_total",
        "Time of the syncs of programs.",
        |counts| Some(seconds(counts.sync_us)),
    ),
    ("volume_written_bytes_total", "Writes of programs.", |counts| {
        Some(counts.written_bytes as f64)
    }),
    (
        "volume_read_bytes_total",
        "Reads that missed the kernel's cache.",
        |counts| Some(counts.read_bytes as f64),
    ),
    ("volume_wait_seconds_total", "Time of the requests.", |counts| {
        Some(seconds(counts.wait_us))
    }),
];

const OF_VOLUME: &[Metric<VolumeUse>] = &[
    ("volume_used_bytes", "Data in the volume.", |volume| {
        Some(volume.used_bytes)
    }),
    ("volume_limit_bytes", "Limit for the data.", |volume| {
        volume.limit_bytes
    }),
    (
        "volume_used_inodes",
        "Files and directories in the volume.",
        |volume| Some(volume.inodes),
    ),
    (
        "volume_limit_inodes",
        "Limit for files and directories.",
        |volume| volume.inodes_max,
    ),
];

const OF_BACKUP: &[Metric<VolumeBackupStatus, i64>] = &[
    (
        "volume_saved_timestamp_seconds",
        "Time of the last complete backup.",
        |volume| volume.saved_at_s,
    ),
    (
        "volume_proven_timestamp_seconds",
        "Time of the last trial restore that passed.",
        |volume| volume.proven_at_s,
    ),
];

pub(super) fn render(status: &Status) -> String {
    let mut out = Exposition::default();
    out.table(OF_CLUSTER, &[(String::new(), status)]);
    findings(&mut out, status);
    nodes(&mut out, &status.cluster.nodes);

    out.family(
        "witness_full_in_seconds",
        "gauge",
        "Forecast for a node without data that takes handoff copies.",
    );
    for node in &status.cluster.nodes {
        if let Some(left_s) = node.chunks_full_in_s()
            && status.cluster.is_handoff_node(node)
        {
            out.sample("", &labels(&[("node", &node.name)]), left_s);
        }
    }

    let volumes = status
        .volumes
        .iter()
        .map(|volume| (labels(&[("volume", &volume.name)]), volume));
    out.table(OF_VOLUME, &volumes.collect::<Vec<_>>());

    let backups = status
        .backups
        .parts()
        .map(|volume| (labels(&[("volume", &volume.name)]), volume));
    out.table(OF_BACKUP, &backups.collect::<Vec<_>>());

    out.family(
        "alert_target_up",
        "gauge",
        "0 while messages to the address do not arrive.",
    );
    for target in &status.alerts.targets {
        out.sample(
            "",
            &labels(&[("target", &target.label)]),
            u8::from(target.error.is_none()),
        );
    }
    out.text
}

fn findings(out: &mut Exposition, status: &Status) {
    let mut urgencies = BTreeMap::new();
    // Of several findings with the same labels, the most urgent comes first.
    for finding in status.findings().into_iter().chain(status.notices()) {
        let labels = labels(&[("name", finding.kind.name()), ("subject", &finding.subject)]);
        urgencies.entry(labels).or_insert(finding.urgency);
    }

    out.family("finding", "gauge", "1 while the finding lasts.");
    for labels in urgencies.keys() {
        out.sample("", labels, 1);
    }
    out.family("finding_urgency", "gauge", "1 LOOK, 2 ACT.");
    for (labels, urgency) in &urgencies {
        out.sample("", labels, urgency.exit_status());
    }
}

fn nodes(out: &mut Exposition, nodes: &[MemberStatus]) {
    let nodes: Vec<_> = nodes
        .iter()
        .map(|node| (labels(&[("node", &node.name)]), node))
        .collect();

    out.family("node_info", "gauge", "Always 1.");
    for (name, node) in &nodes {
        let info = labels(&[("version", &node.version), ("role", &node.role)]);
        out.sample("", &format!("{name},{info}"), 1);
    }
    out.table(OF_MEMBER, &nodes);

    let reports = nodes
        .into_iter()
        .filter_map(|(name, node)| Some((name, node.report.as_ref()?)));
    let reports: Vec<_> = reports.collect();
    out.table(OF_NODE_REPORT, &reports);
    out.table(OF_AGING, &reports);
    load(out, &reports);
    space(out, &reports);

    out.family("device_sync_seconds", "histogram", "Time of the journal's syncs.");
    let mut requests = Vec::new();
    for (name, node) in &reports {
        out.histogram(name, &node.times.syncs);
        for (call, times) in &node.times.requests {
            requests.push((format!("{name},{}", labels(&[("call", call)])), times));
        }
    }

    let count: Metric<Latencies> = ("requests_total", "The kernel's requests.", |times| {
        Some(times.count())
    });
    out.table(&[count], &requests);
    out.family("request_seconds", "histogram", "Time of the kernel's requests.");
    for (labels, times) in requests {
        out.histogram(&labels, times);
    }
}

fn load(out: &mut Exposition, nodes: &[(String, &NodeReport)]) {
    let mut devices = Vec::new();
    let mut volumes = Vec::new();
    for (name, node) in nodes {
        let Some(load) = &node.load else { continue };
        devices.push((name.clone(), &load.device_total));
        for total in load.totals.iter().take(VOLUME_TOTALS_MAX) {
            volumes.push((
                format!("{name},{}", labels(&[("volume", &total.volume)])),
                &total.counts,
            ));
        }
    }
    // Zabbix repeats its discovery whenever the order changes.
    volumes.sort_by(|a, b| a.0.cmp(&b.0));
    out.table(OF_DEVICE_LOAD, &devices);
    out.table(OF_VOLUME_LOAD, &volumes);
}

fn space(out: &mut Exposition, nodes: &[(String, &NodeReport)]) {
    out.family("device_used_bytes", "gauge", "Space on the device, by its owner.");
    for (name, node) in nodes {
        let Some(parts) = node.space else { continue };
        for (part, bytes) in [
            ("files", Some(parts.files_bytes)),
            ("snapshots", parts.snapshots_bytes),
            ("internal", Some(parts.internal_bytes)),
            ("reusable", Some(parts.reusable_bytes())),
            ("other_programs", Some(parts.other_processes_bytes)),
            ("reserved", Some(parts.reserved_bytes)),
        ] {
            if let Some(bytes) = bytes {
                out.sample("", &format!("{name},{}", labels(&[("part", part)])), bytes);
            }
        }
    }
    out.family(
        "device_saved_bytes",
        "gauge",
        "Space on the device that compression saves.",
    );
    for (name, node) in nodes {
        if let Some(parts) = node.space {
            out.sample("", name, parts.saved_bytes);
        }
    }
}

/// `value` is a figure from the node's keep-alives. It is left out before the first one, when it is zero, and
/// while the node is away, when it is outdated.
fn reported(node: &MemberStatus, value: u64) -> Option<u64> {
    (node.reachable && node.capacity_bytes > 0).then_some(value)
}

fn seconds(time_us: u64) -> f64 {
    time_us as f64 / 1e6
}

/// The labels of a sample without their braces, with escaped values.
fn labels(pairs: &[(&str, &str)]) -> String {
    let pairs = pairs.iter().map(|(name, value)| {
        let value = value
            .replace('\\', r"\\")
            .replace('"', "\\\"")
            .replace('\n', r"\n");
        format!("{name}=\"{value}\"")
    });
    pairs.collect::<Vec<_>>().join(",")
}

/// The text so far. The format wants all samples of a metric together, after its help and its type.
#[derive(Default)]
struct Exposition {
    text: String,
    /// The metric to which the next samples belong.
    name: &'static str,
}

impl Exposition {
    /// Begins a metric.
    fn family(&mut self, name: &'static str, kind: &str, help: &str) {
        self.name = name;
        let _ = writeln!(
            self.text,
            "# HELP bramble_{name} {help}\n# TYPE bramble_{name} {kind}"
        );
    }

    fn sample(&mut self, suffix: &str, labels: &str, value: impl Display) {
        let _ = match labels {
            "" => writeln!(self.text, "bramble_{}{suffix} {value}", self.name),
            _ => writeln!(self.text, "bramble_{}{suffix}{{{labels}}} {value}", self.name),
        };
    }

    /// Writes each metric for each of the labelled `subjects`.
    fn table<T, V: Display>(&mut self, metrics: &[Metric<T, V>], subjects: &[(String, &T)]) {
        for (name, help, value_of) in metrics {
            let kind = if name.ends_with("_total") {
                "counter"
            } else {
                "gauge"
            };
            self.family(name, kind, help);
            for (labels, subject) in subjects {
                if let Some(value) = value_of(subject) {
                    self.sample("", labels, value);
                }
            }
        }
    }

    /// Prometheus's buckets are cumulative: each also counts the smaller ones.
    fn histogram(&mut self, labels: &str, times: &Latencies) {
        let bounds = BUCKET_BOUNDS_US.map(|bound_us| seconds(bound_us).to_string());
        let mut total = 0_u64;
        for (bound, count) in bounds.into_iter().chain(["+Inf".into()]).zip(times.buckets) {
            total = total.saturating_add(count);
            self.sample("_bucket", &format!("{labels},le=\"{bound}\""), total);
        }
        self.sample("_sum", labels, seconds(times.sum_us));
        self.sample("_count", labels, total);
    }
}

//! A cluster with a day of history, for tests and for the pictures in the manual.

use serde_json::json;

use crate::load::{CallCounts, DeviceCounts, LoadRow, NodeLoad, VOLUME_TOTALS_MAX, VolumeTotal};
use crate::space::{DeviceParts, FilesUse};
use crate::testing::{report_of, switch_off, three};
use crate::{AlertEvent, DeviceSample, LastSeen, NodeReport, Status, Urgency, VolumeUse};

/// Monday, 28 December 2026, 14:20 UTC.
const NOW_S: i64 = 1_798_467_600;

pub(super) fn example(volumes: &[&str]) -> Status {
    let mut status = three();
    (status.version, status.at_s) = (env!("CARGO_PKG_VERSION").into(), NOW_S);
    add_volumes(&mut status, volumes);
    for node in 0..3 {
        let report = report_of(&mut status, node);
        add_device(report, node as u64);
        report.load = Some(load(volumes, node));
        report.presence.get_or_insert_default();
    }
    add_events(&mut status);
    status
}

/// The node has not answered for `age_s`.
pub(super) fn lose(status: &mut Status, index: usize, age_s: u64) {
    let mut samples = report_of(status, index).wear.samples.clone();
    samples.truncate(48 - (age_s / 1800 % 48) as usize);
    switch_off(status, index);
    let node = &mut status.cluster.nodes[index];
    (node.silent_ms, node.last_seen) = (Some(age_s * 1000), Some(LastSeen { age_s, samples }));
}

pub(super) fn grow(status: &mut Status, nodes: u64) {
    for id in 4..=nodes {
        let mut node = status.cluster.nodes[1].clone();
        (node.id, node.name) = (id, format!("raspberrypi-{id}"));
        add_device(node.report.as_mut().unwrap(), id);
        status.cluster.nodes.push(node);
    }
}

pub(super) fn fill_volumes(status: &mut Status) {
    status
        .volumes
        .iter_mut()
        .for_each(|volume| volume.used_bytes = 9500 << 20);
}

fn add_volumes(status: &mut Status, names: &[&str]) {
    let mut files = FilesUse {
        growth_s: Some(7 * 86_400),
        ..FilesUse::default()
    };
    for (name, n) in names.iter().map(ToString::to_string).zip(1..) {
        let used_bytes = (6200 << 20) / n;
        files.now.volumes.insert(name.clone(), used_bytes);
        files
            .earlier
            .get_or_insert_default()
            .volumes
            .insert(name.clone(), used_bytes - used_bytes / (4 * n * n));
        files.snapshots_bytes_max.insert(name.clone(), used_bytes / 5);
        status.cluster.data_bytes += used_bytes;
        status.volumes.push(VolumeUse {
            name,
            used_bytes,
            limit_bytes: Some(10 << 30),
            ..VolumeUse::default()
        });
    }
    (status.files, status.cluster.free_bytes) = (Some(files), Some(38 << 30));
}

fn add_device(report: &mut NodeReport, node: u64) {
    let wear = &mut report.wear;
    (wear.written_bytes, wear.written_bytes_per_day) = ((3100 - 150 * node) << 30, Some(37 << 30));
    wear.running_s = 36_000_000;
    let sample = |n: u64| {
        // A job at night, and a busy database in the last hours.
        let load = 4_u64.saturating_sub(n.abs_diff(25)) + 2 * n.saturating_sub(40).min(3);
        DeviceSample {
            duration_s: 1800,
            end_s: Some(NOW_S - 1800 * (47 - n.cast_signed())),
            written_bytes: (250 + 480 * load + 70 * node + (n + node).pow(2) % 7 * 20) << 20,
            used_bytes: ((17 + node) << 30) - ((47 - n) << 25),
            syncs: 1,
            syncs_us: (6000 + 3000 * node) * (4 + load) / 4 + (n + node).pow(3) % 11 * 200,
        }
    };
    wear.samples = (0..48).map(sample).collect();
    report.space = Some(DeviceParts {
        capacity_bytes: 58 << 30,
        files_bytes: 11 << 30,
        snapshots_bytes: Some(2 << 30),
        internal_bytes: 512 << 20,
        garbage_bytes: 300 << 20,
        expiring_bytes: 0,
        other_processes_bytes: (1536 << 20) + (node << 30),
        reserved_bytes: 2 << 30,
        saved_bytes: 7 << 30,
        free_bytes: ((41 - node) << 30) - (300 << 20),
    });
}

fn load(volumes: &[&str], node: usize) -> NodeLoad {
    let n = node as u64;
    let device = DeviceCounts {
        syncs: 250,
        sync_us: 250 * (15_000 + 7500 * n),
        busy_us: 4_100_000 + 1_900_000 * n,
        bramble_bytes: 18 << 20,
        others_bytes: Some(n * 400_000),
    };
    let mut load = NodeLoad {
        window_ms: 10_000,
        device,
        device_total: device,
        ..NodeLoad::default()
    };
    for (volume, rank) in volumes
        .iter()
        .zip(1_u64..)
        .skip(node)
        .step_by(3)
        .take(VOLUME_TOTALS_MAX)
    {
        let syncs = 340 / rank.pow(4);
        let counts = CallCounts {
            calls: 4000 / rank,
            syncs,
            sync_us: syncs * 24_000,
            written_bytes: syncs * 45_000,
            read_bytes: (rank - 1) << 22,
            wait_us: syncs * 25_500,
        };
        let volume = volume.to_string();
        load.rows.push(LoadRow {
            volume: volume.clone(),
            counts,
            ..LoadRow::default()
        });
        load.totals.push(VolumeTotal {
            volume,
            counts,
            written_bytes_per_day: Some(counts.written_bytes * 2000),
        });
    }
    load
}

fn add_events(status: &mut Status) {
    let events = [
        (130_000, "pi-1", "volume", "removed the volume shop", None),
        (300_000, "pi-3", "power_loss", "lost power", Some(21_000)),
        (520_000, "pi-2", "repair", "repaired 1 chunk", None),
        (810_000, "pi-3", "power_loss", "lost power", Some(48)),
    ];
    let events = events.map(|(age_s, node, kind, text, away_s)| {
        json!({ "number": 0, "revision": 0, "at_s": NOW_S - age_s, "node": node, "kind": kind, "text": text, "away_s": away_s })
    });
    status.events = serde_json::from_value(json!(events)).unwrap();
    status.alerts.events.push(AlertEvent {
        at_s: NOW_S - 299_900,
        name: "node_away".into(),
        subject: "pi-3".into(),
        urgency: Urgency::Ok,
        text: "pi-3 is back.".into(),
        advice: String::new(),
        command: String::new(),
    });
}

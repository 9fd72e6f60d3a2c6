//! Says in a few sentences why applications wait. They stand at the top of `bramble top` and on the page.
//!
//! Each possible cause has a function that returns a sentence if it applies. Problems of the cluster come
//! first, then those of a device, and last what the applications themselves do. If none applies, the answer
//! says what is known instead.

use std::collections::BTreeMap;

use bramble_base::human::{human_bytes, human_millis};
use bramble_posix::load::{Contention, ContentionKind, OTHER_TREES};

use super::CallCounts;
use super::counts::{CALL_EFFORT, READ_BYTE_EFFORT, SYNC_EFFORT};
use super::text::{human_rate, shortened};
use super::view::{BUSY_PERCENT_MIN, LoadView, VolumeLoad};
use crate::document::Status;
use crate::findings::fail_slow;

/// Less work than one sync a second slows nobody.
const NOTABLE_EFFORT_PER_S: f64 = SYNC_EFFORT;

/// One column of the load, such as syncs or written bytes.
struct WorkKind {
    name: &'static str,
    /// The cost of one unit, in written bytes. It makes the kinds comparable.
    effort: f64,
    rate: fn(&VolumeLoad) -> f64,
    format: fn(f64) -> String,
}

#[rustfmt::skip]
const WORK_KINDS: [WorkKind; 4] = [
    WorkKind { name: "syncs", effort: SYNC_EFFORT, rate: |row| row.syncs_per_s, format: human_rate },
    WorkKind { name: "writes", effort: 1.0, rate: |row| row.written_bytes_per_s as f64, format: size },
    WorkKind { name: "reads", effort: READ_BYTE_EFFORT, rate: |row| row.read_bytes_per_s as f64, format: size },
    WorkKind { name: "calls", effort: CALL_EFFORT, rate: |row| row.calls_per_s, format: human_rate },
];

fn size(bytes: f64) -> String {
    human_bytes(bytes as u64)
}

pub(super) fn answer(status: &Status, view: &LoadView) -> Vec<String> {
    let no_quorum = "Programs wait, because the cluster has no majority. `bramble status` says what to do.";
    let causes = [
        (!status.cluster.quorum).then(|| no_quorum.to_owned()),
        fail_slow::all(status).next().map(|finding| finding.text),
        status.cluster.rate_limit_text(),
        other_process(view),
        slow_device(status, view),
        view.contention.as_ref().map(fight),
        busiest_volume(&view.volumes),
    ];

    let mut sentences: Vec<_> = causes.into_iter().flatten().collect();
    if sentences.is_empty() {
        sentences.push(without_cause(view));
    }
    sentences.extend(sync_wait(status));
    sentences
}

/// Several nodes use the same file or directory, and each hand-over of its lease costs a commit.
fn fight(
    Contention {
        kind,
        path,
        commits_per_s,
    }: &Contention,
) -> String {
    let (what, remedy) = match kind {
        ContentionKind::File => (
            "the file",
            "Give each replica its own file, or run its users on one node.",
        ),
        ContentionKind::Files => (
            "the files in",
            "Use sticky sessions, so that each file stays on one node.",
        ),
        ContentionKind::Names => (
            "the directory",
            "Give each replica its own directory, or run its users on one node.",
        ),
    };
    format!("Nodes fight for {what} {path}, which costs {commits_per_s} syncs a second. {remedy}")
}

/// Another process than the daemon keeps a device busy.
fn other_process(view: &LoadView) -> Option<String> {
    let used = view.devices.iter().filter(|device| device.is_used_by_others());
    let device = used.max_by_key(|device| device.others_bytes_per_s)?;
    let node = &device.node;
    let rate = human_bytes(device.others_bytes_per_s?);
    Some(format!(
        "Another program writes {rate}/s to the device of {node}. Try `iotop -o` there."
    ))
}

/// The slowest device that is far slower than the others, unless another process explains that.
fn slow_device(status: &Status, view: &LoadView) -> Option<String> {
    let devices = status.cluster.nodes.iter().zip(&view.devices);
    let (name, slowness) = devices
        .filter(|(_, device)| !device.is_used_by_others())
        .filter_map(|(node, _)| Some((&node.name, status.slowness_now(node)?)))
        .max_by_key(|(_, slowness)| slowness.sync_us)?;
    Some(format!("The device of {name} is {slowness}."))
}

/// Reports the volume with the largest share of the most costly kind of work.
fn busiest_volume(rows: &[VolumeLoad]) -> Option<String> {
    let total = |kind: &WorkKind| rows.iter().map(kind.rate).sum::<f64>();
    let kind = WORK_KINDS
        .iter()
        .max_by_key(|kind| (total(kind) * kind.effort) as u64)?;
    if total(kind) * kind.effort < NOTABLE_EFFORT_PER_S {
        return None;
    }

    let mut rates = BTreeMap::<&str, f64>::new();
    for row in rows.iter().filter(|row| row.volume != OTHER_TREES) {
        *rates.entry(&row.volume).or_default() += (kind.rate)(row);
    }
    let (volume, rate) = rates.into_iter().max_by(|a, b| a.1.total_cmp(&b.1))?;

    // Name the caller only if one row has more than half of the volume's work.
    let main = rows
        .iter()
        .find(|row| row.volume == volume && (kind.rate)(row) > rate / 2.0);
    let source = main.map_or_else(String::new, |row| match row.caller() {
        Some(caller) => format!(": {caller} on {}", row.node),
        None => format!(", on {}", row.node),
    });

    let subject = match volume {
        "/" => "Files outside of volumes cause".to_owned(),
        name => format!("{} causes", shortened(name)),
    };
    let percent = 100.0 * rate / total(kind);
    let rate = (kind.format)(rate);
    Some(format!(
        "{subject} {percent:.0} % of the {}, {rate} a second{source}.",
        kind.name
    ))
}

fn without_cause(view: &LoadView) -> String {
    let known = view.devices.iter().filter(|device| device.busy_percent.is_some());
    let busiest = view.devices.iter().max_by_key(|device| device.busy_percent);
    let Some((node, percent)) = busiest.and_then(|device| Some((&device.node, device.busy_percent?))) else {
        return "No node reports its load.".into();
    };

    let waiting = view.volumes.iter().max_by_key(|row| row.wait_percent);
    if let Some(row) = waiting.filter(|row| row.wait_percent >= BUSY_PERCENT_MIN) {
        format!(
            "Programs on {} make few calls in {}, but wait long for them.",
            row.node,
            shortened(&row.volume)
        )
    } else if percent >= BUSY_PERCENT_MIN {
        format!("Programs hardly use the files, but the device of {node} is {percent} % busy.")
    } else if known.count() < view.devices.len() {
        "Programs hardly use the files on the nodes that report their load.".into()
    } else {
        "Programs hardly use the files, and no device is busy.".into()
    }
}

/// The mean time of the applications' syncs. Adds the mean since the daemons started, if that is at most half
/// as long.
fn sync_wait(status: &Status) -> Option<String> {
    let mut now = CallCounts::default();
    let mut ever = CallCounts::default();
    for load in status.cluster.nodes.iter().filter_map(|node| node.load()) {
        for row in &load.rows {
            now.add(&row.counts);
        }
        for total in &load.totals {
            ever.add(&total.counts);
        }
    }

    let now_us = now.sync_us.checked_div(now.syncs)?;
    let usual_us = ever
        .sync_us
        .checked_div(ever.syncs)
        .filter(|usual_us| *usual_us <= now_us / 2);
    let usual = usual_us.map_or_else(String::new, |usual_us| {
        format!(", usually {}", human_millis(usual_us))
    });
    Some(format!(
        "Programs wait {} for a sync{usual}.",
        human_millis(now_us)
    ))
}

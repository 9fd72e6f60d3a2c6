//! Turns the counts in the node reports into the rates that `bramble top` and the page show.
//!
//! `top --json` prints a [`LoadView`], so fields may be added but never changed. Root's view has paths,
//! applications and containers, and the public view for the page has none.

use std::cmp::Reverse;

use bramble_base::human::printable;
use bramble_posix::load::Contention;
use serde::Serialize;

use super::answer::answer;
use super::counts::{LoadRow, NodeLoad, effort, merged};
use crate::document::{MemberStatus, Status};

/// From this rate on, other processes can be the reason for a busy device.
const OTHERS_BYTES_PER_S_MIN: u64 = 256 << 10;
pub(super) const BUSY_PERCENT_MIN: u64 = 50;

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct LoadView {
    /// Sentences, the most important first.
    pub answer: Vec<String>,
    pub window_s: u64,
    /// The busiest first.
    pub volumes: Vec<VolumeLoad>,
    pub devices: Vec<DeviceLoad>,
    /// The file or directory that nodes most often take from each other.
    pub contention: Option<Contention>,
}

/// The calls of one application on one node, in one volume or directory.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct VolumeLoad {
    /// A volume, `/DIRECTORY`, `/`, or a word in brackets.
    pub volume: String,
    pub node: String,
    #[serde(rename = "program")]
    pub application: Option<String>,
    pub container: Option<String>,
    pub calls_per_s: f64,
    pub syncs_per_s: f64,
    pub written_bytes_per_s: u64,
    pub read_bytes_per_s: u64,
    /// The time spent in calls, as a part of the window. Two threads that wait all the time give 200.
    pub wait_percent: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct DeviceLoad {
    pub node: String,
    pub sync_us: Option<u64>,
    pub busy_percent: Option<u64>,
    pub bramble_bytes_per_s: Option<u64>,
    pub others_bytes_per_s: Option<u64>,
    /// Reports a problem, or the reason for missing figures. May be empty.
    pub note: String,
}

impl DeviceLoad {
    /// Whether the device is busy, and other processes write much to it: at least as much as Bramble.
    pub(super) fn is_used_by_others(&self) -> bool {
        self.busy_percent >= Some(BUSY_PERCENT_MIN)
            && self.others_bytes_per_s >= self.bramble_bytes_per_s.max(Some(OTHERS_BYTES_PER_S_MIN))
    }
}

impl MemberStatus {
    pub(super) fn load(&self) -> Option<&NodeLoad> {
        self.report.as_ref()?.load.as_ref()
    }

    /// `None` for an empty window, by which `per_s` and `percent` could not divide.
    fn measured_load(&self) -> Option<&NodeLoad> {
        self.load().filter(|load| load.window_ms > 0)
    }
}

impl NodeLoad {
    /// Rounded to two decimals.
    fn per_s(&self, count: u64) -> f64 {
        (count as f64 * 100_000.0 / self.window_ms as f64).round() / 100.0
    }

    fn percent(&self, time_us: u64) -> u64 {
        time_us / 10 / self.window_ms
    }
}

impl Status {
    /// The view with paths and applications. Only root may see it.
    #[must_use]
    pub fn load(&self) -> LoadView {
        self.load_view(LoadRow::clone, self.contention())
    }

    /// The most contended path of any node, with the commits that it costs on all nodes together.
    fn contention(&self) -> Option<Contention> {
        let reports = || {
            self.cluster
                .nodes
                .iter()
                .filter_map(|node| node.load()?.contention.as_ref())
        };
        let worst = reports().max_by_key(|found| found.commits_per_s)?;
        let same = reports().filter(|found| found.path == worst.path);
        Some(Contention {
            kind: worst.kind,
            path: printable(&worst.path),
            commits_per_s: same.fold(0, |sum, found| found.commits_per_s.saturating_add(sum)),
        })
    }

    /// Without paths and applications.
    #[must_use]
    pub fn public_load(&self) -> LoadView {
        self.load_view(LoadRow::public, None)
    }

    /// `shown` removes from a row what the reader may not see.
    fn load_view(&self, shown: fn(&LoadRow) -> LoadRow, contention: Option<Contention>) -> LoadView {
        let mut view = LoadView::default();
        let mut ranked = Vec::new();
        for node in &self.cluster.nodes {
            view.devices.push(self.device_load(node));
            let Some(load) = node.measured_load() else {
                continue;
            };
            view.window_s = view.window_s.max(load.window_ms.saturating_add(500) / 1000);
            for row in merged(load.rows.iter().map(shown)) {
                let rates = VolumeLoad {
                    volume: printable(&row.volume),
                    node: node.name.clone(),
                    application: row.application.as_deref().map(printable),
                    container: row.container.as_deref().map(printable),
                    calls_per_s: load.per_s(row.counts.calls),
                    syncs_per_s: load.per_s(row.counts.syncs),
                    written_bytes_per_s: load.per_s(row.counts.written_bytes) as u64,
                    read_bytes_per_s: load.per_s(row.counts.read_bytes) as u64,
                    wait_percent: load.percent(row.counts.wait_us),
                };
                ranked.push((Reverse(effort(&row.counts) / load.window_ms), rates));
            }
        }

        ranked.sort_by_key(|(rank, _)| *rank);
        view.volumes = ranked.into_iter().map(|(_, rates)| rates).collect();
        view.contention = contention;
        view.answer = answer(self, &view);
        view
    }

    fn device_load(&self, node: &MemberStatus) -> DeviceLoad {
        let load = node.measured_load();
        let mut device = DeviceLoad {
            node: node.name.clone(),
            sync_us: node.busy_sync_us().or(node.sync_us()),
            busy_percent: load.map(|load| load.percent(load.device.busy_us).min(100)),
            bramble_bytes_per_s: load.map(|load| load.per_s(load.device.bramble_bytes) as u64),
            others_bytes_per_s: load.and_then(|load| Some(load.per_s(load.device.others_bytes?) as u64)),
            note: String::new(),
        };

        device.note = match self.slowness_now(node) {
            _ if node.lacks_device => "has no device".into(),
            _ if !node.reachable => "does not answer".into(),
            _ if device.is_used_by_others() => "another program writes".into(),
            Some(slowness) => format!("{} times slower", slowness.factor()),
            None if load.is_none() => "has just started".into(),
            None => String::new(),
        };
        device
    }
}

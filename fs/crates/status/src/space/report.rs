//! Builds the answer of `bramble df` from a [`Status`] that was collected with the details of the space.
//!
//! It has a row for each device and for each volume. Its first sentence is the finding about the fullest
//! device, or else the size of the data. `df --json` prints the report, so fields may be added but never
//! changed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bramble_volumes::DirectoryUse;
use serde::Serialize;

use super::files::FilesUse;
use super::growth::FileSizes;
use super::parts::DeviceParts;
use crate::device_space::used_percent;
use crate::document::{MemberStatus, Status};
use crate::findings::{Finding, FindingKind};

/// Only `directories` contains paths, so the page can show the rest.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct SpaceReport {
    pub answer: String,
    /// Empty unless a device needs attention.
    pub advice: String,
    /// The size of all files. Replicas and snapshots do not count.
    pub data_bytes: u64,
    /// Bytes that applications can still write. `null` without a majority.
    pub free_bytes: Option<u64>,
    pub devices: Vec<DeviceRow>,
    /// The largest first.
    pub files: Vec<FilesRow>,
    /// The top directories with files outside of volumes. The command adds them.
    pub directories: Vec<DirectoryUse>,
    /// The time that `grown_bytes` covers.
    pub growth_s: Option<u64>,
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct DeviceRow {
    pub node: String,
    pub parts: Option<DeviceParts>,
    /// Why `parts` is `null`.
    pub unknown_because: Option<&'static str>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct FilesRow {
    /// `null` for the files outside of volumes.
    pub volume: Option<String>,
    pub bytes: u64,
    pub grown_bytes: Option<i64>,
    /// Removing all its snapshots frees at most this.
    pub snapshots_bytes_max: u64,
    /// The part of `bytes` in deleted files that applications have open.
    pub deleted_open_bytes: u64,
    /// The nodes of these applications.
    pub open_on: BTreeSet<String>,
}

impl MemberStatus {
    pub(crate) fn device_parts(&self) -> Option<DeviceParts> {
        self.report.as_ref()?.space
    }
}

impl Status {
    #[must_use]
    pub fn space_report(&self) -> SpaceReport {
        let cluster = &self.cluster;
        let files = self.files.as_ref();
        let mut report = SpaceReport {
            data_bytes: cluster.data_bytes,
            free_bytes: cluster.free_bytes,
            devices: cluster.nodes.iter().map(device_row).collect(),
            files: files.map_or_else(Vec::new, |files| files_rows(files, &cluster.nodes)),
            growth_s: files.and_then(|files| files.growth_s),
            ..SpaceReport::default()
        };

        let mut full = self.full_device_findings().into_iter();
        match full.next() {
            Some(fullest) => {
                report.answer = fullest.text;
                report.advice = fullest.advice;
            }
            None => report.answer = report.calm_answer(),
        }

        report.notes.extend(full.map(|finding| finding.text));
        report.notes.extend(self.note_on_copies());
        report.notes.extend(report.expiring_sentence());
        report.notes.extend(report.compression_sentence());
        if !cluster.quorum {
            report
                .notes
                .push("The cluster has no majority, so the sizes of the files may be out of date.".into());
        }
        if files.is_none() {
            report
                .notes
                .push("The daemon cannot read the sizes of the files.".into());
        }
        report
    }

    /// The fullest device first.
    fn full_device_findings(&self) -> Vec<Finding> {
        let mut status = self.clone();

        // Judge by the figures that the nodes have reported just now, which the table shows. The leader's are
        // seconds old, and much older without a majority.
        for node in &mut status.cluster.nodes {
            if let Some(parts) = node.device_parts() {
                node.capacity_bytes = parts.capacity_bytes;
                node.available_bytes = parts.available_bytes();
            }
        }

        let mut findings = status.findings();
        findings.retain(|finding| matches!(finding.kind, FindingKind::DeviceFull | FindingKind::NoSpace));
        findings.sort_by_key(|finding| {
            let node = status
                .cluster
                .nodes
                .iter()
                .find(|node| node.name == finding.subject);
            Reverse(node.and_then(used_percent))
        });
        findings
    }

    /// A note if one of exactly three devices with data will fill before the cluster does. Writes then go on,
    /// but no other node can take the third copy.
    fn note_on_copies(&self) -> Option<String> {
        let nodes: Vec<_> = self.cluster.data_nodes().collect();
        let nodes: [_; 3] = nodes.try_into().ok()?;
        let free_space =
            |node: &MemberStatus| Some((node.device_parts()?.available_bytes(), node.name.clone()));
        let (bytes, name) = nodes.into_iter().filter_map(free_space).min()?;
        let is_replica_of_all = self.cluster.copies.as_ref()?.reachable_replicas_min == nodes.len();
        (is_replica_of_all && bytes < self.cluster.free_bytes?)
            .then(|| format!("{name} fills up before the cluster does. New data then has no copy there."))
    }
}

fn device_row(node: &MemberStatus) -> DeviceRow {
    let parts = node.device_parts();
    DeviceRow {
        node: node.name.clone(),
        parts,
        unknown_because: match parts {
            Some(_) => None,
            None if node.lacks_device => Some("its device has failed"),
            None if !node.reachable => Some("it does not answer"),
            None => Some("it has not read its store yet"),
        },
    }
}

/// A row for each volume, and one for the files outside of volumes.
fn files_rows(files: &FilesUse, nodes: &[MemberStatus]) -> Vec<FilesRow> {
    let row = |volume: Option<&String>| {
        let size = |sizes: &FileSizes| match volume {
            Some(name) => sizes.volumes.get(name).copied().unwrap_or(0),
            None => sizes.outside_bytes,
        };
        let bytes = size(&files.now);
        // Several nodes can have the same file open.
        let mut deleted = BTreeMap::new();
        let mut open_on = BTreeSet::new();
        for node in nodes {
            let open = node
                .report
                .iter()
                .flat_map(|report| report.deleted_files.iter().flatten());
            for file in open.filter(|file| file.volume.as_ref() == volume) {
                deleted.insert(file.inode, file.bytes);
                open_on.insert(node.name.clone());
            }
        }

        let saved = volume.and_then(|name| files.snapshots_bytes_max.get(name));
        FilesRow {
            volume: volume.cloned(),
            bytes,
            grown_bytes: files
                .earlier
                .as_ref()
                .map(|then| bytes.wrapping_sub(size(then)).cast_signed()),
            snapshots_bytes_max: saved.copied().unwrap_or(0),
            deleted_open_bytes: deleted.into_values().fold(0, u64::saturating_add),
            open_on,
        }
    };

    // Snapshots outlive their volume.
    let names: BTreeSet<_> = files
        .now
        .volumes
        .keys()
        .chain(files.snapshots_bytes_max.keys())
        .collect();
    let mut rows: Vec<_> = names.into_iter().map(Some).chain([None]).map(row).collect();
    rows.sort_by_key(|row| Reverse(row.bytes.saturating_add(row.snapshots_bytes_max)));
    rows
}

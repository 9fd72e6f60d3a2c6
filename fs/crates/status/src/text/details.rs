//! The output of `status --verbose`: the cluster, a table of the nodes, the parts of this node, and all
//! warnings.
//!
//! Each line begins with a label of ten columns. The text has paths, so it is only for root.

use std::fmt::Write as _;

use bramble_base::human::{human_bytes, human_millis, human_table, human_time};

use crate::commit::version_text;
use crate::document::{DeviceStatus, MachineFacts, MeasuredStatus, Status, WearStatus, WebStatus};
use crate::findings::FindingKind;
use crate::host::{Audience, SwarmView};
use crate::outlook::FaultTolerance;

/// Files and directories with damaged data that the text lists.
const LEFTOVERS_SHOWN: usize = 4;

impl Status {
    /// Details of the cluster and of this node.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        let cluster = &self.cluster;
        // Writing to a String cannot fail.
        let _ = writeln!(text, "cluster   {}, {} nodes", cluster.id, cluster.nodes.len());
        let _ = match (&cluster.waiting_for, &cluster.leader) {
            (Some(why), _) => writeln!(text, "quorum    NO: {why}"),
            (None, Some(leader)) => {
                let vote = self.raft.voters;
                let tolerance = match cluster.fault_tolerance() {
                    FaultTolerance::MayFail(nodes) => format!("{nodes} of them may fail"),
                    FaultTolerance::None(why) => format!("NONE may fail now: {why}"),
                };
                writeln!(
                    text,
                    "quorum    yes, {leader} leads; {vote} vote, and {tolerance}"
                )
            }
            (None, None) => writeln!(text, "quorum    yes"),
        };
        let _ = writeln!(
            text,
            "files     {} inodes, {} of data",
            cluster.inodes,
            human_bytes(cluster.data_bytes)
        );

        // The sites.
        let hint = cluster.swarm().and_then(SwarmView::slow_check_hint);
        for line in cluster
            .host_lines()
            .into_iter()
            .chain(cluster.image_lines())
            .chain(hint)
        {
            let _ = writeln!(text, "sites     {line}");
        }

        // This node's mount and version.
        let mounted = if self.node.mounted {
            "mounted"
        } else {
            "NOT MOUNTED"
        };
        let mount = self
            .config
            .as_ref()
            .map(|config| config.mount.display().to_string())
            .unwrap_or_default();
        let _ = writeln!(
            text,
            "this node {} (id {}), {mounted} at {mount}",
            self.node.name, self.node.id
        );
        let _ = writeln!(text, "version   {}", self.versions());
        if let Some(level) = cluster.feature_level {
            let _ = match cluster.level_held_by.as_slice() {
                [] => writeln!(text, "features  level {level}"),
                nodes => writeln!(text, "features  level {level}, held back by {}", nodes.join(", ")),
            };
        }

        // The tables of the nodes and of the services.
        text.push('\n');
        text.push_str(&self.nodes_table());
        let mut services = cluster.service_rows(Audience::Root);
        if !services.is_empty() {
            services.insert(0, ["SERVICE", "STATE", "MACHINE", "FILES"].map(String::from));
            let _ = write!(text, "\n{}", human_table(&services, "   "));
        }

        // The parts of this node.
        let _ = writeln!(
            text,
            "\nlog       entries {} to {}, applied {}; journal {} in {} + {} segments, sync {}",
            self.raft.first_index,
            self.raft.last_index,
            self.raft.applied_index,
            human_bytes(self.journal.total_bytes),
            self.journal.live_segments,
            self.journal.free_segments,
            human_millis(self.journal.sync_latency_us),
        );
        let _ = writeln!(
            text,
            "chunks    {} with {}; {} bad found, {} repaired, {} damaged now",
            self.chunks.count,
            human_bytes(self.chunks.live_bytes),
            self.chunks.bad,
            self.chunks.repaired,
            self.chunks.damaged,
        );
        if self.chunks.pending > 0 {
            let _ = writeln!(text, "copying   {}", self.chunks.progress());
        }
        for node in cluster.nodes.iter().filter(|node| node.handoff_copies > 0) {
            let _ = writeln!(
                text,
                "handoff   {} keeps {} chunks for others",
                node.name, node.handoff_copies
            );
        }
        let _ = writeln!(text, "device    {}", self.device.line());
        if !self.device.leftovers.is_empty() {
            let _ = writeln!(text, "set aside {}", self.device.leftovers_line());
        }
        let _ = write!(
            text,
            "leases    {} exclusive, {} shared; pending {} and {} changes",
            self.leases.exclusive,
            self.leases.shared,
            human_bytes(self.pending.bytes),
            self.pending.changes,
        );
        let _ = match self.pending.oldest_ms {
            Some(age) => writeln!(text, ", the oldest {:.1} s old", age as f64 / 1000.0),
            None => writeln!(text),
        };
        let _ = writeln!(
            text,
            "process   {} resident, {} written to the device; engine {}",
            human_bytes(self.memory.resident_bytes),
            human_bytes(self.device.written_bytes),
            self.metadata.engine,
        );
        if let Some(config) = &self.config {
            let _ = writeln!(
                text,
                "config    listen {}, on quorum loss {:?}, journal up to {}, store {}",
                config.listen,
                config.on_quorum_loss,
                human_bytes(config.limits.journal_bytes_max),
                self.node.store,
            );
        }
        let _ = writeln!(text, "page      {}", self.web.line());

        // The device and the machine of each node.
        for node in &self.cluster.nodes {
            if let Some(device) = node
                .report
                .as_ref()
                .and_then(|report| report.store_device.as_ref())
            {
                let _ = writeln!(text, "store     {}: on {device}", node.name);
            }
        }
        for node in &self.cluster.nodes {
            if let Some(report) = &node.report {
                let _ = writeln!(text, "wear      {}: {}", node.name, report.wear.line());
            }
        }
        text.push_str(&self.machine_lines());

        // Alerts, snapshots and backups.
        let targets: Vec<_> = self
            .alerts
            .targets
            .iter()
            .map(|target| target.label.as_str())
            .collect();
        let _ = match targets[..] {
            [] => writeln!(text, "alerts    go nowhere: see `bramble alert --help`"),
            _ => writeln!(text, "alerts    {}", targets.join(", ")),
        };
        for site in &self.sites {
            let _ = writeln!(text, "undo      {}", site.sentence());
        }
        match self.backups.repository {
            Some(_) => text.push_str(&self.backup_lines()),
            None => text.push_str("backups   are off: see `bramble backup --help`\n"),
        }

        // What needs attention.
        if self.node.draining {
            text.push_str("DRAINING  this node gives leadership and the virtual address away; `bramble drain --undo` ends that\n");
        }
        for device in &self.cluster.full_devices {
            let _ = writeln!(text, "{device}");
        }
        for warning in self
            .warnings
            .iter()
            .chain(&self.volume_warnings)
            .chain(&self.problems())
        {
            let _ = writeln!(text, "WARNING   {warning}");
        }
        text
    }

    fn machine_lines(&self) -> String {
        let mut text = String::new();
        for node in &self.cluster.nodes {
            let has_cache = node
                .report
                .as_ref()
                .and_then(|report| report.wear.has_write_cache);
            let cache = has_cache.map(|has_cache| {
                if has_cache {
                    "the device reports a write cache, which fsync flushes"
                } else {
                    "the device reports no write cache. If it hides one, a power cut can lose synced data: see HARDWARE.md"
                }
            });
            let notes = node.machine.iter().flat_map(MachineFacts::notes);
            for note in notes.chain(cache.map(str::to_owned)) {
                let _ = writeln!(text, "machine   {}: {note}", node.name);
            }
        }
        text
    }

    /// Further warnings for the end of the text: nodes that are away, other versions, and damaged chunks.
    pub(crate) fn problems(&self) -> Vec<String> {
        let away = self.cluster.nodes.iter().filter(|node| !node.reachable);
        let away = away.map(|node| {
            if node.lacks_device {
                format!("the device of {} has failed", node.name)
            } else {
                format!("{} ({}) cannot be reached", node.name, node.listen)
            }
        });
        let defects = self.all_findings().into_iter().filter(|finding| {
            matches!(
                finding.kind,
                FindingKind::VersionDiffers | FindingKind::ChunksDamaged
            )
        });
        away.chain(defects.map(|finding| finding.text.trim_end_matches('.').to_owned()))
            .chain(self.scrub_problem())
            .collect()
    }

    /// One line for each node.
    #[must_use]
    pub fn nodes_table(&self) -> String {
        let mut text = format!(
            "{:<4} {:<16} {:<22} {:<8} {:<12} {:>8} {:>10} {:>12}\n",
            "ID", "NAME", "LISTEN", "ROLE", "STATE", "LAG", "MEMORY", "FREE"
        );
        for node in &self.cluster.nodes {
            let state = match (node.reachable, node.chunks_complete, node.draining) {
                (true, ..) if node.lacks_space || node.is_full_without_data() => "NO SPACE",
                (true, true, _) if node.leaving => "up, leaving",
                (true, true, false) if node.awaits_chunks => "up, copying",
                (true, true, false) => "up",
                (true, true, true) => "up, draining",
                (true, false, _) if node.full => "behind: full",
                (true, false, _) => "up, copying",
                (false, ..) if node.lacks_device => "NO DEVICE",
                (false, ..) => "UNREACHABLE",
            };
            let lag = node.lag_entries.map_or("-".to_owned(), |lag| lag.to_string());
            let _ = writeln!(
                text,
                "{:<4} {:<16} {:<22} {:<8} {:<12} {:>8} {:>10} {:>12}{}",
                node.id,
                node.name,
                node.listen,
                node.role,
                state,
                lag,
                human_bytes(node.memory_resident_bytes),
                human_bytes(node.available_bytes),
                node.role_without_data()
                    .map_or_else(String::new, |role| format!("  {role}")),
            );
        }
        text
    }

    /// This node's binary, and each node that is known to run another one.
    fn versions(&self) -> String {
        let here = version_text(&self.version, &self.commit);
        let mut text = here.clone();
        for node in self.cluster.nodes.iter().filter(|node| !node.version.is_empty()) {
            let there = node
                .report
                .as_ref()
                .map(|report| version_text(&node.version, &report.commit));
            if let Some(there) = there.filter(|there| *there != here) {
                let _ = write!(text, "; {} runs {there}", node.name);
            }
        }
        text
    }
}

impl WebStatus {
    /// The address of the page, or why there is none.
    #[must_use]
    pub fn line(&self) -> String {
        match (&self.url, &self.problem) {
            (Some(url), _) => url.clone(),
            (None, Some(problem)) => format!("NOT SERVED: {problem}"),
            (None, None) => "off".into(),
        }
    }
}

impl WearStatus {
    /// Leaves out the figures that are not known yet.
    pub(crate) fn line(&self) -> String {
        let parts = [
            Some(format!("watched for {}", human_time(self.running_s))),
            Some(format!(
                "{} written in the device's life",
                human_bytes(self.written_bytes)
            )),
            self.written_bytes_per_day
                .map(|bytes| format!("{} a day", human_bytes(bytes))),
            self.sync_day_us
                .map(|time_us| format!("sync {}", human_millis(time_us))),
            self.sync_new_us
                .map(|time_us| format!("{} when new", human_millis(time_us))),
            self.repaired_s_ago
                .map(|ago_s| format!("last repair {} ago", human_time(ago_s))),
            self.filesystem_errors
                .filter(|errors| *errors > 0)
                .map(|errors| format!("ext4 errors: {errors}")),
            self.life_used_percent
                .map(|percent| format!("{percent} % of its life used")),
            self.full_in_days.map(|days| format!("full in {days} days")),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

impl DeviceStatus {
    /// Its speed at the first start and now, and the batch sizes that follow from that.
    fn line(&self) -> String {
        let cost = |cost: &MeasuredStatus| {
            let sync = human_millis(cost.sync_latency_us);
            format!("sync {sync}, {}/s", human_bytes(cost.write_bytes_per_s))
        };
        let found = self.found.as_ref().map_or("not measured".to_owned(), cost);
        let mut line = format!("found {found}; now {}", cost(&self.now));
        if self.batch_bytes > 0 {
            let batch = human_bytes(self.batch_bytes);
            let inline = human_bytes(self.inline_bytes_max);
            line.push_str(&format!("; batches of {batch}, in the log up to {inline}"));
        }
        line
    }

    /// Size and names of damaged data that was moved aside.
    fn leftovers_line(&self) -> String {
        let names = self.leftovers.iter().map(|leftover| leftover.name.as_str());
        let names: Vec<_> = names.take(LEFTOVERS_SHOWN).collect();
        let more = match self.leftovers.len() - names.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!(
            "{} of damaged data, for examination: {}{more}",
            human_bytes(self.leftover_bytes),
            names.join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{Leftover, MemberStatus, PendingStatus};

    #[test]
    fn says_why_it_waits() {
        let mut status = Status::default();
        status.cluster.waiting_for = Some("1 of 3 voters can be reached".into());
        status.cluster.nodes.push(MemberStatus {
            id: 2,
            name: "pi-2".into(),
            role: "voter".into(),
            ..Default::default()
        });
        let text = status.to_text();
        assert!(text.contains("NO: 1 of 3 voters can be reached") && text.contains("UNREACHABLE"));
        let json = serde_json::to_string(&status).unwrap();
        assert_eq!(serde_json::from_str::<Status>(&json).unwrap(), status);
    }

    #[test]
    fn tells_of_the_device_and_of_what_is_pending() {
        let mut status = Status::default();
        assert!(
            status
                .to_text()
                .contains("found not measured; now sync 0.0 ms, 0 B/s\n")
        );
        status.device.found = Some(MeasuredStatus {
            sync_latency_us: 33_300,
            write_bytes_per_s: 10 << 20,
        });
        status.device.now.sync_latency_us = 41_000;
        (status.device.batch_bytes, status.device.inline_bytes_max) = (3 << 19, 256 << 10);
        (status.leases.shared, status.leases.exclusive) = (3, 40);
        status.pending = PendingStatus {
            bytes: 2048,
            changes: 7,
            oldest_ms: Some(1234),
        };
        let text = status.to_text();
        for line in [
            "device    found sync 33.3 ms, 10 MiB/s; now sync 41.0 ms, 0 B/s; batches of 1.5 MiB, in the log up to 256 KiB\n",
            "leases    40 exclusive, 3 shared; pending 2.0 KiB and 7 changes, the oldest 1.2 s old\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn tells_of_damaged_data_that_was_moved_aside() {
        let mut status = Status::default();
        assert!(!status.to_text().contains("set aside"));
        status.device.leftover_bytes = 3 << 20;
        let leftover = |n| Leftover {
            name: format!("damaged-{n}"),
            bytes: 1 << 19,
            hours: 3,
            stays: false,
        };
        status.device.leftovers = (1..=6).map(leftover).collect();
        let line = "set aside 3.0 MiB of damaged data, for examination: damaged-1, damaged-2, damaged-3, damaged-4 and 2 more\n";
        assert!(status.to_text().contains(line), "{}", status.to_text());
    }

    #[test]
    fn nodes_with_another_program_are_named() {
        let mut status = crate::testing::three();
        (status.version, status.commit) = ("0.2.0".into(), "aaaaaaa".into());
        let binaries = [("0.2.0", "aaaaaaa"), ("0.2.0", "bbbbbbb"), ("0.1.0", "ccccccc")];
        for (node, (version, commit)) in status.cluster.nodes.iter_mut().zip(binaries) {
            node.version = version.into();
            node.report.as_mut().unwrap().commit = commit.into();
        }
        let line = "\nversion   0.2.0 (aaaaaaa); pi-2 runs 0.2.0 (bbbbbbb); pi-3 runs 0.1.0 (ccccccc)\n";
        assert!(status.to_text().contains(line));
    }
}

//! The page's answer to "what fills it?": the answer of `bramble df`, a bar for each device and each volume,
//! and a chart of the used space.

use std::cmp::Reverse;

use bramble_base::human::{human_bytes, human_time};

use super::{NODES_SHOWN, StatusPage, volume_title};
use crate::findings::FindingKind;
use crate::space::NOTED_BYTES_MIN;
use crate::space::{DeviceRow, SpaceReport};
use crate::web::chart;
use crate::{Urgency, VolumeUse};

const VOLUMES_SHOWN: usize = 20;

impl StatusPage<'_> {
    pub(super) fn space(&mut self) {
        let report = self.status.space_report();
        let rest = match report.advice.as_str() {
            "" => String::new(),
            advice => format!("{advice} {}", report.capacity_sentence()),
        };
        self.question("What fills it?", "bramble df", &report.answer, &rest);

        self.html.markup("<div class=columns><div><h3>Devices</h3>");
        for device in report.devices.iter().take(NODES_SHOWN) {
            self.device(device);
        }
        self.html.markup("</div><div><h3>Volumes</h3>");
        self.volumes(&report);
        self.html.markup("</div></div><div class=columns>");
        self.chart(&chart::USED_SPACE);
        self.html.markup("</div>");

        for note in &report.notes {
            self.note(note);
        }
        // The page has no password, so it reports no directory.
        if report
            .files
            .iter()
            .any(|row| row.volume.is_none() && row.bytes >= NOTED_BYTES_MIN)
        {
            self.note("`bramble df` names the directories outside of volumes.");
        }
        self.html.markup("</div>");
    }

    fn device(&mut self, device: &DeviceRow) {
        let Some(parts) = device.parts else {
            let reason = device.unknown_because.unwrap_or_default();
            return self.html.add(
                "<p class=row><b>{}</b> <small>has no figures: {}</small></p>",
                &[&device.node, &reason],
            );
        };

        let [used @ .., (_, free_bytes)] = parts.columns();
        self.html.add(
            "<div class=row><span class=right>{} free <small>of {}</small></span><b>{}</b>",
            &[
                &human_bytes(free_bytes),
                &human_bytes(parts.capacity_bytes),
                &device.node,
            ],
        );
        chart::bar(&mut self.html, &used, parts.capacity_bytes);
        self.html.markup("<p class=keys>");
        for (name, bytes) in used.into_iter().filter(|(_, bytes)| *bytes > 0) {
            self.html.add(
                "<span><i class='{}'></i>{} {}</span> ",
                &[&name, &name, &human_bytes(bytes)],
            );
        }
        self.html.markup("</p></div>");
    }

    fn volumes(&mut self, report: &SpaceReport) {
        let status = self.status;
        let backups = &self.status.backups;
        let mut volumes: Vec<_> = status.volumes.iter().collect();

        // Volumes with a finding come first, so that the limit does not hide them. Then the largest.
        volumes.sort_by_cached_key(|volume| {
            (
                self.volume_word(volume) == Urgency::Ok.word(),
                Reverse(volume.used_bytes),
            )
        });
        for volume in volumes.iter().take(VOLUMES_SHOWN) {
            self.volume(volume, report);
        }

        // The files outside of volumes are shown like a volume with the name `/`.
        let outside = report.files.iter().find(|row| row.volume.is_none());
        let used_bytes = outside.map_or(0, |row| row.bytes);
        if used_bytes > 0 || backups.outside_backup.is_some() {
            self.volume(
                &VolumeUse {
                    name: "/".into(),
                    used_bytes,
                    ..VolumeUse::default()
                },
                report,
            );
        }
        self.more(volumes.len(), VOLUMES_SHOWN, "bramble volume ls");

        for site in &status.sites {
            self.note(&format!("{}.", site.sentence()));
        }
        if backups.repository.is_none() {
            self.note("Backups are off. `bramble backup to` switches them on.");
        } else if let Some(activity) = status.backup_activity() {
            self.note(&format!("Backup: {activity}."));
        }
    }

    fn volume_word(&self, volume: &VolumeUse) -> &'static str {
        self.word(|finding| finding.kind == FindingKind::VolumeFull && finding.subject == volume.name)
    }

    fn volume(&mut self, volume: &VolumeUse, report: &SpaceReport) {
        let limit = volume
            .limit_bytes
            .map_or("no limit".into(), |limit| format!("of {}", human_bytes(limit)));
        self.html.add(
            "<div class='row {}'><span class=right>{} <small>{}</small></span><b>{}</b>",
            &[
                &self.volume_word(volume),
                &human_bytes(volume.used_bytes),
                &limit,
                &volume_title(&volume.name),
            ],
        );
        if let Some(limit) = volume.limit_bytes {
            chart::bar(&mut self.html, &[("files", volume.used_bytes)], limit);
        }

        let mut facts = volume_facts(&volume.name, report);
        let backup = self
            .status
            .backups
            .parts()
            .find(|backup| backup.name == volume.name);
        facts.extend(backup.map(|backup| self.status.backup_ages(backup)));
        self.html
            .add("<p><small>{}</small></p></div>", &[&facts.join(" · ")]);
    }
}

/// The growth, the snapshots and the deleted files of a volume, as far as there are any.
fn volume_facts(name: &str, report: &SpaceReport) -> Vec<String> {
    let mut facts = Vec::new();
    let Some(row) = report
        .files
        .iter()
        .find(|row| row.volume.as_deref().unwrap_or("/") == name)
    else {
        return facts;
    };
    if let Some((bytes, span_s)) = row.grown_bytes.filter(|bytes| *bytes != 0).zip(report.growth_s) {
        let sign = if bytes > 0 { '+' } else { '−' };
        facts.push(format!(
            "{sign}{} in {}",
            human_bytes(bytes.unsigned_abs()),
            human_time(span_s)
        ));
    }
    if row.snapshots_bytes_max > 0 {
        facts.push(format!(
            "snapshots up to {}",
            human_bytes(row.snapshots_bytes_max)
        ));
    }
    if row.deleted_open_bytes > 0 {
        facts.push(format!(
            "{} deleted, but still open",
            human_bytes(row.deleted_open_bytes)
        ));
    }
    facts
}

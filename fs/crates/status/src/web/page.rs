//! The status as one HTML page, without scripts or other resources.

use std::cmp::Reverse;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bramble_base::human::{human_bytes, human_millis, human_time};
use sha2::{Digest as _, Sha256};

use super::chart;
use super::html::Html;
use crate::commit::version_text;
use crate::findings::{Finding, FindingKind};
use crate::text::node_row;
use crate::{DeviceSample, MemberStatus, Status, Urgency, WearStatus};

const STYLE: &str = include_str!("page.css");
const REFRESH_S: u32 = 30;

const FINDINGS_SHOWN: usize = 8;
const NODES_SHOWN: usize = 24;
const VOLUMES_SHOWN: usize = 20;
const EVENTS_SHOWN: usize = 8;

/// Allows only the page's own style sheet. Browsers that know hashes ignore `unsafe-inline`, and older ones need it.
pub(super) static SECURITY_POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = BASE64_STANDARD.encode(Sha256::digest(STYLE));
    format!(
        "default-src 'none'; style-src 'sha256-{hash}' 'unsafe-inline'; base-uri 'none'; form-action 'none'"
    )
});

pub(super) fn render(status: &Status) -> String {
    let mut page = StatusPage {
        status,
        findings: &status.findings(),
        html: Html::default(),
    };
    page.head();
    page.banner();
    page.advice();
    page.nodes();
    page.html.markup("<div class=halves><div>");
    page.volumes();
    page.html.markup("</div><div>");
    page.events();
    page.html.add(
        "</div></div><p class=foot><small>Version {} · Refreshes every {} seconds · <a href=metrics>Metrics</a></small>\n",
        &[&version_text(&status.version, &status.commit), &REFRESH_S],
    );
    page.html.finish()
}

struct StatusPage<'a> {
    status: &'a Status,
    findings: &'a [Finding],
    html: Html,
}

impl StatusPage<'_> {
    /// The word for the most urgent of the selected findings. It is also a class of the style sheet.
    fn word(&self, select: impl Fn(&&Finding) -> bool) -> &'static str {
        self.findings
            .iter()
            .find(select)
            .map_or(Urgency::Ok, |finding| finding.urgency)
            .word()
    }

    fn head(&mut self) {
        self.html.add(
            "<!DOCTYPE html><html lang=en><meta charset=utf-8><meta http-equiv=refresh content='{}'>\
             <meta name=viewport content='width=device-width,initial-scale=1'>\
             <meta name=color-scheme content='light dark'><title>{} · Bramble</title><style>",
            &[&REFRESH_S, &self.word(|_| true)],
        );
        self.html.markup(STYLE);
        self.html.add(
            "</style><p class=brand>Bramble <small>as seen from {}</small></p>",
            &[&self.status.node.name],
        );
    }

    fn banner(&mut self) {
        let (word, state) = (self.word(|_| true), self.status.state().unwrap_or_default());
        let (headline, rest) = match self.findings.first() {
            Some(finding) => (finding.public_text(), state.as_str()),
            None => (state.as_str(), "There is nothing to do."),
        };
        self.html.add(
            "<div class='banner {}'><b>{}</b><h1>{}</h1><p>{}</p></div>",
            &[&word, &word, &headline, &rest],
        );
    }

    fn advice(&mut self) {
        if self.findings.is_empty() {
            return;
        }
        self.html.markup("<h2>What to do</h2><div class=card>");
        for finding in self.findings.iter().take(FINDINGS_SHOWN) {
            let word = finding.urgency.word();
            self.html.add("<div class='row {}'>", &[&word]);
            // The banner has the text of a single finding.
            if self.findings.len() > 1 {
                self.html.add(
                    "<p><span class=tag>{}</span> <b>{}</b></p>",
                    &[&word, &finding.public_text()],
                );
            }
            self.html.prose(&finding.advice);
            self.html.add("<pre>{}</pre></div>", &[&finding.command]);
        }
        self.end_list(self.findings.len(), FINDINGS_SHOWN, "`bramble status`");
    }

    fn nodes(&mut self) {
        let nodes = &self.status.cluster.nodes;
        self.html
            .markup("<h2>Nodes <small>with their last 24 hours</small></h2><div class=nodes>");
        for node in nodes.iter().take(NODES_SHOWN) {
            self.node(node);
        }
        self.end_list(nodes.len(), NODES_SHOWN, "`bramble node ls`");
        if let Some(hint) = self.status.witness_hint() {
            self.note(&hint);
        }
    }

    fn node(&mut self, node: &MemberStatus) {
        let word = self.word(|finding| match finding.kind {
            FindingKind::NoQuorum => !node.reachable,
            // A volume can have the name of a node.
            FindingKind::VolumeFull => false,
            _ => finding.subject == node.name,
        });
        let [name, state, detail] = node_row(node);
        self.html.add(
            "<div class='card {}'><span class='tag right'>{}</span><h3>{}</h3><p>{}</p>",
            &[&word, &state, &name, &detail],
        );
        if node.reachable && node.capacity_bytes > 0 {
            let used_bytes = node.capacity_bytes.saturating_sub(node.available_bytes);
            chart::gauge(&mut self.html, used_bytes, node.capacity_bytes);
        }
        if let Some(wear) = node.vitals.as_ref().map(|vitals| &vitals.wear) {
            self.chart("Sync time", wear, DeviceSample::sync_mean_us, human_millis);
            self.chart(
                "Writes in 30 min",
                wear,
                |sample| Some(sample.written_bytes),
                human_bytes,
            );
            self.chart("Used space", wear, |sample| Some(sample.used_bytes), human_bytes);
            self.html.add("<p><small>{}</small></p>", &[&wear.line()]);
        }
        self.html.markup("</div>");
    }

    fn chart(
        &mut self,
        title: &str,
        wear: &WearStatus,
        value_of: fn(&DeviceSample) -> Option<u64>,
        format: fn(u64) -> String,
    ) {
        let values: Vec<_> = wear.samples.iter().map(value_of).collect();
        let peak = values.iter().flatten().max();
        let peak = peak.map_or("no data".into(), |peak| format!("up to {}", format(*peak)));
        self.html.add(
            "<p><small class=right>{}</small><small>{}</small></p>",
            &[&peak, &title],
        );
        // All nodes share one scale, so a slow device stands out.
        let vitals = self.status.cluster.nodes.iter().flat_map(|node| &node.vitals);
        let top = vitals
            .flat_map(|vitals| &vitals.wear.samples)
            .filter_map(value_of)
            .max();
        chart::columns(&mut self.html, &values, top.unwrap_or(0));
    }

    fn volumes(&mut self) {
        let mut volumes: Vec<_> = self.status.volumes.iter().collect();
        volumes.sort_by_key(|volume| {
            let percent = volume
                .limit_bytes
                .map(|limit| chart::scaled(volume.used_bytes, limit, 100));
            Reverse((percent, volume.used_bytes))
        });
        self.html.markup("<h2>Volumes</h2><div class=card>");
        for volume in volumes.iter().take(VOLUMES_SHOWN) {
            let word = self
                .word(|finding| finding.kind == FindingKind::VolumeFull && finding.subject == volume.name);
            let limit = volume
                .limit_bytes
                .map_or("no limit".into(), |limit| format!("of {}", human_bytes(limit)));
            self.html.add(
                "<div class='row {}'><span class=right>{} <small>{}</small></span><b>{}</b>",
                &[&word, &human_bytes(volume.used_bytes), &limit, &volume.name],
            );
            if let Some(limit) = volume.limit_bytes {
                chart::gauge(&mut self.html, volume.used_bytes, limit);
            }
            let backups = &self.status.backups.volumes;
            if let Some(backup) = backups.iter().find(|backup| backup.name == volume.name) {
                self.html
                    .add("<p><small>{}</small></p>", &[&self.status.backup_ages(backup)]);
            }
            self.html.markup("</div>");
        }
        if volumes.is_empty() {
            self.note("There are no volumes. `bramble volume create NAME` creates one.");
        } else if self.status.backups.repository.is_none() {
            self.note("Backups are off. `bramble backup to` switches them on.");
        } else if let Some(activity) = self.status.backup_activity() {
            self.note(&format!("Backup: {activity}."));
        }
        self.end_list(volumes.len(), VOLUMES_SHOWN, "`bramble volume ls`");
        if let Some(backup) = &self.status.backups.outside_backup {
            self.note(&format!(
                "Files outside of volumes: {}.",
                self.status.backup_ages(backup)
            ));
        }
    }

    fn events(&mut self) {
        let alerts = &self.status.alerts;
        self.html.markup("<h2>Last events</h2><div class=card>");
        for event in alerts.events.iter().take(EVENTS_SHOWN) {
            let age_s = self.status.age_s(event.at_s);
            let word = event.urgency.word();
            self.html.add(
                "<p class='row {}'><small class=right>{} ago</small><span class=tag>{}</span> {}</p>",
                &[&word, &human_time(age_s), &word, &event.text],
            );
        }
        if alerts.events.is_empty() {
            self.note("No problem has lasted long enough for an alert.");
        }
        if alerts.targets.is_empty() {
            self.note("Nobody gets alerts. `bramble alert to` adds an address.");
        }
        self.html.markup("</div>");
    }

    fn end_list(&mut self, count: usize, shown: usize, command: &str) {
        if count > shown {
            self.note(&format!("{command} lists {} more.", count - shown));
        }
        self.html.markup("</div>");
    }

    fn note(&mut self, text: &str) {
        self.html.markup("<p class=row><small>");
        self.html.prose(text);
        self.html.markup("</small></p>");
    }
}

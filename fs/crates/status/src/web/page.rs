//! The status as one HTML page, without scripts or other resources.
//!
//! From the top, it has a banner with the urgency, the advice for each finding, the nodes and the services.
//! Three cards follow, each with a module of its own: "why is it slow?", "what fills it?" and "what
//! happened?".
//!
//! The page has no password, so it uses only public texts, without paths and secrets. Each list has a limit,
//! and names the command that shows the rest.

mod events;
mod load;
mod space;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bramble_base::human::calendar::format_time;
use sha2::{Digest as _, Sha256};

use super::chart::{self, ChartLine, LineChart};
use super::html::Html;
use crate::commit::version_text;
use crate::findings::{Finding, FindingKind};
use crate::host::Audience;
use crate::text::node_row;
use crate::{MemberStatus, Status, Urgency};

const STYLE: &str = include_str!("page.css");
const REFRESH_S: u32 = 30;

const FINDINGS_SHOWN: usize = 8;
const NODES_SHOWN: usize = 24;
const SERVICES_SHOWN: usize = 40;

/// Allows only the page's own style sheet. Browsers that know hashes ignore `unsafe-inline`, and older ones need it.
pub(super) static SECURITY_POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = BASE64_STANDARD.encode(Sha256::digest(STYLE));
    format!(
        "default-src 'none'; style-src 'sha256-{hash}' 'unsafe-inline'; base-uri 'none'; form-action 'none'"
    )
});

/// `utc_offset_s` is this node's time zone, in which the page shows times.
pub(super) fn render(status: &Status, utc_offset_s: i64) -> String {
    let mut page = StatusPage {
        status,
        findings: &status.findings(),
        utc_offset_s,
        html: Html::default(),
    };
    page.head();
    page.banner();
    page.advice();
    page.nodes();
    page.services();
    page.load();
    page.space();
    page.events();
    page.last_days();
    page.html.add(
        "<p class=foot><small>Version {} · Refreshes every {} seconds · <a href=metrics>Metrics</a></small>\n",
        &[&version_text(&status.version, &status.commit), &REFRESH_S],
    );
    page.html.finish()
}

/// A page in the making. Each of its methods for a section appends to `html`.
struct StatusPage<'a> {
    status: &'a Status,
    findings: &'a [Finding],
    utc_offset_s: i64,
    html: Html,
}

impl<'a> StatusPage<'a> {
    /// The word for the most urgent of the selected findings. It is also a class of the style sheet.
    fn word(&self, select: impl Fn(&&Finding) -> bool) -> &'static str {
        self.findings
            .iter()
            .find(select)
            .map_or(Urgency::Ok, |finding| finding.urgency)
            .word()
    }

    fn local_s(&self, wall_s: i64) -> i64 {
        wall_s.saturating_add(self.utc_offset_s)
    }

    fn head(&mut self) {
        self.html.add(
            "<!DOCTYPE html><html lang=en><meta charset=utf-8><meta http-equiv=refresh content='{}'>\
             <meta name=viewport content='width=device-width,initial-scale=1'>\
             <meta name=color-scheme content='light dark'><title>{} · Bramble</title><style>",
            &[&REFRESH_S, &self.word(|_| true)],
        );
        self.html.markup(STYLE);
        let now = format_time(self.local_s(self.status.at_s), "%a %-d %b, %H:%M:%S");
        let zone = match self.utc_offset_s {
            0 => "UTC".into(),
            ahead_s @ 1.. => format_time(ahead_s, "UTC+%H:%M"),
            behind_s => format_time(-behind_s, "UTC-%H:%M"),
        };
        self.html.add(
            "</style><p class=stale>This page is from {}. Reload it.</p>\
             <header><p class=brand>Bramble <small>as seen from {}</small></p><p>{} <small>{}</small></p></header>",
            &[&now, &self.status.node.name, &now, &zone],
        );
    }

    fn banner(&mut self) {
        let word = self.word(|_| true);
        let state = self.status.state().unwrap_or_default();
        let (headline, rest) = match self.findings.first() {
            Some(finding) => (finding.public_text(), state.as_str()),
            None if self.status.backups.repository.is_none() => (
                state.as_str(),
                "Backups are off, and replicas do not undo a deletion. `bramble backup --help` says how to begin.",
            ),
            None => (state.as_str(), "There is nothing to do."),
        };
        self.html.add(
            "<div class='banner {}'><b>{}</b><div><h1>{}</h1><p>",
            &[&word, &word, &headline],
        );
        self.html.prose(rest);
        self.html.markup("</p></div></div>");

        let acknowledged = self.status.acknowledged_findings();
        for finding in acknowledged.iter().take(FINDINGS_SHOWN) {
            self.note(&format!("Acknowledged: {}", finding.public_text()));
        }
        self.more(acknowledged.len(), FINDINGS_SHOWN, "bramble status");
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
            let (advice, command) = finding.public_advice();
            self.html.prose(advice);
            self.html.add("<pre>{}</pre>", &[&command]);
            if command.contains("--token TOKEN") {
                self.note("`bramble token` on a working node prints the TOKEN.");
            }
            self.html.markup("</div>");
        }
        self.more(self.findings.len(), FINDINGS_SHOWN, "bramble status");
        self.html.markup("</div>");
    }

    fn nodes(&mut self) {
        let nodes = &self.status.cluster.nodes;
        self.html.markup("<div class=nodes>");
        for node in nodes.iter().take(NODES_SHOWN) {
            self.node(node);
        }
        self.html.markup("</div>");
        self.more(nodes.len(), NODES_SHOWN, "bramble node ls");
        for line in self
            .status
            .cluster
            .host_lines()
            .into_iter()
            .chain(self.status.witness_hint())
        {
            self.note(&line);
        }
    }

    fn services(&mut self) {
        let rows = self.status.cluster.service_rows(Audience::Public);
        if rows.is_empty() {
            return;
        }
        self.html.markup(
            "<h2>Do the sites run? <small><code>bramble status --verbose</code></small></h2>\
             <div class=card><table class=words><tr><th>Service<th>State<th>Machine<th>Files",
        );
        for [name, state, machines, files] in rows.iter().take(SERVICES_SHOWN) {
            self.html
                .add("<tr><td>{}<td>{}<td>{}<td>{}", &[name, state, machines, files]);
        }
        self.html.markup("</table>");
        self.more(rows.len(), SERVICES_SHOWN, "bramble status --verbose");
        self.html.markup("</div>");
    }

    fn node(&mut self, node: &MemberStatus) {
        let word = self.word(|finding| match finding.kind {
            FindingKind::NoQuorum => !node.reachable,
            kind => kind.is_about_node() && finding.subject == node.name,
        });

        // A node that is away never looks OK, even if its absence is acknowledged.
        let word = if !node.reachable && word == Urgency::Ok.word() {
            Urgency::Look.word()
        } else {
            word
        };

        let [name, state, detail] = node_row(node);
        self.html.add(
            "<div class='card {}'><span class='tag right'>{}</span><h3>{} <small>{}</small></h3><p>{}</p>",
            &[&word, &state, &name, &node.listen, &detail],
        );
        if let Some(report) = &node.report {
            self.html.add("<p><small>{}</small></p>", &[&report.wear.line()]);
        }
        self.html.markup("</div>");
    }

    fn lines(&self) -> Vec<ChartLine<'a>> {
        let nodes = self.status.cluster.nodes.iter().take(NODES_SHOWN);
        nodes
            .enumerate()
            .filter_map(|(index, node)| ChartLine::of(index, node))
            .collect()
    }

    /// All nodes share one chart, so a slow device stands out.
    fn chart(&mut self, chart: &LineChart) {
        let mut lines = self.lines();
        let end_s = self.local_s(self.status.at_s);
        lines.retain(|line| !line.is_old());
        chart.draw(&mut self.html, &lines, end_s);
    }

    /// Separate charts for each node that has been away for long. They show the day before it left.
    fn last_days(&mut self) {
        for mut line in self.lines().into_iter().filter(ChartLine::is_old) {
            let end_s = self
                .local_s(self.status.at_s)
                .saturating_sub_unsigned(std::mem::take(&mut line.age_s));
            self.html.add(
                "<h2>The last day of {} <small>until {}</small></h2><div class=card><div class=columns>",
                &[&line.name, &format_time(end_s, "%-d %b, %H:%M")],
            );
            for chart in [chart::SYNC_TIME, chart::WRITE_RATE, chart::USED_SPACE] {
                chart.draw(&mut self.html, std::slice::from_ref(&line), end_s);
            }
            self.html.markup("</div></div>");
        }
    }

    /// Opens a card that begins with the answer. The caller closes it. `command` gives the same answer with
    /// more details.
    fn question(&mut self, question: &str, command: &str, answer: &str, rest: &str) {
        self.html.add(
            "<h2>{} <small><code>{}</code></small></h2><div class=card><p class=answer>",
            &[&question, &command],
        );
        self.html.prose(answer);
        self.html.markup("</p><p>");
        self.html.prose(rest);
        self.html.markup("</p>");
    }

    /// If a list has `count` entries, and only `shown` fit, says which command lists the rest.
    fn more(&mut self, count: usize, shown: usize, command: &str) {
        if count > shown {
            self.note(&format!("`{command}` lists {} more.", count - shown));
        }
    }

    fn note(&mut self, text: &str) {
        self.html.markup("<p class=note><small>");
        self.html.prose(text);
        self.html.markup("</small></p>");
    }
}

/// `/` stands for the files outside of volumes.
fn volume_title(name: &str) -> &str {
    if name == "/" { "outside of volumes" } else { name }
}

//! The page's answer to "what happened?": the headline of `bramble events`, a timeline with a lane for each
//! node, and the newest events.

use std::collections::BTreeSet;

use bramble_base::human::calendar::format_time;

use super::{NODES_SHOWN, StatusPage};
use crate::MemberStatus;
use crate::events::ListedEvent;
use crate::web::axis::{TimeAxis, percent};

/// Problems and other events each have this limit, so that routine hides no problem.
const EVENTS_SHOWN: usize = 5;
const LANE_HEIGHT: usize = 22;
const LANE_NAME_CHARS_MAX: usize = 8;
/// Marks begin and end at multiples of this position, and equal marks are drawn once. That limits the size of
/// the page.
const MARK_STEP: u64 = 5;

impl StatusPage<'_> {
    pub(super) fn events(&mut self) {
        let report = self.status.event_report();
        self.question(
            "What happened?",
            "bramble events",
            &report.headline,
            &report.advice,
        );
        self.html.markup("<div class=columns>");
        self.timeline(&report.events);
        self.html.markup("</div>");

        // `counts` has the routine events, and the problems.
        let mut shown = report.newest();
        let mut counts = [0; 2];
        shown.retain(|event| {
            let count = &mut counts[usize::from(event.kind.is_trouble())];
            *count += 1;
            *count <= EVENTS_SHOWN
        });

        for event in &shown {
            let time = format_time(self.local_s(event.at_s), "%-d %b, %H:%M");
            self.html.add(
                "<p class=event><small><i class='{}'></i>{}</small><span>",
                &[&class(event), &time],
            );
            self.html.prose(&event.text);
            self.html.markup("</span></p>");
        }
        self.more(report.events.len(), shown.len(), "bramble events --all");

        for note in &report.notes {
            self.note(note);
        }
        if self.status.alerts.targets.is_empty() {
            self.note("Nobody gets alerts. `bramble alert to` adds an address.");
        }
        self.html.markup("</div>");
    }

    /// One lane for each node, and one for the alerts.
    fn timeline(&mut self, events: &[ListedEvent]) {
        let nodes = self.status.cluster.nodes.iter().take(NODES_SHOWN);
        let lanes = nodes
            .map(Some)
            .chain([None])
            .map(|node| (node.map_or("alerts", |node| &node.name), self.marks(node, events)));
        let lanes: Vec<_> = lanes.collect();

        let oldest_s = lanes
            .iter()
            .flat_map(|(_, marks)| marks)
            .map(TimelineMark::start_age_s)
            .max();
        let axis = TimeAxis::covering(self.local_s(self.status.at_s), oldest_s.unwrap_or(0));
        self.html.add(
            "<figure><div class=plot><svg height='{}'>",
            &[&(lanes.len() * LANE_HEIGHT)],
        );
        axis.draw(&mut self.html);

        for ((name, marks), y) in lanes.iter().zip((LANE_HEIGHT / 2..).step_by(LANE_HEIGHT)) {
            self.html.add(
                "<svg y='{}'><line x2='100%'/><text class=y x=-8 dy=4>{}</text>",
                &[&y, &lane_name(name)],
            );

            // The set sorts "routine" before "trouble", so problems are drawn on top.
            let placed: BTreeSet<_> = marks
                .iter()
                .filter_map(|mark| Some((mark.class, mark.ends(&axis)?)))
                .collect();
            for (class, [from, to]) in placed {
                self.html.add(
                    "<line class='mark {}' x1='{}' x2='{}'/>",
                    &[&class, &percent(from), &percent(to)],
                );
            }
            self.html.markup("</svg>");
        }
        self.html.markup(
            "</svg></div><p class=keys><span><i class=trouble></i>problem</span> \
             <span><i class=routine></i>other event</span></p></figure>",
        );
    }

    /// The marks in the lane of `node`, or in that of the alerts for `None`.
    fn marks(&self, node: Option<&MemberStatus>, events: &[ListedEvent]) -> Vec<TimelineMark> {
        let own = events
            .iter()
            .filter(|event| node.map_or(event.nodes.is_empty(), |node| event.nodes.contains(&node.name)));
        let past = own.map(|event| TimelineMark {
            class: class(event),
            end_age_s: self.status.age_s(event.at_s),
            duration_s: event.away_s.unwrap_or(0),
        });

        // A node records its absence only when it is back, so a present absence needs a mark of its own.
        let present = node.filter(|node| !node.reachable).map(|node| TimelineMark {
            class: "trouble",
            end_age_s: 0,
            duration_s: node.silent_ms.unwrap_or(0) / 1000,
        });
        past.chain(present).collect()
    }
}

struct TimelineMark {
    class: &'static str,
    end_age_s: u64,
    duration_s: u64,
}

impl TimelineMark {
    fn start_age_s(&self) -> u64 {
        self.end_age_s.saturating_add(self.duration_s)
    }

    /// The positions of its beginning and its end. `None` if it has ended before the axis begins.
    fn ends(&self, axis: &TimeAxis) -> Option<[u64; 2]> {
        let ends = [
            axis.position(self.start_age_s()).unwrap_or(0),
            axis.position(self.end_age_s)?,
        ];
        Some(ends.map(|position| position.next_multiple_of(MARK_STEP)))
    }
}

fn class(event: &ListedEvent) -> &'static str {
    if event.kind.is_trouble() {
        "trouble"
    } else {
        "routine"
    }
}

/// Keeps the end of a long host name, where names usually differ.
fn lane_name(name: &str) -> String {
    let host = name.split('.').next().unwrap_or(name);
    match host.chars().count().saturating_sub(LANE_NAME_CHARS_MAX) {
        0 => host.into(),
        excess => "…".chars().chain(host.chars().skip(excess + 1)).collect(),
    }
}

//! Draws the page's bars and line charts as SVG.
//!
//! A chart has one line for each node, from the half-hour samples of its device (`wear/history.rs`). The
//! nodes' clocks may differ, so a sample is placed by its *age*: the durations of all newer samples, and of
//! the pauses between them.

use std::fmt::Write as _;

use bramble_base::human::{DAY_S, HOUR_S};

use super::axis::{ChartUnit, TimeAxis, WIDTH, percent, scaled};
use super::html::Html;
use crate::{DeviceSample, MemberStatus};

const HEIGHT: u64 = 1000;
/// The style sheet has the classes `c0` to `c11`.
const COLORS: usize = 12;
/// A longer time between two samples interrupts the line.
const PAUSE_S_MAX: u64 = 300;
/// Shorter samples are not drawn, because one burst in them would set the scale of the whole day.
const SAMPLE_S_MIN: u64 = 60;

/// A horizontal bar. Each part has a class of the style sheet.
pub(super) fn bar(html: &mut Html, parts: &[(&str, u64)], total: u64) {
    html.markup("<svg class=bar>");
    let mut x = 0;
    for (class, size) in parts {
        let width = scaled(*size, total, WIDTH);
        if width > 0 {
            html.add(
                "<rect class='{}' x='{}' width='{}' height='100%'/>",
                &[class, &percent(x), &percent(width)],
            );
        }
        x += width;
    }
    html.markup("</svg>");
}

/// The samples of one node.
pub(super) struct ChartLine<'a> {
    pub(super) name: &'a str,
    color: usize,
    /// Time from the end of the last sample to the end of the chart.
    pub(super) age_s: u64,
    samples: &'a [DeviceSample],
}

impl<'a> ChartLine<'a> {
    /// From the node's report, or else from its last answer. `index` chooses the colour.
    pub(super) fn of(index: usize, node: &'a MemberStatus) -> Option<Self> {
        let present = node.report.as_ref().map(|report| (0, &report.wear.samples));
        let (age_s, samples) = present.or(node.last_seen.as_ref().map(|seen| (seen.age_s, &seen.samples)))?;
        Some(Self {
            name: &node.name,
            color: index % COLORS,
            age_s,
            samples,
        })
    }

    /// Whether the node has been away for so long that its line will soon leave the charts of the last day.
    /// The page then gives it charts of its own.
    pub(super) fn is_old(&self) -> bool {
        self.age_s > 12 * HOUR_S
    }

    /// The samples with the age of their middle, the newest first. `None` stands for a time when the node did not run.
    fn dated(&self) -> Vec<Option<(u64, &DeviceSample)>> {
        let mut dated = Vec::new();
        let mut age_s = self.age_s;
        let mut next_start_s = None::<i64>;
        for sample in self.samples.iter().rev() {
            // The node's clock may be wrong, so it gives only the lengths of the pauses.
            let pause_s = next_start_s
                .zip(sample.end_s)
                .map_or(0, |(start_s, end_s)| start_s.saturating_sub(end_s));
            let pause_s = pause_s.max(0).cast_unsigned();
            if pause_s > PAUSE_S_MAX {
                dated.push(None);
            }
            age_s = age_s.saturating_add(pause_s);
            if sample.duration_s >= SAMPLE_S_MIN || self.samples.len() == 1 {
                dated.push(Some((age_s.saturating_add(sample.duration_s / 2), sample)));
            }
            age_s = age_s.saturating_add(sample.duration_s);
            next_start_s = sample
                .end_s
                .map(|end_s| end_s.saturating_sub_unsigned(sample.duration_s));
        }
        dated
    }
}

/// A position on the time axis, and a value. `None` is a gap.
type ChartPoint = Option<(u64, u64)>;

pub(super) struct LineChart {
    title: &'static str,
    unit: ChartUnit,
    value_of: fn(&DeviceSample) -> Option<u64>,
}

pub(super) const SYNC_TIME: LineChart = LineChart {
    title: "Sync time of the devices",
    unit: ChartUnit::Microseconds,
    value_of: DeviceSample::sync_mean_us,
};
pub(super) const WRITE_RATE: LineChart = LineChart {
    title: "Writes to the devices, per second",
    unit: ChartUnit::Bytes,
    value_of: |sample| sample.written_bytes.checked_div(sample.duration_s),
};
pub(super) const USED_SPACE: LineChart = LineChart {
    title: "Used space",
    unit: ChartUnit::Bytes,
    value_of: |sample| Some(sample.used_bytes),
};

impl LineChart {
    /// Draws at most the day before the local time `end_s`.
    pub(super) fn draw(&self, html: &mut Html, lines: &[ChartLine], end_s: i64) {
        let oldest_s = lines
            .iter()
            .flat_map(ChartLine::dated)
            .flatten()
            .map(|(age_s, _)| age_s)
            .max();
        let axis = TimeAxis::covering(end_s, oldest_s.unwrap_or(0).min(DAY_S));
        let points: Vec<_> = lines.iter().map(|line| self.points(line, &axis)).collect();
        let peak = points.iter().flatten().flatten().map(|(_, value)| *value).max();
        let top = self.unit.top(peak.unwrap_or(0));

        html.add(
            "<figure><h3>{}</h3><div class=plot><svg height=120>",
            &[&self.title],
        );
        axis.draw(html);
        for (y, value) in [("0", top), ("50%", top / 2), ("100%", 0)] {
            html.add(
                "<line x2='100%' y1='{}' y2='{}'/><text class=y x=-6 y='{}' dy=4>{}</text>",
                &[&y, &y, &y, &self.unit.text(value)],
            );
        }
        html.add(
            "<svg viewBox='0 0 {} {}' preserveAspectRatio=none>",
            &[&WIDTH, &HEIGHT],
        );

        for (line, points) in lines.iter().zip(&points) {
            let (path, dots) = paths(points, top);
            html.add(
                "<g class='c{}'><title>{}</title><path d='{}'/><path class=dots d='{}'/></g>",
                &[&line.color, &line.name, &path, &dots],
            );
        }

        html.markup("</svg></svg></div><p class=keys>");
        for line in lines {
            html.add("<span><i class='c{}'></i>{}</span> ", &[&line.color, &line.name]);
        }
        html.markup("</p></figure>");
    }

    pub(super) fn points(&self, line: &ChartLine, axis: &TimeAxis) -> Vec<ChartPoint> {
        let point = |(age_s, sample)| axis.position(age_s).zip((self.value_of)(sample));
        line.dated()
            .into_iter()
            .map(|dated| dated.and_then(point))
            .collect()
    }
}

/// The line, and a dot at the newer end of each piece. The dot also shows a piece with a single point.
fn paths(points: &[ChartPoint], top: u64) -> (String, String) {
    let mut path = String::new();
    let mut dots = String::new();
    for piece in points.split(Option::is_none) {
        for (index, (x, value)) in piece.iter().flatten().enumerate() {
            let y = HEIGHT - scaled(*value, top, HEIGHT);
            let _ = write!(path, "{}{x} {y}", if index == 0 { 'M' } else { ' ' });
            if index == 0 {
                let _ = write!(dots, "M{x} {y}h.1");
            }
        }
    }
    (path, dots)
}

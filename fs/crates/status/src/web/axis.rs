//! The axes of the page's charts: a time axis that ends now, and the scale of the values. Both choose their
//! length so that the labels are round.

use bramble_base::human::calendar::format_time;
use bramble_base::human::{DAY_S, HOUR_S, human_bytes};

use super::html::Html;

/// The lengths of a time axis. A quarter of each is a round time.
const SPANS_S: [u64; 7] = [
    HOUR_S,
    4 * HOUR_S,
    12 * HOUR_S,
    DAY_S,
    4 * DAY_S,
    12 * DAY_S,
    32 * DAY_S,
];
const TICKS: u64 = 4;

/// Positions in a chart run from zero to this.
pub(super) const WIDTH: u64 = 1000;

pub(super) struct TimeAxis {
    /// The local time at the right end.
    end_s: i64,
    span_s: u64,
}

impl TimeAxis {
    /// The shortest axis that reaches back `age_s`, or else the longest.
    pub(super) fn covering(end_s: i64, age_s: u64) -> Self {
        let span_s = SPANS_S.into_iter().find(|span_s| *span_s >= age_s);
        Self {
            end_s,
            span_s: span_s.unwrap_or(SPANS_S[SPANS_S.len() - 1]),
        }
    }

    /// `None` for a time before the left end.
    pub(super) fn position(&self, age_s: u64) -> Option<u64> {
        Some(scaled(self.span_s.checked_sub(age_s)?, self.span_s, WIDTH))
    }

    pub(super) fn draw(&self, html: &mut Html) {
        let step_s = self.span_s / TICKS;
        let pattern = if step_s < DAY_S { "%H:%M" } else { "%-d %b" };

        // The age of the newest round time, at which the first tick stands.
        let newest_s = self.end_s.rem_euclid(step_s.cast_signed()).cast_unsigned();
        for age_s in (0..TICKS).map(|tick| newest_s + tick * step_s) {
            let x = percent(self.position(age_s).unwrap_or(0));
            html.add(
                "<line x1='{}' x2='{}' y2='100%'/><text x='{}' y='100%' dy=16>{}</text>",
                &[
                    &x,
                    &x,
                    &x,
                    &format_time(self.end_s.saturating_sub_unsigned(age_s), pattern),
                ],
            );
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum ChartUnit {
    Microseconds,
    Bytes,
}

impl ChartUnit {
    /// The upper end of the value axis: at least `peak`, round, and with a round half.
    pub(super) fn top(self, peak: u64) -> u64 {
        let (base, peak) = match self {
            Self::Microseconds => (1000_u64, peak.max(1000)),
            Self::Bytes => (1024, peak.max(1024)),
        };
        let unit = base.pow(peak.ilog(base));
        let steps = [1, 2, 4, 6, 10, 20, 30, 40, 60, 100, 200, 300, 400, 600, base];
        steps
            .into_iter()
            .map(|step| unit.saturating_mul(step))
            .find(|top| *top >= peak)
            .unwrap_or(peak)
    }

    pub(super) fn text(self, value: u64) -> String {
        match self {
            _ if value == 0 => "0".into(),
            Self::Microseconds if value < 1_000_000 => format!("{} ms", value as f64 / 1e3),
            Self::Microseconds => format!("{} s", value as f64 / 1e6),
            Self::Bytes => human_bytes(value).replace(".0", ""),
        }
    }
}

/// Maps `0..=top` to `0..=size`.
pub(super) fn scaled(value: u64, top: u64, size: u64) -> u64 {
    (u128::from(value.min(top)) * u128::from(size) / u128::from(top.max(1))) as u64
}

/// A position as a length of SVG.
pub(super) fn percent(position: u64) -> String {
    format!("{}%", (100 * position) as f64 / WIDTH as f64)
}

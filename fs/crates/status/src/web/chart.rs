//! Draws the page's gauges and charts as SVG.

use std::fmt::Write as _;

use super::html::Html;

/// One column for each half hour of a day.
const COLUMNS: usize = 48;
const COLUMN_WIDTH: usize = 4;
const HEIGHT: u64 = 30;

/// A horizontal bar that shows `used` as a part of `total`.
pub(super) fn gauge(html: &mut Html, used: u64, total: u64) {
    html.add(
        "<svg class=gauge><rect width='{}%' height='8'/></svg>",
        &[&scaled(used, total, 100)],
    );
}

/// Columns from zero to `top`. The newest value is at the right edge, and an unknown value leaves a gap.
pub(super) fn columns(html: &mut Html, values: &[Option<u64>], top: u64) {
    let mut path = String::new();
    for (column, value) in (0..COLUMNS).rev().zip(values.iter().rev()) {
        if let Some(value) = value {
            let x = column * COLUMN_WIDTH + COLUMN_WIDTH / 2;
            let _ = write!(path, "M{x} 0v-{}", scaled(*value, top, HEIGHT).max(1));
        }
    }
    html.add(
        "<svg class=chart viewBox='0 -{} {} {}' preserveAspectRatio=none><path d='{}'/></svg>",
        &[&HEIGHT, &(COLUMNS * COLUMN_WIDTH), &HEIGHT, &path],
    );
}

/// Maps `0..=top` to `0..=size`.
pub(super) fn scaled(value: u64, top: u64, size: u64) -> u128 {
    u128::from(value.min(top)) * u128::from(size) / u128::from(top.max(1))
}

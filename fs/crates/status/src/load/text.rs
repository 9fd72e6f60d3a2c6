//! Draws the screen of `bramble top`: the answer, a table of the busiest volumes, and a table of the devices.

use bramble_base::human::{human_bytes, human_millis, human_table, human_time};

use super::view::{DeviceLoad, LoadView, VolumeLoad};

const NAME_CHARS_MAX: usize = 20;
/// The lines of the screen that are neither answer nor row: empty lines, headers and the last line.
const FRAME_LINES: usize = 6;
const VOLUME_LINES_MIN: usize = 3;

/// A rate with one decimal if it is below ten.
#[must_use]
pub fn human_rate(rate: f64) -> String {
    let decimals = usize::from(rate > 0.0 && rate < 9.95);
    format!("{rate:.decimals$}")
}

/// Cuts the middle out of a long name. Both ends stay, because the names of one stack begin alike.
pub(super) fn shortened(name: &str) -> String {
    let mut chars: Vec<_> = name.chars().collect();
    if chars.len() > NAME_CHARS_MAX {
        chars.splice(NAME_CHARS_MAX / 2 - 1..chars.len() - NAME_CHARS_MAX / 2, ['~']);
    }
    chars.into_iter().collect()
}

fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".into())
}

impl VolumeLoad {
    /// The application with its container. Without an application, the container is a guess: the only one
    /// that uses the volume.
    pub(super) fn caller(&self) -> Option<String> {
        let Some(application) = &self.application else {
            return Some(format!("probably {}", shortened(self.container.as_ref()?)));
        };
        Some(match &self.container {
            Some(container) => format!("{application} ({})", shortened(container)),
            None => application.clone(),
        })
    }

    fn cells(&self) -> [String; 8] {
        [
            shortened(&self.volume),
            self.node.clone(),
            human_rate(self.calls_per_s),
            human_rate(self.syncs_per_s),
            human_bytes(self.written_bytes_per_s),
            human_bytes(self.read_bytes_per_s),
            format!("{} %", self.wait_percent),
            or_dash(self.caller()),
        ]
    }
}

impl DeviceLoad {
    fn cells(&self) -> [String; 6] {
        let rate = |bytes| format!("{}/s", human_bytes(bytes));
        let arrow = if self.note.is_empty() { "" } else { "<- " };
        [
            self.node.clone(),
            or_dash(self.sync_us.map(human_millis)),
            or_dash(self.busy_percent.map(|percent| format!("{percent} %"))),
            or_dash(self.bramble_bytes_per_s.map(rate)),
            or_dash(self.others_bytes_per_s.map(rate)),
            format!("{arrow}{}", self.note),
        ]
    }
}

impl LoadView {
    /// The longest text that fits into a terminal of this size, counting the lines that wrap. If even the
    /// shortest does not fit, its end is cut off, so that the answer at the top does not scroll away.
    #[must_use]
    pub fn screen(&self, height: usize, width: usize) -> String {
        let lines_of = |line: &str| line.chars().count().div_ceil(width.max(1)).max(1);
        let fits = |text: &String| text.lines().map(lines_of).sum::<usize>() < height;
        let fitting = (0..height).rev().map(|lines| self.text(lines)).find(fits);
        fitting.unwrap_or_else(|| {
            let mut text = self.text(0);
            while !fits(&text)
                && let Some(end) = text.rfind('\n')
            {
                text.truncate(end);
            }
            text
        })
    }

    /// Leaves out the quietest volumes to stay within `lines_max`.
    #[must_use]
    pub fn text(&self, lines_max: usize) -> String {
        let capacity_left = lines_max
            .saturating_sub(FRAME_LINES + self.answer.len() + self.devices.len())
            .max(VOLUME_LINES_MIN);

        let mut parts = vec![self.answer.join("\n") + "\n"];
        if !self.volumes.is_empty() {
            let header = [
                "VOLUME", "NODE", "CALLS", "SYNCS", "WRITTEN", "READ", "WAITS", "PROGRAM",
            ];
            parts.push(table(
                header,
                self.volumes.iter().take(capacity_left).map(VolumeLoad::cells),
            ));
        }

        let header = ["NODE", "SYNC", "BUSY", "BRAMBLE WRITES", "OTHERS WRITE", ""];
        parts.push(table(header, self.devices.iter().map(DeviceLoad::cells)));

        if self.window_s > 0 {
            let more = match self.volumes.len() {
                rows if rows > capacity_left => format!(" --json has all {rows} rows."),
                _ => String::new(),
            };
            parts.push(format!(
                "Rates per second, over the last {}.{more}\n",
                human_time(self.window_s)
            ));
        }
        parts.join("\n")
    }
}

fn table<const COLUMNS: usize>(
    header: [&str; COLUMNS],
    rows: impl Iterator<Item = [String; COLUMNS]>,
) -> String {
    let rows: Vec<_> = [header.map(String::from)].into_iter().chain(rows).collect();
    human_table(&rows, "  ")
}

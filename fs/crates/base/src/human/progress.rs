//! Shows the progress of a long copy in one line of the terminal.

use std::io::{IsTerminal as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use raftstore::clock::{Clock, Moment};

use super::{human_bytes, human_time};

/// Time between two drawings of the line, and before the first. So a short command shows no line.
const DRAW_INTERVAL: Duration = Duration::from_millis(500);
/// Moves the cursor to the start of the line, and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";
/// Makes the terminal cut a long line. If it wrapped, [`ERASE_LINE`] would erase only its last part.
const WRAP_OFF: &str = "\x1b[?7l";
const WRAP_ON: &str = "\x1b[?7h";

/// Draws `LABEL: 1.5 GiB of 6.0 GiB, 12 MiB/s, 6 minutes left` on standard error, if that is a terminal. Erases the
/// line when it is dropped.
pub struct ProgressMeter {
    clock: Arc<dyn Clock>,
    label: String,
    on_terminal: bool,
    started_at: Moment,
    drawn_at: Moment,
    is_visible: bool,
}

impl ProgressMeter {
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>, label: &str) -> Self {
        let now = clock.monotonic();
        Self {
            clock,
            label: label.to_owned(),
            on_terminal: std::io::stderr().is_terminal(),
            started_at: now,
            drawn_at: now,
            is_visible: false,
        }
    }

    /// Shows the progress in bytes. Cheap enough to call for each block. `total_bytes` is 0 if it is unknown.
    pub fn update(&mut self, done_bytes: u64, total_bytes: u64) {
        self.show(|elapsed| progress_text(done_bytes, total_bytes, elapsed));
    }

    /// Shows any text, for work that is not counted in bytes. `text` gets the time since the start, and runs
    /// only when the line is due.
    pub fn show(&mut self, text: impl FnOnce(Duration) -> String) {
        let now = self.clock.monotonic();
        if self.on_terminal && now >= self.drawn_at + DRAW_INTERVAL {
            self.drawn_at = now;
            self.is_visible = true;
            let text = text(now.since(self.started_at));
            draw(&format!("{ERASE_LINE}{WRAP_OFF}{}: {text}{WRAP_ON}", self.label));
        }
    }

    /// Call this before any other output. A later update draws the line again.
    pub fn erase(&mut self) {
        if std::mem::take(&mut self.is_visible) {
            draw(ERASE_LINE);
        }
    }
}

impl Drop for ProgressMeter {
    fn drop(&mut self) {
        self.erase();
    }
}

fn draw(text: &str) {
    // A closed terminal must not end the copy.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Formats the bytes, the average rate and the remaining time. Leaves out a total that is below `done_bytes`.
#[must_use]
pub fn progress_text(done_bytes: u64, total_bytes: u64, elapsed: Duration) -> String {
    let mut text = human_bytes(done_bytes);
    if total_bytes >= done_bytes.max(1) {
        text += &format!(" of {}", human_bytes(total_bytes));
    }

    if done_bytes > 0 && !elapsed.is_zero() {
        let bytes_per_s = done_bytes as f64 / elapsed.as_secs_f64();
        text += &format!(", {}/s", human_bytes(bytes_per_s as u64));
        if total_bytes > done_bytes {
            let left_s = (total_bytes - done_bytes) as f64 / bytes_per_s;
            text += &format!(", {} left", human_time(left_s.ceil() as u64));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_has_only_figures_that_are_known() {
        for (done_mib, total_mib, elapsed_s, expected) in [
            (120, 6144, 10, "120 MiB of 6.0 GiB, 12 MiB/s, 8 minutes left"),
            (120, 120, 10, "120 MiB of 120 MiB, 12 MiB/s"),
            (120, 100, 10, "120 MiB, 12 MiB/s"),
            (120, 200, 0, "120 MiB of 200 MiB"),
            (0, 100, 10, "0 B of 100 MiB"),
            (0, 0, 10, "0 B"),
        ] {
            let elapsed = Duration::from_secs(elapsed_s);
            assert_eq!(progress_text(done_mib << 20, total_mib << 20, elapsed), expected);
        }
    }
}

//! The present load of volumes and devices: the answer of `bramble top` and of the page to "why is it slow?".
//!
//! On each node, `recorder.rs` keeps the counts of the last seconds, and `totals.rs` those since the start.
//! They travel in the node report, as the types of `counts.rs`. `view.rs` turns the counts of all nodes into
//! rates, `slowness.rs` compares the devices, `answer.rs` names the likely cause, and `text.rs` draws the
//! screen.

mod answer;
mod counts;
mod recorder;
mod slowness;
#[cfg(test)]
mod tests;
mod text;
mod totals;
mod view;

pub use bramble_posix::load::CallCounts;

pub use self::counts::{DeviceCounts, LoadRow, NodeLoad, VolumeTotal};
pub use self::recorder::{DeviceReading, LoadRecorder, READING_INTERVAL};
pub use self::text::human_rate;
pub use self::totals::VOLUME_TOTALS_MAX;
pub use self::view::{DeviceLoad, LoadView, VolumeLoad};

//! The present load of volumes and devices: the answer to "why is it slow?".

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

//! What uses the bytes of the devices: the answer of `bramble df` and of the page to "what fills it?".
//!
//! On each node, `meter.rs` divides the device into the `parts.rs`, with slow measurements in the background
//! (`reading.rs`). `files.rs` reads the sizes of volumes from the metadata, and `growth.rs` remembers them
//! for a week. `report.rs` joins the figures of all nodes, and `text.rs` formats them.

mod files;
mod growth;
mod meter;
mod parts;
mod reading;
mod report;
#[cfg(test)]
mod tests;
mod text;

pub(crate) use self::text::NOTED_BYTES_MIN;
pub use files::{DeletedFile, FilesUse};
pub use meter::{SpaceMeter, SpaceSources};
pub use parts::DeviceParts;
pub use report::{DeviceRow, FilesRow, SpaceReport};

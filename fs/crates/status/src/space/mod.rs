//! What uses the devices' bytes, for `bramble df`.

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

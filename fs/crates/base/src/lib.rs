//! Small tools for all layers: texts for people, tasks, the device and mounts.

pub mod backoff;
pub mod boot;
pub mod device;
pub mod human;
pub mod mount;
pub mod space;
pub mod task;
pub mod timing;
pub mod tree;

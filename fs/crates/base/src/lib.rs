//! Small tools for all layers: texts for people, tasks, the device, mounts and processes.

pub mod backoff;
pub mod boot;
pub mod device;
pub mod human;
pub mod kernel;
pub mod mount;
pub mod process;
pub mod space;
pub mod systemctl;
pub mod task;
pub mod timing;
pub mod tree;

//! Small tools that many of Bramble's crates share. They concern only this machine, and never talk to other
//! nodes. The modules hardly depend on each other, so read the one that you need. Only [`timing`] is a part
//! of the filesystem's protocols.
//!
//! | module | job |
//! |---|---|
//! | [`timing`] | The times of elections, leases and sessions, and the order that they must keep |
//! | [`task`], [`backoff`] | Runtimes and tasks of tokio; the pause before a retry |
//! | [`device`] | Speed, wear and weight of the device under a store |
//! | [`mount`] | The mount point, the kernel's table of mounts, and probes of the mount |
//! | [`tree`] | Reading and writing a directory tree as root, without following links |
//! | [`human`] | Sizes, times and dates as people read and type them |
//! | [`space`] | When space counts as short; the names of automatic snapshots |
//! | [`process`], [`boot`], [`kernel`], [`systemctl`] | Facts from `/proc`, the kernel and systemd |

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

//! Numbers the starts of a store, in its file `start`.
//!
//! A node tells the other nodes the number of each start. If it later comes up with a lower number, or with
//! the same number and another nonce, they know that it runs from an older copy of its store, and keep it out
//! of Raft (`known.rs`). A crash cannot cause that: the node saves each number durably before it tells
//! another node (`mod.rs`). A crash between those two steps leaves it with a higher number than the others
//! know, which they accept.

use bramble_data_dir::files;
use bramble_data_dir::layout::{Layout, StoreError, save_json};
use rand::TryRng;
use serde::{Deserialize, Serialize};

/// Identifies a start of this store. The random number distinguishes two copies that were started equally
/// often.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreStart {
    /// How often the store was started. A node without peers counts only its first start.
    pub starts: u64,
    pub nonce: u64,
}

impl StoreStart {
    /// Loads the last start. A damaged file counts as none, and the other nodes then treat this store as an
    /// older copy.
    pub(super) fn load(layout: &Layout) -> Self {
        files::read(&**layout.disk(), &layout.start())
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default()
    }

    pub(super) fn save(&self, layout: &Layout) -> Result<(), StoreError> {
        save_json(layout, &layout.start(), self)
    }

    /// True until the store was started once.
    pub(super) fn is_first(&self) -> bool {
        self.starts == 0
    }

    /// The start after this one.
    pub(super) fn next(&self) -> Result<Self, rand::rngs::SysError> {
        Ok(Self {
            starts: self.starts + 1,
            nonce: rand::rngs::SysRng.try_next_u64()?,
        })
    }
}

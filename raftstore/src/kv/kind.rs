//! The choice of the key-value engine that holds a node's metadata, and the limits of its memory. The
//! engine's name stands in the node's configuration, and in the file `CURRENT` of its store.

use std::fmt;
use std::str::FromStr;

/// The available engines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum EngineKind {
    /// The log-structured merge tree of the library fjall. It needs little memory and writes few bytes.
    #[default]
    Fjall,
    /// The library sled, a log-structured B-tree.
    Sled,
    /// For simulations and tests. It keeps everything in memory, and writes it to a file at each flush.
    Memory,
}

impl EngineKind {
    /// All engines.
    pub const ALL: [Self; 3] = [Self::Fjall, Self::Sled, Self::Memory];

    /// The engine's name in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Fjall => "fjall",
            Self::Sled => "sled",
            Self::Memory => "memory",
        }
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The configuration names an engine that does not exist.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no key-value engine {0:?}: choose \"fjall\" (the default), \"sled\" or \"memory\"")]
pub struct UnknownEngine(pub String);

impl FromStr for EngineKind {
    type Err = UnknownEngine;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.name() == name)
            .ok_or_else(|| UnknownEngine(name.to_owned()))
    }
}

/// An engine's limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EngineOptions {
    /// Memory for changes that are not in a sorted file yet (`fjall`). If the device is slow, the engine may
    /// briefly need up to five times as much.
    pub write_buffer_bytes_max: u64,
    /// Cache for blocks read from the device.
    pub cache_bytes_max: u64,
    /// Cache for single rows.
    pub row_cache_bytes_max: u64,
    /// Memory for old values that open snapshots still need (`sled`, which has no snapshots of its own). If
    /// they need more, the snapshots expire.
    pub old_values_bytes_max: u64,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            write_buffer_bytes_max: 2 << 20,
            cache_bytes_max: 8 << 20,
            row_cache_bytes_max: 2 << 20,
            old_values_bytes_max: 32 << 20,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_parse_and_others_are_refused_with_the_choice() {
        for kind in EngineKind::ALL {
            assert_eq!(kind.to_string().parse(), Ok(kind));
        }
        let error = "rocksdb".parse::<EngineKind>().unwrap_err().to_string();
        assert!(
            error.contains("rocksdb") && error.contains("fjall") && error.contains("sled"),
            "{error}"
        );
    }
}

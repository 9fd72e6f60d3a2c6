//! Data that shrinks in a store, data that does not, and both in one chunk.

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contents {
    Random,
    /// Shrinks to about half.
    Shrinking,
    /// Random pieces of this size alternate with zeros, so it shrinks to half, too.
    Mixed(usize),
}

impl Contents {
    pub const ALL: [Self; 4] = [
        Self::Random,
        Self::Shrinking,
        Self::Mixed(4 << 10),
        Self::Mixed(64 << 10),
    ];

    /// The same seed gives the same bytes.
    pub fn bytes(self, seed: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
        let piece_bytes = match self {
            Self::Random => return bytes,
            Self::Shrinking => 64,
            Self::Mixed(piece_bytes) => piece_bytes,
        };
        for piece in bytes.chunks_mut(piece_bytes).skip(1).step_by(2) {
            piece.fill(0);
        }
        bytes
    }

    /// So many bytes take at least `stored_bytes` of a device.
    pub fn bytes_for(self, stored_bytes: u64) -> u64 {
        if self == Self::Random {
            stored_bytes
        } else {
            2 * stored_bytes
        }
    }
}

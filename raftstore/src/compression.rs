//! Compresses file data with zstd, for the journal (the write-ahead log) and the packs (the files of the
//! chunk store). Flash wears by the byte and is slower than the codec, so fewer bytes are worth the
//! processor's time.
//!
//! Only the form on the device changes: each node encodes and decodes for itself. [`DecodedSize`] and
//! [`StoredSize`] keep the two sizes of the same data apart. docs/design/compression.md says how the stores
//! use them.
//!
//! - Data that will not shrink, such as a photo, costs almost nothing: [`looks_random`] recognises it by
//!   samples. It judges each piece, so a text after a photo still shrinks. It is wrong about data that
//!   repeats only over long distances, which then stays raw. That costs only space.
//! - The result depends only on the data, never on the clock or the load. So the same data takes the same
//!   space on each node.
//! - [`expand`] accepts any bytes, and fails unless they decode to exactly the expected length. It cannot
//!   tell wrong bytes of the right length, so the stores keep checksums of their own.

use parking_lot::Mutex;
use zstd_safe::{CCtx, DCtx};

/// The number that stands for zstd in the stored formats. It is the only codec.
pub const CODEC_ZSTD: u8 = 1;
const ZSTD_LEVEL: i32 = 1;

/// [`looks_random`] judges pieces of this size.
pub const PROBE_BYTES: usize = 4096;
/// The distance between two sampled bytes of a piece. It is odd, so that the samples do not hit the same
/// field in all rows of a table.
const SAMPLE_DISTANCE_BYTES: usize = 17;
/// A piece looks random if its samples have at least this many different values. The 241 samples of random
/// bytes have 156, give or take 5.
const RANDOM_VALUES_MIN: usize = 135;

/// A limit of size or rate counts compressed data as at least its decoded size divided by this. See
/// [`StoredSize::weighted`].
const DECODED_BYTES_PARTS: u64 = 4;

/// A pool of decoders for all threads. So a read seldom has to create one, and no idle thread keeps one in
/// memory.
static IDLE_DECODERS: Mutex<[Option<DCtx<'static>>; 4]> = Mutex::new([const { None }; 4]);

/// A size as applications see it. Quotas, memory and the network count these bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DecodedSize(pub u64);

/// Bytes on a device. Only the store that has the data knows them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredSize(pub u64);

impl DecodedSize {
    /// The most that these bytes can take on a device.
    #[must_use]
    pub fn if_raw(self) -> StoredSize {
        StoredSize(self.0)
    }
}

impl StoredSize {
    /// What a limit of size or rate counts for this data: its stored size, but at least a quarter of its
    /// `decoded` size. However well the data shrinks, all decoded bytes still cross the network.
    #[must_use]
    pub fn weighted(self, decoded: DecodedSize) -> Self {
        Self(self.0.max(decoded.0 / DECODED_BYTES_PARTS))
    }
}

/// Whether samples say that no part of `data` shrinks, as with photos and encrypted files. Only whole pieces
/// of [`PROBE_BYTES`] are sampled, and shorter data never looks random.
#[must_use]
pub fn looks_random(data: &[u8]) -> bool {
    data.len() >= PROBE_BYTES
        && data.as_chunks::<PROBE_BYTES>().0.iter().all(|piece| {
            let mut seen = [false; 256];
            for byte in piece.iter().step_by(SAMPLE_DISTANCE_BYTES) {
                seen[usize::from(*byte)] = true;
            }
            seen.into_iter().filter(|seen| *seen).count() >= RANDOM_VALUES_MIN
        })
}

/// The encoder of one thread. Its result depends only on the data.
#[derive(Default)]
pub struct Encoder {
    /// The first use creates it.
    context: Option<CCtx<'static>>,
    output: Vec<u8>,
}

impl Encoder {
    /// The compressed form of `data`. `None` if that is not shorter, if the data looks random, or if zstd
    /// fails. The caller then stores the data raw.
    pub fn shrink(&mut self, data: &[u8]) -> Option<&[u8]> {
        if looks_random(data) {
            return None;
        }

        if self.context.is_none() {
            self.context = CCtx::try_create();
        }
        self.output.clear();
        self.output.reserve_exact(data.len());
        let len = self
            .context
            .as_mut()?
            .compress(&mut self.output, data, ZSTD_LEVEL);
        len.is_ok_and(|len| len < data.len()).then_some(&self.output)
    }
}

/// Compressed bytes are malformed, or do not have the expected length. Callers treat this as damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the compressed bytes cannot be decoded")]
pub struct Undecodable;

/// Decompresses `stored` into `data`, which must have exactly the decoded length. Allocates no buffer of its
/// own, whatever size the bytes claim to have.
pub fn expand(stored: &[u8], data: &mut [u8]) -> Result<(), Undecodable> {
    let idle = IDLE_DECODERS.lock().iter_mut().find_map(Option::take);
    let mut decoder = idle.unwrap_or_else(DCtx::create);
    // Each call begins anew, so a decoder that has failed on damaged bytes can return to the pool.
    let len = decoder.decompress(data, stored);

    if let Some(slot) = IDLE_DECODERS.lock().iter_mut().find(|slot| slot.is_none()) {
        *slot = Some(decoder);
    }

    (len == Ok(data.len())).then_some(()).ok_or(Undecodable)
}

#[cfg(test)]
mod tests {

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn text() -> Vec<u8> {
        Vec::from_iter((0..500).flat_map(|row| format!("row {row} has the value {}\n", row * 7).into_bytes()))
    }

    fn shrunk(data: &[u8]) -> Option<Vec<u8>> {
        Encoder::default().shrink(data).map(Vec::from)
    }

    #[test]
    fn bytes_decode_only_to_their_exact_length() {
        let (text, stored) = (text(), shrunk(&text()).unwrap());
        assert!(stored.len() < text.len() / 4);
        let mut data = vec![0; text.len() + 1];
        assert_eq!(expand(&stored, &mut data), Err(Undecodable));
        assert_eq!(expand(&stored, &mut data[2..]), Err(Undecodable));
        assert_eq!(expand(&stored[1..], &mut data[1..]), Err(Undecodable));
        assert_eq!(expand(&stored, &mut data[1..]), Ok(()));
        assert_eq!(data[1..], text);
    }

    #[test]
    fn random_bytes_stay_raw_and_hide_no_text() {
        let mut data = vec![0; 1 << 20];
        StdRng::seed_from_u64(1).fill(data.as_mut_slice());
        assert!(looks_random(&data));
        for len in [0, 1, 100, PROBE_BYTES - 1, data.len()] {
            assert_eq!(shrunk(&data[..len]), None, "{len}");
        }
        data.extend(text());
        assert!(shrunk(&data).is_some());
    }

    #[test]
    fn fuzz_the_decoder() {
        let len = text().len();
        let samples = [shrunk(&text()).unwrap(), shrunk(&vec![0; len]).unwrap()];
        bramble_fuzz::run("compressed bytes", &samples, &|stored| {
            expand(stored, &mut vec![0; len]).is_ok()
        });
    }
}

//! Compresses file data for the journal and the packs. docs/design/compression.md gives the reasons.

use parking_lot::Mutex;
use zstd_safe::{CCtx, DCtx};

/// The number of zstd in the formats. It is the only codec.
pub const CODEC_ZSTD: u8 = 1;
const ZSTD_LEVEL: i32 = 1;

/// [`looks_random`] judges pieces of this size.
pub const PROBE_BYTES: usize = 4096;
/// It is odd, so that the samples do not hit the same field in all rows of a table.
const SAMPLE_DISTANCE_BYTES: usize = 17;
/// The 241 samples of random bytes have 156 different values, give or take 5.
const RANDOM_VALUES_MIN: usize = 135;

/// Limits count at least one part in this many of the decoded bytes. These bytes still cross the network.
const DECODED_BYTES_PARTS: u64 = 4;

/// Reads share these, so that no read creates a decoder, and no thread keeps one.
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
    /// What a limit of size or rate counts for data with both sizes.
    #[must_use]
    pub fn weighted(self, decoded: DecodedSize) -> Self {
        Self(self.0.max(decoded.0 / DECODED_BYTES_PARTS))
    }
}

/// Whether samples say that no part of `data` shrinks, as with photos and encrypted files.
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
    /// The compressed form of `data`, if it is shorter.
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

/// Fills `data` exactly. Takes no further memory, whatever `stored` asks for.
pub fn expand(stored: &[u8], data: &mut [u8]) -> Result<(), Undecodable> {
    let idle = IDLE_DECODERS.lock().iter_mut().find_map(Option::take);
    let mut decoder = idle.unwrap_or_else(DCtx::create);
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

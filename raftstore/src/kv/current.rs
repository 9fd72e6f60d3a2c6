//! Formats and parses the file `CURRENT` in the directory of a node's metadata.
//!
//! That directory can hold several *generations*, each a complete key-value engine, for example while a
//! snapshot from another node arrives. `CURRENT` says which one counts, and which kind of engine has written
//! it:
//!
//! ```text
//! bramble-metadata 1
//! engine fjall
//! generation 7
//! crc32 (eight hex digits, of the lines above)
//! ```
//!
//! The parser must tell two cases apart. A damaged store is replaced with another node's state. A store of a
//! later version is intact, and this binary must not touch it.

use super::{EngineKind, KvError};

pub(super) const CURRENT: &str = "CURRENT";
/// The version of the directory's layout and of the state in it.
const VERSION: u32 = 1;
const TITLE: &str = "bramble-metadata";

/// The contents of the file. It is text, so that people can read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CurrentFile {
    pub(super) kind: EngineKind,
    pub(super) generation: u64,
}

fn with_checksum(text: &str) -> String {
    format!("{text}crc32 {:08x}\n", crc32fast::hash(text.as_bytes()))
}

impl CurrentFile {
    pub(super) fn to_text(self) -> String {
        with_checksum(&format!(
            "{TITLE} {VERSION}\nengine {}\ngeneration {}\n",
            self.kind, self.generation
        ))
    }

    /// Accepts only the exact text that `to_text` writes. A file whose first line has a higher version is
    /// [`KvError::Unsupported`], whatever follows, unless it has a wrong checksum. All else is damage.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, KvError> {
        let damaged = || KvError::Damaged("its file CURRENT is malformed".into());
        let text = std::str::from_utf8(bytes).map_err(|_| damaged())?;

        // Check the checksum before the version, because a flipped bit can raise the version.
        if let Some((body, _)) = text.rsplit_once("crc32 ")
            && with_checksum(body) != text
        {
            return Err(damaged());
        }

        let mut lines = text.lines();
        let mut field = |name: &str| -> Result<&str, KvError> {
            let (found, value) = lines
                .next()
                .and_then(|line| line.split_once(' '))
                .ok_or_else(damaged)?;
            if found == name { Ok(value) } else { Err(damaged()) }
        };
        let version: u32 = field(TITLE)?.parse().map_err(|_| damaged())?;
        if version > VERSION {
            return Err(KvError::Unsupported(format!(
                "it has format version {version}, but this one knows versions up to {VERSION}"
            )));
        }

        let kind = field("engine")?.parse().map_err(|_| damaged())?;
        let generation = field("generation")?.parse().map_err(|_| damaged())?;
        let current = Self { kind, generation };

        // The comparison also refuses a missing checksum and any extra text. `u64::MAX` is refused because
        // the next generation needs a higher number.
        if version == VERSION && generation < u64::MAX && current.to_text() == text {
            Ok(current)
        } else {
            Err(damaged())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_written_is_read() {
        let current = CurrentFile {
            kind: EngineKind::Sled,
            generation: 12,
        };
        let text = current.to_text();
        assert_eq!(CurrentFile::parse(text.as_bytes()).unwrap(), current);
        for at in 0..text.len() {
            let cut = &text.as_bytes()[..at];
            assert!(
                matches!(CurrentFile::parse(cut), Err(KvError::Damaged(_))),
                "cut at {at}"
            );
            for bit in 0..8 {
                let mut bytes = text.clone().into_bytes();
                bytes[at] ^= 1 << bit;
                assert!(
                    matches!(CurrentFile::parse(&bytes), Err(KvError::Damaged(_))),
                    "bit {bit} of byte {at}"
                );
            }
        }
    }

    #[test]
    fn fuzz_the_file() {
        let sample = b"bramble-metadata 1\nengine sled\ngeneration 1234567\n".to_vec();
        bramble_fuzz::run(CURRENT, &[sample], &|bytes| {
            let last = format!("crc32 {:08x}\n", crc32fast::hash(bytes));
            CurrentFile::parse(&[bytes, last.as_bytes()].concat()).is_ok()
        });
    }

    #[test]
    fn a_later_version_is_not_damage() {
        let later = b"bramble-metadata 2\nsomething new\n";
        assert!(matches!(CurrentFile::parse(later), Err(KvError::Unsupported(text)) if text.contains('2')));
    }
}

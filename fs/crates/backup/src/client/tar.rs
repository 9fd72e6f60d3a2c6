//! Reads the headers of the tar archive that `restic dump` writes. A trial restore compares that archive with
//! the original files.
//!
//! An archive is a sequence of 512-byte blocks. Each entry has one header block in the ustar format, and then
//! its bytes, padded to whole blocks. Values that do not fit into the header come before it, as *PAX records*
//! in an entry of the type `x`.
//!
//! The crate `tar` is not used, because it ends a PAX record at each newline. Names and extended attributes
//! can contain newlines.

use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

const BLOCK_BYTES: u64 = 512;
/// An extended header also holds the extended attributes of its file.
const EXTENDED_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TarKind {
    File,
    Directory,
    Symlink,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TarEntry {
    pub(super) kind: TarKind,
    pub(super) path: PathBuf,
    /// Where a symbolic link points.
    pub(super) target: PathBuf,
    pub(super) mode: u64,
    pub(super) uid: u64,
    pub(super) gid: u64,
    pub(super) size: u64,
}

/// Returns `None` at the end of the archive. The caller then reads the entry's bytes, and calls
/// [`skip_padding`].
pub(super) fn next_entry(archive: &mut impl Read) -> io::Result<Option<TarEntry>> {
    let mut extended = Vec::new();
    loop {
        let mut block = [0; BLOCK_BYTES as usize];
        archive.read_exact(&mut block)?;
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }

        // The fields are at ustar's fixed offsets, and its numbers are octal text. Byte 156 is the type.
        let size = number(&block[124..136], 8)?;
        let kind = match block[156] {
            b'0' => TarKind::File,
            b'2' => TarKind::Symlink,
            b'5' => TarKind::Directory,
            b'x' if size <= EXTENDED_BYTES_MAX => {
                extended.clear();
                archive.by_ref().take(size).read_to_end(&mut extended)?;
                skip_padding(archive, size)?;
                continue;
            }
            _ => return Err(malformed("an entry has an unknown type")),
        };
        let mut entry = TarEntry {
            kind,
            // ustar divides a long path into a prefix and a name.
            path: path(until_nul(&block[345..500])).join(path(until_nul(&block[..100]))),
            target: path(until_nul(&block[157..257])),
            mode: number(&block[100..108], 8)?,
            uid: number(&block[108..116], 8)?,
            gid: number(&block[116..124], 8)?,
            size,
        };
        apply_extended(&mut entry, &extended)?;
        return Ok(Some(entry));
    }
}

/// Reads on to the end of the block, after an entry's `size` bytes.
pub(super) fn skip_padding(archive: &mut impl Read, size: u64) -> io::Result<()> {
    let padding = size.wrapping_neg() % BLOCK_BYTES;
    io::copy(&mut archive.take(padding), &mut io::sink()).map(drop)
}

/// Applies PAX records. Each has the form `LENGTH NAME=VALUE\n`, and the length counts the whole record.
fn apply_extended(entry: &mut TarEntry, mut records: &[u8]) -> io::Result<()> {
    while !records.is_empty() {
        let (name, value, rest) =
            split_record(records).ok_or_else(|| malformed("a PAX record is malformed"))?;
        match name {
            b"path" => entry.path = path(value),
            b"linkpath" => entry.target = path(value),
            b"size" => entry.size = number(value, 10)?,
            b"uid" => entry.uid = number(value, 10)?,
            b"gid" => entry.gid = number(value, 10)?,
            _ => {}
        }
        records = rest;
    }
    Ok(())
}

/// The name and the value of the first record, and the records after it.
fn split_record(records: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let space = records.iter().position(|byte| *byte == b' ')?;
    let length = usize::try_from(number(&records[..space], 10).ok()?).ok()?;
    let pair = records.get(space + 1..length)?.strip_suffix(b"\n")?;
    let equals = pair.iter().position(|byte| *byte == b'=')?;
    Some((&pair[..equals], &pair[equals + 1..], &records[length..]))
}

fn until_nul(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn path(bytes: &[u8]) -> PathBuf {
    OsString::from_vec(bytes.to_vec()).into()
}

fn number(field: &[u8], radix: u32) -> io::Result<u64> {
    let digits = std::str::from_utf8(until_nul(field)).ok();
    let number = digits.and_then(|digits| u64::from_str_radix(digits.trim(), radix).ok());
    number.ok_or_else(|| malformed("a number is malformed"))
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

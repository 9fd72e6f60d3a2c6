//! Reads and writes the small files of a node's store, such as its configuration, identity and certificates.
//!
//! Each file is replaced as a whole, through a temporary file and a rename, so a power cut leaves the old or
//! the new contents.
//!
//! A device can also flip a bit, and JSON with another digit is still valid. So the JSON files that only
//! Bramble writes end with a CRC-32. That last line consists of spaces and tabs, which JSON ignores, so
//! releases that know no checksum still parse the file. `read` verifies the line if it is there. A file
//! without it is valid, too.

use std::io;
use std::path::Path;

use bramble_base::human::human_bytes;
pub use raftstore::disk::parent;
use raftstore::disk::{Disk, DiskFile, Open, replace_through};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Longer files were not written by this binary.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Begins the checksum's line, and tells it from other white space.
const CHECKSUM_MARK: &str = "\n \t \t \t";
/// The mark, 32 bits and a line break.
const CHECKSUM_LINE_BYTES: usize = CHECKSUM_MARK.len() + 33;

/// Creates a directory that only its owner can enter, durably; its parent must exist.
pub fn create_private_dir(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.create_dir_all(path)?;
    disk.set_mode(path, 0o700)
}

/// Reads a whole file.
///
/// # Errors
/// Those of open and read; `InvalidData` if it is too long, or has a wrong [checksum](checksum_line).
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, Open::Read)?;
    let len = file.len()?;
    if len > FILE_BYTES_MAX {
        let text = format!(
            "it has {}: this program never writes such a long file",
            human_bytes(len)
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }

    let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0)?;

    if let Some((text, line)) = bytes.split_last_chunk::<CHECKSUM_LINE_BYTES>()
        && line.starts_with(CHECKSUM_MARK.as_bytes())
        && line != checksum_line(text).as_bytes()
    {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the checksum in its blank last line is wrong",
        ));
    }
    Ok(bytes)
}

/// The last line for a JSON file with `text`: the mark, and a tab (1) or a space (0) for each bit of the
/// CRC-32.
fn checksum_line(text: &[u8]) -> String {
    let bits = format!("{:032b}", crc32fast::hash(text));
    format!("{CHECKSUM_MARK}{}\n", bits.replace('0', " ").replace('1', "\t"))
}

/// As [`read`], for text.
///
/// # Errors
/// As [`read`]; `InvalidData` if it is no UTF-8.
pub fn read_text(disk: &dyn Disk, path: &Path) -> io::Result<String> {
    String::from_utf8(read(disk, path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Replaces the contents of `path`. After a power cut, the file has either the old or the new contents.
pub fn replace_file(disk: &dyn Disk, path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace_through(disk, &path.with_extension("new"), path, bytes, Some(mode))
}

/// Reads a JSON file. `None` if it is missing or damaged.
pub fn read_json<T: DeserializeOwned>(disk: &dyn Disk, path: &Path) -> Option<T> {
    serde_json::from_slice(&read(disk, path).ok()?).ok()
}

/// As [`replace_file`], for a JSON file with a checksum. Only root may read it.
pub fn replace_json(disk: &dyn Disk, path: &Path, value: &impl Serialize) -> io::Result<()> {
    replace_with_checksum(disk, path, serde_json::to_string(value)?)
}

/// As [`replace_json`], for JSON that is text already.
pub(crate) fn replace_with_checksum(disk: &dyn Disk, path: &Path, json: String) -> io::Result<()> {
    let checksum = checksum_line(json.as_bytes());
    replace_file(disk, path, (json + &checksum).as_bytes(), 0o600)
}

/// Opens the file at `path`, or each file in that directory down to `depth_max`, and passes it to
/// `visit_file`. Skips files that cannot be opened, for example since they were removed meanwhile.
pub fn visit(disk: &dyn Disk, path: &Path, depth_max: u32, visit_file: &mut dyn FnMut(&dyn DiskFile)) {
    match disk.list(path) {
        Ok(names) if depth_max > 0 => {
            for name in names {
                visit(disk, &path.join(name), depth_max - 1, visit_file);
            }
        }
        Ok(_) => {}
        Err(_) => {
            // What cannot be listed is taken for a file.
            if let Ok(file) = disk.open(path, Open::Read) {
                visit_file(&*file);
            }
        }
    }
}

/// Makes the name of `path` durable.
pub fn sync_parent(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.sync_dir(parent(path))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftstore::disk::SimDisk;

    use super::*;
    use crate::layout::{Layout, save_json};

    #[test]
    fn no_flipped_bit_gives_another_value() {
        let disk = SimDisk::new();
        let layout = Layout::new(Arc::new(disk.clone()), Path::new("/"));
        let (path, value) = (layout.known_journals(), [17_u64, 4]);
        save_json(&layout, &path, &value).unwrap();
        let bytes = disk.contents(&path).unwrap();
        for bit in 0..8 * bytes.len() as u64 {
            let damaged = disk.fork();
            damaged.flip_bits(&path, bit / 8, 1 << (bit % 8)).unwrap();
            assert_eq!(read_json(&damaged, &path).unwrap_or(value), value);
        }
        assert_eq!(read_json(&disk, &path), Some(value));
        // An older release reads and writes plain JSON.
        assert_eq!(serde_json::from_slice(&bytes).ok(), Some(value));
        replace_file(&disk, &path, b"[17, 4]", 0o600).unwrap();
        assert_eq!(read_json(&disk, &path), Some(value));
    }
}

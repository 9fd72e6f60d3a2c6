//! The benchmark's own files, such as job files and reports. Errors name the file.
#![expect(
    clippy::disallowed_methods,
    reason = "a benchmark is no part of the simulated system: its own files are ordinary ones"
)]

use std::fs;
use std::path::Path;

use crate::{Error, Result};

/// Reads a text file.
pub fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).map_err(Error::io("read", path))
}

/// Opens a file for reading.
pub fn open(path: &Path) -> Result<fs::File> {
    fs::File::open(path).map_err(Error::io("open", path))
}

/// Writes a text file.
pub fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(Error::io("write", path))
}

/// Replaces a file atomically: readers see the old text or the new one.
pub fn replace(path: &Path, text: &str) -> Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    write(temporary.as_ref(), text)?;
    fs::rename(&temporary, path).map_err(Error::io("write", path))
}

/// Opens a file for appending, and creates it if it is missing.
pub fn append_to(path: &Path) -> Result<fs::File> {
    let open = fs::OpenOptions::new().create(true).append(true).open(path);
    open.map_err(Error::io("open", path))
}

/// Creates a directory. Fails if it exists.
pub fn make_dir(path: &Path) -> Result<()> {
    fs::create_dir(path).map_err(Error::io("make", path))
}

//! The files of the default engine at one moment. That engine bypasses the simulated disk, so a power cut copies them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// By their paths below the engine's directory. A directory has no bytes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct EngineFiles(BTreeMap<PathBuf, Option<Vec<u8>>>);

#[expect(
    clippy::disallowed_methods,
    reason = "the engine's files are on the real disk"
)]
impl EngineFiles {
    /// The engine goes on with its flushes and merges, so only two equal copies in a row show one moment.
    pub fn copy(dir: &Path) -> Self {
        let mut earlier = None;
        loop {
            let mut files = Self::default();
            match files.add(dir, Path::new("")) {
                Ok(()) if earlier.as_ref() == Some(&files) => return files,
                Ok(()) => earlier = Some(files),
                Err(_) if !dir.exists() => return Self::default(),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::NotFound),
            }
        }
    }

    fn add(&mut self, dir: &Path, below: &Path) -> io::Result<()> {
        for entry in fs::read_dir(dir.join(below))? {
            let entry = entry?;
            let path = below.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                self.add(dir, &path)?;
                self.0.insert(path, None);
            } else {
                self.0.insert(path, Some(fs::read(entry.path())?));
            }
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn restore(&self, dir: &Path) {
        for (path, bytes) in &self.0 {
            match bytes {
                None => fs::create_dir_all(dir.join(path)).unwrap(),
                Some(bytes) => fs::write(dir.join(path), bytes).unwrap(),
            }
        }
    }
}

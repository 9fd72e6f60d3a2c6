//! The paths of a backup that have not come back yet.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, Seek};
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::restic::literal_pattern;

/// `restic restore` begins each error with these words. A path, a colon and the cause follow.
pub(super) const ERROR_MARK: &str = "ignoring error for /";
const ERROR_BYTES_MAX: usize = 32 << 10;
const PATHS_MAX: usize = 1_000_000;
/// restic compares each file with each pattern.
const PATTERNS_MAX: usize = 256;
const PATTERN_BYTES_MAX: usize = 1024;

/// Each path stands for all that is below it. The empty path is the root of restic's snapshot.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PathSet(pub(super) BTreeSet<PathBuf>);

impl PathSet {
    pub(super) fn everything() -> Self {
        Self([PathBuf::new()].into())
    }

    pub(super) fn covers(&self, path: &Path) -> bool {
        path.ancestors().any(|above| self.0.contains(above))
    }

    pub(super) fn has_within(&self, path: &Path) -> bool {
        let mut later = self.0.range::<Path, _>((Bound::Included(path), Bound::Unbounded));
        later.next().is_some_and(|next| next.starts_with(path))
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        Self(
            self.0
                .union(&other.0)
                .filter(|path| self.covers(path) && other.covers(path))
                .cloned()
                .collect(),
        )
    }

    /// Patterns that match at least these paths. Many paths share the patterns of their beginnings.
    pub(super) fn patterns(&self) -> Vec<OsString> {
        let beginnings = |len: usize| {
            let mut found = BTreeSet::new();
            for path in self.0.iter().map(|path| path.as_os_str().as_bytes()) {
                found.insert((&path[..len.min(path.len())], path.len() > len));
                if found.len() > PATTERNS_MAX {
                    return None;
                }
            }
            Some(found)
        };
        let longest = (0..=PATTERN_BYTES_MAX).rev().find_map(beginnings);
        longest
            .into_iter()
            .flatten()
            .map(|(beginning, is_cut)| {
                let mut pattern = literal_pattern(&[b"/", beginning].concat());
                pattern.push(if is_cut { "*" } else { "" });
                pattern
            })
            .collect()
    }

    /// One path a line. A name can contain a newline, but no NUL.
    pub(super) fn to_lines(&self) -> Vec<u8> {
        self.0
            .iter()
            .flat_map(|path| replaced(path.as_os_str().as_bytes(), b'\n', 0).chain(*b"\n"))
            .collect()
    }

    pub(super) fn from_lines(lines: &[u8]) -> Self {
        let lines = lines
            .split_inclusive(|byte| *byte == b'\n')
            .filter_map(|line| line.strip_suffix(b"\n"));
        Self(
            lines
                .map(|line| path_of(&replaced(line, 0, b'\n').collect::<Vec<_>>()).to_owned())
                .collect(),
        )
    }

    /// Reads the error output of a restore to `target`. `None` means that restic has not reached its end, so any file can be
    /// incomplete.
    pub(super) fn from_errors(errors: &mut (impl BufRead + Seek), target: &Path) -> io::Result<Option<Self>> {
        // A path can contain a colon too. But either the file exists, or one of its errors repeats the path.
        let mut failed = BTreeSet::new();
        for_each_error(errors, |error| {
            let is_repeated = |path: &&Path| {
                let repeat = target.join(path).into_os_string().into_encoded_bytes();
                error.windows(repeat.len()).any(|window| window == repeat)
            };
            failed.extend(possible_paths(error).rfind(is_repeated).map(Path::to_owned));
        })?;

        let mut lookup_error = None;
        let mut exists = |path: &Path| {
            use io::ErrorKind::{InvalidFilename, InvalidInput, NotADirectory, NotFound};
            let Err(error) = target.join(path).symlink_metadata() else {
                return true;
            };
            // A guess can include a part of the message, and so be no valid name.
            if !matches!(
                error.kind(),
                NotFound | NotADirectory | InvalidFilename | InvalidInput
            ) {
                lookup_error = Some(error);
            }
            false
        };
        let has_ended = for_each_error(errors, |error| {
            let known = possible_paths(error).rfind(|path| failed.contains(*path) || exists(path));
            failed.insert(
                known
                    .or(possible_paths(error).next())
                    .map(Path::to_owned)
                    .unwrap_or_default(),
            );
        })?;
        lookup_error.map_or(Ok(has_ended.then_some(Self(failed))), Err)
    }
}

fn replaced(bytes: &[u8], old: u8, new: u8) -> impl Iterator<Item = u8> {
    bytes
        .iter()
        .map(move |&byte| if byte == old { new } else { byte })
}

fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// The shortest comes first.
fn possible_paths(error: &[u8]) -> impl DoubleEndedIterator<Item = &Path> {
    (0..error.len())
        .filter(|at| error[*at..].starts_with(b": "))
        .map(|at| path_of(&error[..at]))
}

/// Returns whether the output has all errors that restic has counted at its end.
fn for_each_error(errors: &mut (impl BufRead + Seek), mut visit: impl FnMut(&[u8])) -> io::Result<bool> {
    errors.rewind()?;
    let (mut error, mut seen, mut counted) = (None::<Vec<u8>>, 0, None::<usize>);
    for line in errors.split(b'\n') {
        let line = line?;
        if let Some(rest) = line.strip_prefix(ERROR_MARK.as_bytes()) {
            error.replace(rest.to_vec()).inspect(|error| visit(error));
            seen += 1;
            if seen > PATHS_MAX {
                return Ok(false);
            }
        } else if let Some(rest) = line.strip_prefix(b"Fatal: There were ") {
            counted = String::from_utf8_lossy(rest)
                .trim_end_matches(" errors")
                .parse()
                .ok();
        } else if let Some(error) = error.as_mut().filter(|error| error.len() < ERROR_BYTES_MAX) {
            error.push(b'\n');
            error.extend(line);
        }
    }
    error.inspect(|error| visit(error));
    // restic's threads count without a lock, so its number can be too low.
    Ok(counted.is_some_and(|counted| counted <= seen))
}

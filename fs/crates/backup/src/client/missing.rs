//! [`PathSet`]: a set of paths in a backup, above all those that a restore has not got back yet.
//!
//! A restore that fails for some files is repeated for only those. So this module converts such a set in
//! three ways:
//!
//! - from restic's error output, which is the only record of the damaged files;
//! - to patterns for restic's `--include`;
//! - to and from the lines of a file, so that a later command can continue.
//!
//! restic's errors are free text, and a name can contain colons and newlines. In doubt, the set is too large:
//! that costs another download, while one that is too small would pass a damaged file as whole.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, Seek};
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::restic::literal_pattern;

/// `restic restore` begins each error with these words. A path, a colon and the cause follow.
pub(super) const ERROR_MARK: &str = "ignoring error for /";
/// Further lines of one error are dropped after this size.
const ERROR_BYTES_MAX: usize = 32 << 10;
/// With more errors, the whole restore counts as failed.
const PATHS_MAX: usize = 1_000_000;
/// restic compares each file with each pattern, so their number must be small.
const PATTERNS_MAX: usize = 256;
const PATTERN_BYTES_MAX: usize = 1024;

/// Each path stands for all that is below it. The empty path is the root of restic's snapshot.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PathSet(pub(super) BTreeSet<PathBuf>);

impl PathSet {
    pub(super) fn everything() -> Self {
        Self([PathBuf::new()].into())
    }

    /// Whether the set has `path`, or a directory above it.
    pub(super) fn covers(&self, path: &Path) -> bool {
        path.ancestors().any(|above| self.0.contains(above))
    }

    /// Whether the set has `path`, or a path below it. In the sorted set, those directly follow `path`.
    pub(super) fn has_within(&self, path: &Path) -> bool {
        let mut later = self.0.range::<Path, _>((Bound::Included(path), Bound::Unbounded));
        later.next().is_some_and(|next| next.starts_with(path))
    }

    /// What both sets cover.
    pub(super) fn intersection(&self, other: &Self) -> Self {
        Self(
            self.0
                .union(&other.0)
                .filter(|path| self.covers(path) && other.covers(path))
                .cloned()
                .collect(),
        )
    }

    /// Patterns that match at least these paths. If there are too many, all paths are cut to the longest
    /// length at which few enough different beginnings are left, and a `*` stands for the rest.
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

    /// One path a line. A name can contain a newline but no NUL, so a NUL stands for each newline in a name.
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

    /// The paths that the error output of a restore to `target` names. `None` means that restic has not
    /// reached its end, so any file can be incomplete.
    ///
    /// An error is `PATH: CAUSE`, and both parts can contain a colon. But either the file exists in `target`,
    /// or one of its errors repeats the path. So the output is read twice.
    pub(super) fn from_errors(errors: &mut (impl BufRead + Seek), target: &Path) -> io::Result<Option<Self>> {
        // First pass: the paths that their errors repeat.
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

        // Second pass: for each error, the longest possible path that is known or exists, or else the
        // shortest. An error without any path adds the root, and so everything.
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

/// Each beginning of `error` that ends before a colon and a blank. The shortest comes first.
fn possible_paths(error: &[u8]) -> impl DoubleEndedIterator<Item = &Path> {
    (0..error.len())
        .filter(|at| error[*at..].starts_with(b": "))
        .map(|at| path_of(&error[..at]))
}

/// Visits each error without its [`ERROR_MARK`]. An error can have several lines. Returns whether the output
/// has all errors that restic has counted at its end.
fn for_each_error(errors: &mut (impl BufRead + Seek), mut visit: impl FnMut(&[u8])) -> io::Result<bool> {
    errors.rewind()?;
    let mut error: Option<Vec<u8>> = None;
    let mut seen = 0;
    let mut counted: Option<usize> = None;

    for line in errors.split(b'\n') {
        let line = line?;
        if let Some(rest) = line.strip_prefix(ERROR_MARK.as_bytes()) {
            if let Some(previous) = error.replace(rest.to_vec()) {
                visit(&previous);
            }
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
    if let Some(last) = error {
        visit(&last);
    }

    // restic's threads count without a lock, so its number can be too low.
    Ok(counted.is_some_and(|counted| counted <= seen))
}

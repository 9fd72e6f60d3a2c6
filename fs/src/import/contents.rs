//! Makes the bytes of a copy equal to those of its original, for `bramble import`.
//!
//! A database changes a few pages of a large file between two passes of the import, and the last pass runs
//! while the database is stopped. So `update` reads both files once, compares them in pieces of 64 KiB, and
//! writes only the pieces that differ. A piece of zeros becomes a hole, and what is a hole in both files is
//! not even read.
//!
//! `update` remembers the changed ranges and a checksum of their bytes. After a sync, `ContentsUpdate::is_in`
//! verifies the copy with these, without reading the original a second time.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use bramble_base::tree::SpaceShortage;
use rustix::fs::{Advice, FallocateFlags, SeekFrom};
use rustix::io::Errno;

use super::free_space::PassSpace;
use super::listing::FileStamp;

const READ_BYTES_MAX: usize = 1 << 20;
/// The unit that is compared and written. With a smaller one, Bramble would store the copy in more fragments
/// (extents).
const PIECE_BYTES: usize = 64 << 10;
static ZEROS: [u8; PIECE_BYTES] = [0; PIECE_BYTES];

/// Why a copy is not complete.
#[derive(Debug)]
pub(super) enum ContentsError {
    /// The original cannot be read.
    Original(io::Error),
    /// The copy cannot be read or written.
    Copy(io::Error),
    /// The cluster is nearly full.
    NoSpace(SpaceShortage),
}

/// What [`update`] has done.
#[derive(Debug, Default)]
pub(super) struct ContentsUpdate {
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
    pub(super) has_changed: bool,
    /// The ranges that were written or punched, and the CRC-32 of the original's bytes in all of them.
    ranges: Vec<Range<u64>>,
    checksum: crc32fast::Hasher,
}

/// What one piece of the copy needs: nothing, a hole, or the original's bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PieceAction {
    Keep,
    Punch,
    Write,
}

/// Gives `copy` the bytes of `original`, up to the size that the listing has shown in `stamp`. With `space`,
/// it fails before the cluster is full.
pub(super) fn update(
    original: &File,
    stamp: &FileStamp,
    copy: &File,
    space: Option<&PassSpace<'_>>,
) -> Result<ContentsUpdate, ContentsError> {
    let size = stamp.size_bytes;
    let old_size = copy.metadata().map_err(ContentsError::Copy)?.len();
    let mut done = ContentsUpdate {
        has_changed: old_size != size,
        ..ContentsUpdate::default()
    };

    let length_at = |offset: u64| (size - offset).min(READ_BYTES_MAX as u64) as usize;
    // `wanted` gets the bytes of the original, and `present` those of the copy.
    let mut wanted = vec![0; length_at(0)];
    let mut present = vec![0; length_at(0)];
    let mut offset = 0;
    while offset < size {
        if stamp.stored_bytes < size {
            // The original has holes. Skip to the first piece in which either file has data.
            let data = next_data(original, offset).min(next_data(copy, offset));
            if data >= size {
                break;
            }
            offset = offset.max(data - data % PIECE_BYTES as u64);
        }

        let length = length_at(offset);
        let wanted = &mut wanted[..length];
        let present = &mut present[..length];
        original.read_exact_at(wanted, offset).map_err(|error| {
            // If an application has truncated the original since the listing, report ESTALE. The caller then
            // treats the file as vanished, and leaves it to the next pass.
            let is_short = error.kind() == ErrorKind::UnexpectedEof;
            ContentsError::Original(if is_short { Errno::STALE.into() } else { error })
        })?;

        // Beyond its end, the copy counts as zeros: it has a hole there once it has its final size.
        let old_length = old_size.saturating_sub(offset).min(length as u64) as usize;
        let (old, beyond) = present.split_at_mut(old_length);
        copy.read_exact_at(old, offset).map_err(ContentsError::Copy)?;
        for piece in beyond.chunks_mut(PIECE_BYTES) {
            piece.copy_from_slice(&ZEROS[..piece.len()]);
        }

        // Only a write that extends the copy counts against the free space. It needs the turn, which one
        // thread has at a time.
        let extends_copy = old_length < length;
        let turn = match space {
            Some(space) if extends_copy => Some(space.turn().map_err(ContentsError::NoSpace)?),
            _ => None,
        };
        let written_before = done.written_bytes;
        done.write_differences(copy, offset, wanted, present)
            .map_err(ContentsError::Copy)?;
        if let Some(turn) = turn {
            turn.note_growth(done.written_bytes - written_before)
                .map_err(ContentsError::NoSpace)?;
        }

        done.read_bytes += length as u64;
        offset += length as u64;
    }

    if copy.metadata().map_err(ContentsError::Copy)?.len() != size {
        copy.set_len(size).map_err(ContentsError::Copy)?;
    }
    Ok(done)
}

/// Lets the empty `copy` share the bytes of `original`. Returns false if the two are on different filesystems.
pub(super) fn share(original: &File, stamp: &FileStamp, copy: &File) -> io::Result<bool> {
    if original.metadata()?.dev() != copy.metadata()?.dev() {
        return Ok(false);
    }

    let mut left_bytes = stamp.size_bytes;
    while left_bytes > 0 {
        let length = usize::try_from(left_bytes).unwrap_or(usize::MAX);
        match rustix::fs::copy_file_range(original, None, copy, None, length)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            copied => left_bytes -= copied as u64,
        }
    }
    Ok(true)
}

/// The first offset from `offset` on that is in no hole. `u64::MAX` if only holes follow.
fn next_data(file: &File, offset: u64) -> u64 {
    match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => u64::MAX,
        // A filesystem that cannot find holes, such as a GlusterFS volume with shards, counts as all data.
        found => found.unwrap_or(offset),
    }
}

impl ContentsUpdate {
    /// Changes the copy's bytes at `offset` from `present` to `wanted`. Adjacent pieces that need the same
    /// action share one system call.
    fn write_differences(
        &mut self,
        copy: &File,
        offset: u64,
        wanted: &[u8],
        present: &[u8],
    ) -> io::Result<()> {
        let pieces = wanted.chunks(PIECE_BYTES).zip(present.chunks(PIECE_BYTES));
        let action = |(wanted, present): (&[u8], &[u8])| {
            if wanted == present {
                PieceAction::Keep
            } else if wanted == &ZEROS[..wanted.len()] {
                PieceAction::Punch
            } else {
                PieceAction::Write
            }
        };
        let actions: Vec<_> = pieces.map(action).collect();

        let mut start = 0;
        for run in actions.chunk_by(|a, b| a == b) {
            let end = wanted.len().min(start + run.len() * PIECE_BYTES);
            let bytes = &wanted[start..end];
            let range = offset + start as u64..offset + end as u64;
            start = end;
            match run.first() {
                Some(PieceAction::Write) => {
                    copy.write_all_at(bytes, range.start)?;
                    self.written_bytes += bytes.len() as u64;
                }
                Some(PieceAction::Punch) => {
                    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                    rustix::fs::fallocate(copy, flags, range.start, bytes.len() as u64)?;
                }
                _ => continue,
            }

            self.has_changed = true;
            self.checksum.update(bytes);
            match self.ranges.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => self.ranges.push(range),
            }
        }
        Ok(())
    }

    /// Whether `copy` has what [`update`] has written. Reads only the changed ranges, because [`update`] has
    /// compared all others.
    pub(super) fn is_in(&self, copy: &File) -> io::Result<bool> {
        // Drop the cached pages, so that the bytes come from the filesystem itself.
        rustix::fs::fadvise(copy, 0, None, Advice::DontNeed)?;

        let mut checksum = crc32fast::Hasher::new();
        let mut buffer = Vec::new();
        for range in &self.ranges {
            for offset in range.clone().step_by(READ_BYTES_MAX) {
                let length = (range.end - offset).min(READ_BYTES_MAX as u64) as usize;
                if buffer.len() < length {
                    buffer = vec![0; length];
                }
                copy.read_exact_at(&mut buffer[..length], offset)?;
                checksum.update(&buffer[..length]);
            }
        }
        Ok(checksum.finalize() == self.checksum.clone().finalize())
    }
}

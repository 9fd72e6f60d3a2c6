//! The calls that change a branch: what each one does to the model, and to a mount.

use std::io;
use std::sync::Arc;

use bramble_tests::consistency::mount::OpenFile;
use rustix::fs::{AtFlags, FallocateFlags, OFlags, RenameFlags};

use super::state::{BranchState, FileId, ModelInode, XATTR_NAME};
use crate::contents::Contents;
use crate::injector::pick;
use crate::kernel::KernelFile;
use crate::records;

/// Readers and writers prefer this path, so that they meet.
pub const HOT_PATH: &str = "/f0";
const PATHS_MAX: usize = 14;
const FILE_BYTES_MAX: usize = 1536 << 10;

/// Bytes that begin with a [record](records), if they are long enough.
#[derive(Debug, Clone, Copy)]
pub struct NewBytes {
    pub record: u64,
    pub len: usize,
}

#[derive(Debug, Clone)]
pub enum Change {
    /// The first letter of the name gives the type: `d`, `f` or `s`.
    Create {
        id: FileId,
    },
    Remove,
    LinkTo(String),
    RenameTo(String, RenameFlags),
    SetMode(u32),
    SetXattr(Option<Vec<u8>>),
    Edit(ByteEdit),
}

#[derive(Debug, Clone)]
pub enum ByteEdit {
    Write(usize, NewBytes),
    Append(NewBytes),
    SetLen(usize),
    /// An open with O_TRUNC.
    Empty,
    Allocate {
        flags: FallocateFlags,
        offset: usize,
        len: usize,
    },
    Copy {
        source: String,
        from: usize,
        to: usize,
        len: usize,
    },
}

/// No batch carries so much.
pub const LARGE_EDIT_BYTES: usize = 600 << 10;

/// The lengths that a writer chooses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EditLengths {
    Any,
    /// One batch carries many of them.
    Tiny,
}

impl EditLengths {
    fn random(self) -> usize {
        match pick(0..40) {
            _ if self == Self::Tiny => pick(1..100),
            0 => LARGE_EDIT_BYTES,
            1..8 => pick(1..9) * 4096,
            _ => 1 + (pick(0..128 << 10) >> pick(0..10)),
        }
    }
}

impl NewBytes {
    pub fn random(lengths: EditLengths) -> Self {
        Self {
            record: pick(0..u64::MAX),
            len: lengths.random(),
        }
    }

    fn to_vec(self) -> Vec<u8> {
        let mut bytes =
            Contents::ALL[self.record as usize % Contents::ALL.len()].bytes(self.record, self.len);
        if let Some(start) = bytes.get_mut(..records::SMALL_BYTES) {
            start.copy_from_slice(&records::record_bytes(self.record, false));
        }
        bytes
    }
}

/// The directory and the name.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap()
}

pub fn type_letter(path: &str) -> char {
    split(path).1.chars().next().unwrap()
}

/// A path in an existing directory.
pub fn random_path(state: &BranchState, letter: char) -> String {
    if letter == 'f' && pick(0..4) == 0 {
        return HOT_PATH.into();
    }
    let dirs = Vec::from_iter(state.paths().into_keys().filter(|path| type_letter(path) == 'd'));
    let dir = dirs.get(pick(0..2 * dirs.len() + 1)).map_or("", String::as_str);
    format!("{dir}/{letter}{}", pick(0..if letter == 'f' { 5 } else { 2 }))
}

pub fn random_letter() -> char {
    ['d', 's'].get(pick(0..10)).copied().unwrap_or('f')
}

fn permissions_of(id: FileId) -> u32 {
    id as u32 & 0o777
}

impl Change {
    pub fn creation() -> Self {
        Self::Create {
            id: pick(1..u64::MAX),
        }
    }

    /// The change may be impossible.
    pub fn random(state: &BranchState, path: &str, lengths: EditLengths) -> Self {
        let Some(inode) = state.at(path) else {
            return Self::creation();
        };
        let other = random_path(state, type_letter(path));
        match pick(0..24) {
            0..2 => Self::Remove,
            2..4 => Self::LinkTo(other),
            4..7 => Self::RenameTo(other, RenameFlags::empty()),
            7 => Self::RenameTo(other, [RenameFlags::NOREPLACE, RenameFlags::EXCHANGE][pick(0..2)]),
            8 => Self::SetMode(inode.mode & libc::S_IFMT | pick(0..=0o777)),
            9 => Self::SetXattr((pick(0..3) > 0).then(|| vec![pick(0..=u8::MAX); pick(0..4)])),
            _ => Self::Edit(ByteEdit::random(state, path, lengths)),
        }
    }

    /// `None` if Linux would refuse the change, or if the branch would grow too large.
    pub fn apply(&self, before: &BranchState, path: &str) -> Option<BranchState> {
        let (mut state, found, letter) = (before.clone(), before.resolve(path), type_letter(path));
        let mut set_name = |path: &str, id: Option<FileId>| {
            let (dir, name) = split(path);
            let entries = &mut state.edit(before.resolve(dir)?).entries;
            entries.remove(name);
            entries.extend(id.map(|id| (name.to_owned(), id)));
            Some(())
        };
        let is_free = |path| before.resolve(path).is_none() && before.paths().len() < PATHS_MAX;
        let is_leaf = |path| before.at(path).is_none_or(|inode| inode.entries.is_empty());
        match self {
            Self::Create { id } if is_free(path) => {
                set_name(path, Some(*id))?;
                let (mode, bytes) = match letter {
                    'd' => (libc::S_IFDIR | 0o777, Vec::new()),
                    's' => (libc::S_IFLNK | 0o777, id.to_string().into()),
                    _ => (libc::S_IFREG | permissions_of(*id), Vec::new()),
                };
                let inode = ModelInode {
                    mode,
                    bytes: bytes.into(),
                    ..ModelInode::default()
                };
                state.0.insert(*id, inode.into());
            }
            Self::Remove if found.is_some() && is_leaf(path) => set_name(path, None)?,
            Self::LinkTo(to) if letter != 'd' && is_free(to) => set_name(to, Some(found?))?,
            Self::RenameTo(to, flags) if !to.starts_with(path) && !path.starts_with(to.as_str()) => {
                let left = match (before.resolve(to), *flags) {
                    (target, _) if target == found => return None,
                    (target, RenameFlags::EXCHANGE) => Some(target?),
                    (Some(_), RenameFlags::NOREPLACE) => return None,
                    _ => is_leaf(to).then_some(None)?,
                };
                set_name(to, Some(found?))?;
                set_name(path, left)?;
            }
            Self::SetMode(mode) if letter != 's' => state.edit(found?).mode = *mode,
            Self::SetXattr(value) if letter != 's' && before.at(path)?.xattr != *value => {
                state.edit(found?).xattr.clone_from(value);
            }
            Self::Edit(edit) if letter == 'f' => {
                let bytes = Arc::make_mut(&mut state.edit(found?).bytes);
                edit.apply(before, found?, bytes)
                    .filter(|()| bytes.len() <= FILE_BYTES_MAX)?;
            }
            _ => return None,
        }
        Some(state)
    }

    /// Returns the file if the change has opened one for writing.
    pub fn call(&self, root: &KernelFile, top: &str, path: &str) -> io::Result<Option<KernelFile>> {
        let (path, letter) = (&format!("{top}{path}"), type_letter(path));
        let (dir, name) = split(path);
        let dir = || root.open_file(dir, OFlags::DIRECTORY);
        match self {
            Self::Create { .. } if letter == 'd' => dir()?.make_dir(name)?,
            Self::Create { id } if letter == 's' => dir()?.symlink(name, &id.to_string())?,
            Self::Create { id } => {
                root.open(
                    path,
                    OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY,
                    permissions_of(*id),
                )?;
            }
            Self::Remove if letter == 'd' => dir()?.remove(name, AtFlags::REMOVEDIR)?,
            Self::Remove => dir()?.remove(name, AtFlags::empty())?,
            Self::LinkTo(to) => root.link(path, &format!("{top}{to}"))?,
            Self::RenameTo(to, flags) => root.rename(path, &format!("{top}{to}"), *flags)?,
            Self::SetMode(mode) => root.set_mode(path, *mode)?,
            Self::SetXattr(value) => root.set_xattr(path, XATTR_NAME, value.as_deref())?,
            Self::Edit(edit) => return edit.call(root, top, path).map(Some),
        }
        Ok(None)
    }
}

impl ByteEdit {
    pub fn random(state: &BranchState, path: &str, lengths: EditLengths) -> Self {
        let size = state.at(path).map_or(0, |file| file.bytes.len());
        let (offset, len) = (pick(0..size + size / 4 + 4096), lengths.random());
        let offset = [offset, offset / 4096 * 4096][pick(0..2)];
        match pick(0..16) {
            0..2 => Self::Append(NewBytes::random(lengths)),
            2..4 => Self::SetLen(offset),
            4 => Self::SetLen(size + len),
            5 => Self::Empty,
            6..8 => {
                let keep = FallocateFlags::KEEP_SIZE;
                let flags = [
                    FallocateFlags::empty(),
                    keep,
                    keep | FallocateFlags::PUNCH_HOLE,
                    FallocateFlags::ZERO_RANGE,
                ];
                Self::Allocate {
                    flags: flags[pick(0..flags.len())],
                    offset,
                    len,
                }
            }
            8..10 => {
                let source = random_path(state, 'f');
                let source_size = state.at(&source).map_or(0, |source| source.bytes.len());
                let from = pick(0..2) * pick(0..=source_size);
                Self::Copy {
                    source,
                    from,
                    to: pick(0..2) * offset,
                    len: source_size - from,
                }
            }
            _ => Self::Write(offset, NewBytes::random(lengths)),
        }
    }

    fn apply(&self, before: &BranchState, id: FileId, bytes: &mut Vec<u8>) -> Option<()> {
        let size = bytes.len();
        let mut write = |offset: usize, new: &[u8]| {
            bytes.extend_from_slice(&vec![0; (offset + new.len()).saturating_sub(size)]);
            bytes[offset..][..new.len()].copy_from_slice(new);
        };
        match *self {
            Self::Write(offset, new) => write(offset, &new.to_vec()),
            Self::Append(new) => write(size, &new.to_vec()),
            Self::SetLen(len) => {
                write(len, &[]);
                bytes.truncate(len);
            }
            Self::Empty => bytes.clear(),
            Self::Allocate { flags, offset, len } => {
                if flags.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE) {
                    write(offset, &vec![0; len]);
                } else {
                    write(offset + len, &[]);
                }
                if flags.contains(FallocateFlags::KEEP_SIZE) {
                    bytes.truncate(size);
                }
            }
            Self::Copy {
                ref source,
                from,
                to,
                len,
            } => {
                let source = before.resolve(source).filter(|source| *source != id && len > 0)?;
                write(to, &before.0[&source].bytes[from..][..len]);
            }
        }
        Some(())
    }

    fn call(&self, root: &KernelFile, top: &str, path: &str) -> io::Result<KernelFile> {
        let flags = match self {
            Self::Append(_) => OFlags::APPEND,
            Self::Empty => OFlags::TRUNC,
            _ => OFlags::empty(),
        };
        let file = root.open_file(path, flags | OFlags::WRONLY)?;
        match *self {
            Self::Write(offset, new) => {
                repeat(new.len, |done| {
                    file.write_at(&new.to_vec()[done..], (offset + done) as u64)
                })?;
            }
            Self::Append(new) => repeat(new.len, |done| file.append(&new.to_vec()[done..]))?,
            Self::SetLen(len) => file.set_len(len as u64)?,
            Self::Empty => {}
            Self::Allocate { flags, offset, len } => file.allocate(flags, offset as u64, len as u64)?,
            Self::Copy {
                ref source,
                from,
                to,
                len,
            } => {
                let source = root.open_file(&format!("{top}{source}"), OFlags::RDONLY)?;
                repeat(len, |done| {
                    let [from, to, len] = [from + done, to + done, len - done].map(|bytes| bytes as u64);
                    Ok(file.copy_from(&source, from, to, len)? as usize)
                })?;
            }
        }
        Ok(file)
    }
}

/// Repeats a call that may do only a part of `len` bytes.
fn repeat(len: usize, call: impl Fn(usize) -> io::Result<usize>) -> io::Result<()> {
    let mut done = 0;
    while done < len {
        match call(done)? {
            // The source of a copy has lost its end.
            0 => return Err(io::Error::from_raw_os_error(libc::EIO)),
            bytes => done += bytes,
        }
    }
    Ok(())
}

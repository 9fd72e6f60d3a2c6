//! The files of one branch at one moment.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;

use bramble_tests::consistency::mount::OpenFile;
use rustix::fs::OFlags;

use crate::kernel::KernelFile;

pub const XATTR_NAME: &str = "user.note";
pub const TOP: FileId = 0;

/// The model's own number of an inode.
pub type FileId = u64;

#[derive(Clone, Default)]
pub struct ModelInode {
    /// With the type.
    pub mode: u32,
    pub xattr: Option<Vec<u8>>,
    /// The contents, or the target of a symbolic link.
    pub bytes: Arc<Vec<u8>>,
    pub entries: BTreeMap<String, FileId>,
}

/// A removed inode stays, because a reader may have it open.
#[derive(Clone)]
pub struct BranchState(pub BTreeMap<FileId, Arc<ModelInode>>);

/// All that a program can learn about a path.
#[derive(Clone, PartialEq, Eq)]
pub struct ListedFile {
    pub mode: u32,
    pub links: u32,
    pub xattr: Option<Vec<u8>>,
    pub bytes: Arc<Vec<u8>>,
}

/// By the path below the branch, such as `/d0/f1`.
pub type Listing = BTreeMap<String, ListedFile>;

impl fmt::Debug for ListedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            mode,
            links,
            xattr,
            bytes,
        } = self;
        let (len, sum) = (bytes.len(), crc32fast::hash(bytes));
        write!(
            f,
            "mode {mode:o}, {links} links, xattr {xattr:?}, {len} bytes with the sum {sum:08x}"
        )
    }
}

impl ModelInode {
    pub fn is(&self, kind: u32) -> bool {
        self.mode & libc::S_IFMT == kind
    }
}

impl BranchState {
    pub fn empty() -> Self {
        let top = ModelInode {
            mode: libc::S_IFDIR,
            ..ModelInode::default()
        };
        Self([(TOP, Arc::new(top))].into())
    }

    pub fn resolve(&self, path: &str) -> Option<FileId> {
        path.split('/')
            .skip(1)
            .try_fold(TOP, |dir, name| self.0[&dir].entries.get(name).copied())
    }

    pub fn at(&self, path: &str) -> Option<&ModelInode> {
        Some(&self.0[&self.resolve(path)?])
    }

    pub fn edit(&mut self, id: FileId) -> &mut ModelInode {
        Arc::make_mut(self.0.get_mut(&id).unwrap())
    }

    pub fn has_name(&self, id: FileId) -> bool {
        self.0.contains_key(&id) && self.links(id) > 0
    }

    pub fn links(&self, id: FileId) -> u32 {
        let entries = self.0.values().flat_map(|dir| dir.entries.values());
        let (names, inode) = (entries.filter(|named| **named == id).count(), &self.0[&id]);
        let below = inode
            .entries
            .values()
            .filter(|child| self.0[child].is(libc::S_IFDIR));
        (if inode.is(libc::S_IFDIR) {
            2 * names + below.count()
        } else {
            names
        }) as u32
    }

    pub fn paths(&self) -> BTreeMap<String, FileId> {
        let (mut paths, mut unread) = (BTreeMap::new(), vec![(String::new(), TOP)]);
        while let Some((path, dir)) = unread.pop() {
            let entries = self.0[&dir]
                .entries
                .iter()
                .map(|(name, id)| (format!("{path}/{name}"), *id));
            unread.extend(entries.clone());
            paths.extend(entries);
        }
        paths
    }

    pub fn listing(&self) -> Listing {
        let describe = |id| {
            let inode: &ModelInode = &self.0[&id];
            ListedFile {
                mode: inode.mode,
                links: self.links(id),
                xattr: inode.xattr.clone(),
                bytes: inode.bytes.clone(),
            }
        };
        self.paths()
            .into_iter()
            .map(|(path, id)| (path, describe(id)))
            .collect()
    }
}

pub fn names_in(root: &KernelFile, dir: &str) -> io::Result<Vec<String>> {
    let mut names = root.open_file(dir, OFlags::DIRECTORY)?.list()?;
    names.retain(|name| !name.starts_with('.'));
    Ok(names)
}

/// Reads everything below `top`. Nobody may change it meanwhile.
pub fn read_listing(root: &KernelFile, top: &str) -> io::Result<Listing> {
    let (mut listing, mut unread) = (Listing::new(), vec![String::new()]);
    while let Some(dir) = unread.pop() {
        for name in names_in(root, &format!("{top}{dir}"))? {
            let (path, whole_path) = (format!("{dir}/{name}"), &format!("{top}{dir}/{name}"));
            let attributes = root.stat(whole_path)?;
            let bytes = match attributes.mode & libc::S_IFMT {
                libc::S_IFREG => root.open(whole_path, OFlags::RDONLY, 0)?.read_all()?,
                libc::S_IFLNK => root.read_link(whole_path)?,
                _ => Vec::new(),
            };
            if attributes.is_dir() {
                unread.push(path.clone());
            } else {
                assert_eq!(
                    attributes.size,
                    bytes.len() as u64,
                    "invariant 4: the size of {whole_path}"
                );
            }
            let file = ListedFile {
                mode: attributes.mode,
                links: attributes.links,
                xattr: root.xattr(whole_path, XATTR_NAME)?,
                bytes: bytes.into(),
            };
            assert!(
                listing.insert(path, file).is_none(),
                "a listing has {whole_path} twice"
            );
        }
    }
    Ok(listing)
}

/// One line for each path that differs.
pub fn differences(found: &Listing, expected: &Listing) -> String {
    let paths = found
        .keys()
        .chain(expected.keys().filter(|path| !found.contains_key(*path)));
    let wrong = paths.filter(|path| found.get(*path) != expected.get(*path));
    let lines = wrong.map(|path| format!("\n  {path}: {:?}, not {:?}", found.get(path), expected.get(path)));
    Vec::from_iter(lines).concat()
}

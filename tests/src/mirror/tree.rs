//! A recursive watcher that works like lsyncd: it knows a path for each watch, believes removals, and moves its copies.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TreeItem {
    Directory,
    Symlink(PathBuf),
    File { mode: u32, text: String },
}

pub(super) type TreeItems = BTreeMap<PathBuf, TreeItem>;
/// ext4 reuses inode numbers.
type FileIdentity = (u64, Option<SystemTime>);

fn identity(found: &Metadata) -> FileIdentity {
    (found.ino(), found.created().ok())
}

fn read_item(path: &Path) -> io::Result<(TreeItem, Option<FileIdentity>)> {
    let kind = path.symlink_metadata()?.file_type();
    if kind.is_dir() {
        return Ok((TreeItem::Directory, None));
    }
    if kind.is_symlink() {
        return Ok((TreeItem::Symlink(fs::read_link(path)?), None));
    }
    let (mut file, mut text) = (File::open(path)?, String::new());
    file.read_to_string(&mut text)?;
    let found = file.metadata()?;
    Ok((
        TreeItem::File {
            mode: found.mode(),
            text,
        },
        Some(identity(&found)),
    ))
}

/// Everything below `top`, which must not change meanwhile.
pub(super) fn read_tree(top: &Path) -> TreeItems {
    let (mut items, mut directories) = (TreeItems::new(), vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(top.join(&directory)).unwrap() {
            let path = directory.join(entry.unwrap().file_name());
            let (item, _) = read_item(&top.join(&path)).unwrap();
            if item == TreeItem::Directory {
                directories.push(path.clone());
            }
            items.insert(path, item);
        }
    }
    items
}

struct TreeEvent {
    watch: i32,
    kind: ReadFlags,
    cookie: u32,
    name: String,
}

pub(super) struct TreeMirror {
    pub(super) top: PathBuf,
    inotify: OwnedFd,
    watches: HashMap<i32, PathBuf>,
    copies: BTreeMap<PathBuf, (TreeItem, Option<FileIdentity>)>,
    events: VecDeque<TreeEvent>,
    /// The cookie of the last moved_from, and the copy that it has removed.
    moving: Option<(u32, (TreeItem, Option<FileIdentity>))>,
    /// The path of the last event, if that was moved_to.
    arrived: Option<PathBuf>,
}

impl TreeMirror {
    /// Watches the directory `in`.
    pub(super) fn new(top: PathBuf) -> Self {
        let mut mirror = Self {
            top,
            inotify: inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap(),
            watches: HashMap::new(),
            copies: BTreeMap::new(),
            events: VecDeque::new(),
            moving: None,
            arrived: None,
        };
        mirror.copy(Path::new("in"));
        mirror
    }

    pub(super) fn items(&self) -> TreeItems {
        self.copies
            .iter()
            .map(|(path, (item, _))| (path.clone(), item.clone()))
            .collect()
    }

    /// Queues the new events, and describes them.
    pub(super) fn receive(&mut self) -> Vec<String> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let (mut reader, mut lines) = (Reader::new(&self.inotify, &mut buffer), Vec::new());
        while let Ok(event) = reader.next() {
            if let Some(name) = event.file_name() {
                let (watch, kind, name) = (event.wd(), event.events(), name.to_str().unwrap().to_owned());
                assert!(!name.starts_with('.'), "an event has the invented name {name}");
                lines.push(format!(
                    "    {watch} {:?} {name} {kind:?}",
                    self.watches.get(&watch)
                ));
                self.events.push_back(TreeEvent {
                    watch,
                    kind,
                    cookie: event.cookie(),
                    name,
                });
            }
        }
        lines
    }

    pub(super) fn follow_events(&mut self) {
        while let Some(TreeEvent {
            watch,
            kind,
            cookie,
            name,
        }) = self.events.pop_front()
        {
            let Some(path) = self.watches.get(&watch).map(|directory| directory.join(name)) else {
                continue;
            };
            let arrived = std::mem::replace(
                &mut self.arrived,
                kind.contains(ReadFlags::MOVED_TO).then(|| path.clone()),
            );
            let moved = self
                .moving
                .take()
                .filter(|(moved, _)| *moved == cookie && cookie != 0);
            if kind.intersects(ReadFlags::DELETE | ReadFlags::MOVED_FROM) {
                self.moving = self.copies.remove(&path).map(|copy| (cookie, copy));
                self.copies.retain(|other, _| !other.starts_with(&path));
                for (watch, _) in self.watches.extract_if(|_, other| other.starts_with(&path)) {
                    // The kernel has already ended the watch of a removed directory.
                    let _ = inotify::remove_watch(&self.inotify, watch);
                }
                // Linux reports an exchange as a move to a name, and a move away from it.
                if kind.contains(ReadFlags::MOVED_FROM) && arrived.as_ref() == Some(&path) {
                    self.copy(&path);
                }
            } else if let Some((_, copy)) = moved
                && self
                    .top
                    .join(&path)
                    .symlink_metadata()
                    .is_ok_and(|found| Some(identity(&found)) == copy.1)
            {
                self.copies.retain(|other, _| !other.starts_with(&path));
                self.copies.insert(path, copy);
            } else if kind != ReadFlags::ATTRIB | ReadFlags::ISDIR {
                self.copy(&path);
            }
        }
    }

    /// After a failure, the path has changed again. That change has its own event.
    fn copy(&mut self, path: &Path) {
        self.copies.retain(|other, _| !other.starts_with(path));
        let source = self.top.join(path);
        let Ok(copy) = read_item(&source) else {
            return;
        };
        self.copies.insert(path.to_owned(), copy);
        let events = WatchFlags::ATTRIB
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::MOVE
            | WatchFlags::MOVE_SELF;
        if let Ok(watch) = inotify::add_watch(&self.inotify, &source, events | WatchFlags::ONLYDIR) {
            self.watches.insert(watch, path.to_owned());
            for entry in fs::read_dir(source).into_iter().flatten().map_while(Result::ok) {
                self.copy(&path.join(entry.file_name()));
            }
        }
    }
}

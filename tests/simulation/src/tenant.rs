//! A program that changes files without fsync, in the directories for which the administrator runs commands.

use std::io;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::history::now_us;
use bramble_tests::consistency::mount::{OpenFile, ProgramHost};
use raftstore::meta::ADOPTION_ROWS_MAX;
use rand::RngExt as _;
use rustix::fs::{AtFlags, OFlags, RenameFlags};

use crate::{os, records};

/// Changes around one command.
const BURST_CHANGES: usize = 6;

/// Opens a directory, and creates it first if necessary.
pub fn enter(parent: &(dyn OpenFile + 'static), name: &str) -> io::Result<Box<dyn OpenFile>> {
    parent.open_dir(name).or_else(|_| {
        // Another node may be faster.
        let _ = parent.make_dir(name);
        parent.open_dir(name)
    })
}

pub fn create(dir: &dyn OpenFile, path: &str) -> io::Result<Box<dyn OpenFile>> {
    dir.open(path, OFlags::CREATE | OFlags::TRUNC | OFlags::WRONLY, 0o644)
}

pub fn read_file(dir: &dyn OpenFile, path: &str) -> io::Result<Vec<u8>> {
    dir.open(path, OFlags::RDONLY, 0)?.read_all()
}

/// Whether the node has kept its mount and its session since it opened `file` for writing. Then it has lost no change.
pub fn has_kept_session(file: &dyn OpenFile) -> bool {
    file.write_at(b"x", 0).is_ok()
}

pub struct Tenant {
    node: usize,
    /// The directory that contains all sites.
    top: Box<dyn OpenFile>,
    /// Of its directories: one in each site, and one beside them.
    name: String,
    /// A file beside the sites, as a database has. No command may make its fsync fail.
    beside: Box<dyn OpenFile>,
    opened_us: u64,
    /// The paths that confirmed renames have given to files.
    moved: Vec<String>,
}

impl Tenant {
    pub fn new(host: &dyn ProgramHost, node: usize, top: &str) -> io::Result<Self> {
        let (name, opened_us) = (format!("node{node}"), now_us());
        let top = enter(&*host.open("", OFlags::RDONLY | OFlags::DIRECTORY)?, top)?;
        let beside = create(&*enter(&*top, &name)?, "beside")?;
        Ok(Self {
            node,
            top,
            name,
            beside,
            opened_us,
            moved: Vec::new(),
        })
    }

    /// Opens its directory in a site. A command needs no lease of that directory.
    pub fn enter(&self, site: &str) -> io::Result<Box<dyn OpenFile>> {
        enter(&*enter(&*self.top, site)?, &self.name)
    }

    /// Gives the site so many files that it becomes a project in steps.
    pub fn enlarge(&self, site: &str) -> io::Result<()> {
        let dir = enter(&*self.top, site)?;
        (0..ADOPTION_ROWS_MAX).try_for_each(|name| create(&*dir, &name.to_string()).map(drop))
    }

    /// Changes `dir`, its directory in `site`. `stays` says that no command will remove or restore the site.
    pub fn burst(&mut self, dir: &dyn OpenFile, site: &str, stays: bool) {
        for change in 0..BURST_CHANGES {
            // A command can take the directory away at any time, or put a border around it.
            let _ = if stays {
                self.cross_border(site, change)
            } else {
                random_change(dir)
            };
            sleep(Duration::from_millis(os::random(|rng| {
                rng.random_range(0..200) >> rng.random_range(0..6)
            })));
        }
    }

    /// Moves a new file out of the site or into it, in turns.
    pub fn cross_border(&mut self, site: &str, change: usize) -> io::Result<()> {
        let outside = format!("{}/{site}-{change}", self.name);
        let mut paths = [format!("{site}/{outside}"), outside];
        paths.rotate_left(change % 2);
        let [from, to] = paths;
        create(&*self.top, &from)?;
        self.top.rename(&from, &to, RenameFlags::empty())?;
        self.moved.push(to);
        Ok(())
    }

    /// Must run after the last fault.
    pub fn verify(&self, host: &dyn ProgramHost) {
        // The model decides whether a fault explains a failed fsync.
        if has_kept_session(&*self.beside)
            && records::sync(host, self.node, &*self.beside, self.opened_us).is_ok()
        {
            for path in &self.moved {
                let error = self.top.open(path, OFlags::RDONLY, 0).err();
                assert!(
                    error.is_none(),
                    "invariant 11: the rename to {path} was taken back: {error:?}"
                );
            }
        }
    }
}

fn random_change(dir: &dyn OpenFile) -> io::Result<()> {
    let [kind, name, other] = os::random(|rng| [6, 3, 3].map(|count| rng.random_range(0..count)));
    let (name, other) = (name.to_string(), other.to_string());
    match kind {
        0 => dir.remove(&name, AtFlags::empty()),
        1 => dir.rename(&name, &other, RenameFlags::empty()),
        2 => dir
            .make_dir("dir")
            .or_else(|_| dir.remove("dir", AtFlags::REMOVEDIR)),
        _ => create(dir, &name)?.write_all(b"unsynced"),
    }
}

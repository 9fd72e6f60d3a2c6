//! An fsck for tests: checks that the rows of the metadata agree, whatever operations were applied.
//!
//! The random tests of `apply` and the simulation call [`broken_rules`]. It reads all rows, computes again
//! what `apply` maintains step by step (link counts, chunk references, the lists of orphans and locks), and
//! compares. Work that takes many log entries may be half done, so some rules allow for the rows that it has
//! not reached.
//!
//! A *project* is a directory tree whose use is counted, such as a volume. An *adoption* is turning a
//! directory into a project, and a *dissolving* project is becoming a plain directory again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::kv::{KvError, Read, prefix_range};
use crate::meta::accounts::SpaceTally;
use crate::meta::history;
use crate::meta::keys::{self, Table};
use crate::meta::tables::{self, NamedEntry};
use crate::meta::volume_tables;
use crate::meta::{
    CROSS_PROJECT_NAMES_LEVEL, ChunkId, FileKind, Ino, Inode, Lock, NO_PROJECT, ProjectId, ProjectKind,
    ROOT_INO, Reader, SessionId, Source, Suspension, VolumeHold, value,
};

/// Checks the whole state. Returns a sentence for each inconsistency. Keeps all inodes in memory, so it is
/// only for tests.
pub fn broken_rules(reader: &Reader) -> Result<Vec<String>, KvError> {
    let kv = reader.kv();
    let mut check = Check {
        kv,
        inodes: BTreeMap::new(),
        unnamed: volume_tables::doomed(kv, 0, usize::MAX)?.into_iter().collect(),
        broken: super::check_history::broken_rules(kv)?,
    };

    check
        .unnamed
        .extend(history::copies(kv)?.iter().map(|copy| copy.root));

    for pair in kv.scan(prefix_range(&keys::table(Table::Inode)), false) {
        let (key, coded) = pair?;
        let inode = value::decode_inode(&coded)?;
        check.rule(keys::inode(inode.ino) == key, || {
            format!("inode {} has the wrong key", inode.ino)
        });
        check.inodes.insert(inode.ino, inode);
    }

    // The inodes of a dissolving project count as plain ones, also while they still have its number.
    for project in dissolving(kv)? {
        for inode in check.inodes.values_mut().filter(|inode| inode.project == project) {
            inode.project = NO_PROJECT;
        }
    }

    check.entries()?;
    check.cross_project_names()?;
    check.orphans()?;
    check.extents()?;
    check.walks()?;
    check.xattrs()?;
    check.sessions()?;
    check.projects()?;
    check.volumes()?;
    if let Err(error) = SpaceTally::read(kv)?.check() {
        check.broken.push(error.to_string());
    }
    Ok(check.broken)
}

/// All keys of a table, with their decoded values.
pub(super) fn rows<T: DeserializeOwned>(kv: &dyn Read, table: Table) -> Result<Vec<(Bytes, T)>, KvError> {
    let row = |pair: Result<(Bytes, Bytes), KvError>| {
        let (key, coded) = pair?;
        let decoded = value::decode(&format!("a row of {table:?}"), &coded)?;
        Ok((key, decoded))
    };
    kv.scan(prefix_range(&keys::table(table)), false)
        .map(row)
        .collect()
}

pub(super) fn dissolving(kv: &dyn Read) -> Result<Vec<ProjectId>, KvError> {
    let mut projects = volume_tables::projects(kv)?;
    projects.retain(|project| project.kind == ProjectKind::Dissolving);
    Ok(projects.iter().map(|project| project.id).collect())
}

/// The number at byte `at` of a key. A key that is too short gives `u64::MAX`.
fn part(key: &[u8], at: usize) -> u64 {
    keys::u64_at(key, at).unwrap_or(u64::MAX)
}

struct Check<'a> {
    kv: &'a dyn Read,
    inodes: BTreeMap<Ino, Inode>,
    /// Directories with contents and without a name: they are being removed or copied.
    unnamed: BTreeSet<Ino>,
    broken: Vec<String>,
}

impl Check<'_> {
    fn rule(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.broken.push(what());
        }
    }

    /// Also finds the inodes that snapshots show.
    fn find(&self, ino: Ino) -> Result<Option<Inode>, KvError> {
        match history::split_ino(ino) {
            Some(_) => tables::inode(self.kv, ino),
            None => Ok(self.inodes.get(&ino).cloned()),
        }
    }

    /// Checks that the state lists exactly the hard links from one project to files of another, unless a row
    /// scan is still searching for them.
    fn cross_project_names(&mut self) -> Result<(), KvError> {
        let is_searching = self
            .kv
            .get(&keys::of_project(Table::RowScan, NO_PROJECT))?
            .is_some();
        if is_searching || tables::feature_level(self.kv)? < CROSS_PROJECT_NAMES_LEVEL {
            return Ok(());
        }

        let project_of = |ino| self.inodes.get(&ino).map_or(NO_PROJECT, |inode| inode.project);
        let mut expected = BTreeSet::new();
        for (key, entry) in rows::<NamedEntry>(self.kv, Table::EntryByCookie)? {
            let project = project_of(part(&key, 1));
            if project != NO_PROJECT && entry.kind != FileKind::Directory && project_of(entry.ino) != project
            {
                let listed = keys::cross_project_name(project, part(&key, 1), part(&key, 9));
                let is_unread =
                    volume_tables::awaits_adoption(self.kv, project, part(&key, 1), part(&key, 9))?;
                if !is_unread || self.kv.get(&listed)?.is_some() {
                    expected.insert(listed);
                }
            }
        }

        let mut listed = rows::<()>(self.kv, Table::CrossProjectFiles)?;
        for project in dissolving(self.kv)? {
            listed.retain(|(key, ())| !key.starts_with(&keys::of_project(Table::CrossProjectFiles, project)));
        }

        self.rule(listed.iter().map(|(key, ())| key).eq(&expected), || {
            "the list of cross-project names differs from the entries".into()
        });
        Ok(())
    }

    /// Checks that both tables of entries match, and that link counts and parents are right.
    fn entries(&mut self) -> Result<(), KvError> {
        let by_name = rows::<crate::meta::Dirent>(self.kv, Table::EntryByName)?;
        let by_cookie = rows::<NamedEntry>(self.kv, Table::EntryByCookie)?;
        self.rule(by_name.len() == by_cookie.len(), || {
            "the two tables of entries differ in length".into()
        });
        let mut links: BTreeMap<Ino, u32> = BTreeMap::new();
        let mut subdirectories: BTreeMap<Ino, u32> = BTreeMap::new();
        let mut sizes: BTreeMap<Ino, u64> = BTreeMap::new();
        for (key, entry) in by_name {
            let parent = part(&key, 1);
            let name = key.slice(9..);
            let twin: Option<NamedEntry> = self
                .kv
                .get(&keys::entry_by_cookie(parent, entry.cookie))?
                .map(|coded| value::decode("an entry", &coded))
                .transpose()?;
            let expected = NamedEntry {
                name: name.clone(),
                ino: entry.ino,
                kind: entry.kind,
            };
            self.rule(twin == Some(expected), || {
                format!("entry {name:?} of {parent} differs by cookie")
            });
            *links.entry(entry.ino).or_default() += 1;
            *sizes.entry(parent).or_default() += 1;
            let kind = self.find(entry.ino)?.map(|inode| inode.kind);
            self.rule(kind == Some(entry.kind), || {
                format!("entry {name:?} of {parent} is a {kind:?}")
            });
            if entry.kind == FileKind::Directory {
                *subdirectories.entry(parent).or_default() += 1;
                let up = self.find(entry.ino)?.map(|inode| inode.parent);
                self.rule(up == Some(parent), || {
                    format!("directory {} has the parent {up:?}", entry.ino)
                });
            }
            let next = self
                .inodes
                .get(&parent)
                .filter(|inode| inode.nlink > 0)
                .map(|inode| inode.next_cookie);
            self.rule(next > Some(entry.cookie), || {
                format!("entry {name:?} of {parent} has a cookie to come")
            });
        }

        for (ino, inode) in self.inodes.clone() {
            let found = links.get(&ino).copied().unwrap_or(0);
            if inode.kind == FileKind::Directory {
                let below = subdirectories.get(&ino).copied().unwrap_or(0);
                let named = found == 1 || ino == ROOT_INO || self.unnamed.contains(&ino);
                let expected = if named { 2 + below } else { 0 };
                self.rule(inode.nlink == expected, || {
                    format!("directory {ino} has {} links", inode.nlink)
                });
                let size = sizes.get(&ino).copied().unwrap_or(0);
                self.rule(inode.size == size, || {
                    format!("directory {ino} has the size {}", inode.size)
                });
                self.rule(self.leads_to_root(ino), || {
                    format!("directory {ino} is not below the root")
                });
            } else {
                self.rule(inode.nlink == found, || {
                    format!("inode {ino} has {} links", inode.nlink)
                });
            }
        }
        Ok(())
    }

    /// Whether the parents of a directory lead to the root, or to the top of a tree without a name. A removed
    /// directory must have no parent.
    fn leads_to_root(&self, ino: Ino) -> bool {
        let mut at = ino;
        for _ in 0..=self.inodes.len() {
            match self.inodes.get(&at) {
                Some(inode) if inode.nlink == 0 => return at == ino && inode.parent == 0,
                Some(_) if at == ROOT_INO => return true,
                Some(inode) if self.unnamed.contains(&at) => return inode.parent == 0,
                Some(inode) => at = inode.parent,
                None => return false,
            }
        }
        false
    }

    /// Checks that the orphans are exactly the inodes without links.
    fn orphans(&mut self) -> Result<(), KvError> {
        let found: BTreeSet<Ino> = rows::<()>(self.kv, Table::Orphan)?
            .iter()
            .map(|(key, ())| part(key, 1))
            .collect();
        let expected: BTreeSet<Ino> = self
            .inodes
            .values()
            .filter(|inode| inode.nlink == 0)
            .map(|inode| inode.ino)
            .collect();
        self.rule(found == expected, || {
            format!("orphans are {found:?}, should be {expected:?}")
        });
        Ok(())
    }

    /// Checks extents and chunk references.
    fn extents(&mut self) -> Result<(), KvError> {
        let mut refs = super::check_history::chunk_refs(self.kv)?;
        let mut last = (0, 0);
        for (key, row) in rows::<tables::ExtentValue>(self.kv, Table::Extent)? {
            let ino = part(&key, 1);
            let end = part(&key, 9);
            let start = end.checked_sub(row.len);
            self.rule(row.len > 0 && start.is_some(), || {
                format!("extent of {ino} has the length {}", row.len)
            });
            self.rule(last.0 != ino || start >= Some(last.1), || {
                format!("extents of {ino} overlap at {end}")
            });
            last = (ino, end);
            let file = self
                .inodes
                .get(&ino)
                .filter(|inode| inode.kind == FileKind::Regular);
            let size = file.map(|inode| inode.size);
            self.rule(size.is_some(), || format!("extent of {ino}, which is no file"));
            if let Source::Chunk { id, .. } = row.source {
                let sum = refs.entry((id, ino)).or_default();
                *sum = sum.saturating_add(row.len);
                self.rule(Some(end) <= size, || {
                    format!("an extent of {ino} has bytes behind the end")
                });
            }
        }

        let mut counted = BTreeMap::new();
        for (key, bytes) in rows::<u64>(self.kv, Table::ChunkRef)? {
            counted.insert(
                (
                    ChunkId {
                        session: part(&key, 1),
                        seq: part(&key, 9),
                    },
                    part(&key, 17),
                ),
                bytes,
            );
        }

        self.rule(counted == refs, || {
            format!("chunk references are {counted:?}, should be {refs:?}")
        });
        Ok(())
    }

    /// Checks that removals and recounts have left no row behind their position.
    fn walks(&mut self) -> Result<(), KvError> {
        if let Some((directory, cookie)) = volume_tables::prune_position(self.kv)? {
            let first = tables::list(self.kv, directory, 0, 1)?;
            let holds =
                self.unnamed.contains(&directory) && first.iter().all(|item| item.entry.cookie > cookie);
            self.rule(holds, || {
                format!("the removal cannot continue at {cookie} of {directory}")
            });
        }

        let recounts = volume_tables::recounts(self.kv)?;
        for (key, _) in rows::<u64>(self.kv, Table::UncountedFile)? {
            let holds = recounts.iter().any(|recount| {
                recount.has_list()
                    && recount.next_key.get(1..5) == key.get(1..5)
                    && (recount.is_adoption() || key >= recount.next_key)
            });
            self.rule(holds, || format!("no recount will reach inode {}", part(&key, 5)));
        }
        Ok(())
    }

    /// Checks that `has_xattrs` is set for exactly the inodes with extended attributes.
    fn xattrs(&mut self) -> Result<(), KvError> {
        let found: BTreeSet<Ino> = rows::<Bytes>(self.kv, Table::Xattr)?
            .iter()
            .map(|(key, _)| part(key, 1))
            .collect();
        let expected: BTreeSet<Ino> = self
            .inodes
            .values()
            .filter(|inode| inode.has_xattrs)
            .map(|inode| inode.ino)
            .collect();
        self.rule(found == expected, || {
            format!("inodes with attributes: {found:?}, marked: {expected:?}")
        });
        Ok(())
    }

    /// Checks locks and stored answers.
    fn sessions(&mut self) -> Result<(), KvError> {
        let sessions: BTreeSet<SessionId> = tables::sessions(self.kv)?
            .into_iter()
            .map(|session| session.id)
            .collect();
        for (key, _) in rows::<Suspension>(self.kv, Table::Suspension)? {
            let session = SessionId(part(&key, 1));
            self.rule(sessions.contains(&session), || {
                format!("{session:?} has ended, and is suspended")
            });
        }

        let mut locked = BTreeSet::new();
        for (key, lock) in rows::<Lock>(self.kv, Table::Lock)? {
            let ino = part(&key, 1);
            locked.insert((lock.owner.session, ino));
            self.rule(lock.start <= lock.end, || format!("lock on {ino} is upside down"));
            // A lock in a snapshot stays until its file is closed, also if the snapshot is removed.
            self.rule(
                self.inodes.contains_key(&ino) || history::split_ino(ino).is_some(),
                || format!("lock on {ino}, which is gone"),
            );
            self.rule(sessions.contains(&lock.owner.session), || {
                format!("lock on {ino} of no session")
            });
        }

        let listed: BTreeSet<(SessionId, Ino)> = rows::<()>(self.kv, Table::SessionLock)?
            .iter()
            .map(|(key, ())| (SessionId(part(key, 1)), part(key, 9)))
            .collect();
        self.rule(listed == locked, || {
            format!("locks are {locked:?}, listed are {listed:?}")
        });

        for (key, _) in self
            .kv
            .scan(prefix_range(&keys::table(Table::Answer)), false)
            .flatten()
        {
            let session = SessionId(part(&key, 1));
            let low_watermark = tables::session(self.kv, session)?.map(|session| session.ack_low_watermark);
            self.rule(
                low_watermark.is_some_and(|low_watermark| part(&key, 9) >= low_watermark),
                || format!("an answer is kept for {session:?}"),
            );
        }
        Ok(())
    }

    /// Checks that directories belong to the right project.
    fn projects(&mut self) -> Result<(), KvError> {
        let mut projects = volume_tables::projects(self.kv)?;
        projects.retain(|project| project.kind != ProjectKind::Dissolving);
        let roots: BTreeMap<ProjectId, Ino> = projects
            .iter()
            .map(|project| (project.id, project.root))
            .collect();
        for project in projects {
            self.rule(project.usage.inodes > 0, || {
                format!("project {} is empty", project.id)
            });
            let root = self.find(project.root)?;
            let of_root = root
                .as_ref()
                .map(|inode| (inode.project, inode.kind, inode.nlink > 0));
            let expected = (project.id, FileKind::Directory, true);
            self.rule(project.root == 0 || of_root == Some(expected), || {
                format!("the directory of project {} is {of_root:?}", project.id)
            });
        }

        let adoptions = volume_tables::adoptions(self.kv)?;
        for (ino, inode) in self.inodes.clone() {
            let above = self.inodes.get(&inode.parent).map(|parent| parent.project);
            let is_root = roots.get(&inode.project) == Some(&ino) || self.unnamed.contains(&ino);
            // During an adoption, a directory may not have joined its parent's project yet. Or it has joined,
            // and was then moved below a directory that has not.
            let is_unread = inode.project == NO_PROJECT
                && volume_tables::awaits_adoption(
                    self.kv,
                    above.unwrap_or(NO_PROJECT),
                    inode.parent,
                    u64::MAX,
                )?;
            let is_adopted = above == Some(NO_PROJECT) && adoptions.contains(&inode.project);
            let alike = above == Some(inode.project) || is_unread || is_adopted;
            let checked = inode.kind == FileKind::Directory && inode.nlink > 0;
            self.rule(!checked || alike || is_root, || {
                format!(
                    "directory {ino} of project {} is in one of {above:?}",
                    inode.project
                )
            });
        }
        Ok(())
    }

    /// Checks that volumes and snapshots have matching directories and projects.
    fn volumes(&mut self) -> Result<(), KvError> {
        let mut trees = Vec::new();
        let volumes = volume_tables::volumes(self.kv)?;
        for volume in &volumes {
            let project = volume_tables::project(self.kv, volume.project)?;
            let limits = project.as_ref().map(|project| project.limits);
            self.rule(limits == Some(volume.options.limits), || {
                format!("volume {} has other limits than its project", volume.name)
            });
            let what = (volume.name.clone(), ProjectKind::Volume);
            trees.push((what, volume.root, volume.entry.clone(), project));
        }

        for snapshot in volume_tables::snapshots(self.kv, None)? {
            let project = volume_tables::project(self.kv, snapshot.project)?;
            let what = (snapshot.volume, ProjectKind::Snapshot);
            trees.push((what, snapshot.root, snapshot.name.into(), project));
        }

        for ((name, kind), root, entry, project) in trees {
            let found = project.map(|project| (project.kind, project.root));
            self.rule(found == Some((kind, root)), || {
                format!("{name} has the project {found:?}, not {kind:?} of {root}")
            });
            let parent = self.find(root)?.map_or(0, |inode| inode.parent);
            let named = tables::entry(self.kv, parent, &entry)?.map(|entry| entry.ino);
            self.rule(named == Some(root), || {
                format!("{name} is {root}, but {entry:?} of {parent} is {named:?}")
            });
        }

        for (key, hold) in rows::<VolumeHold>(self.kv, Table::Hold)? {
            let of = volumes
                .iter()
                .find(|volume| keys::hold(&volume.name, hold.node, &hold.id) == key);
            self.rule(of.is_some() && hold.count > 0, || {
                format!("{hold:?} is on no volume")
            });
        }
        Ok(())
    }
}

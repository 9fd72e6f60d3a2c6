//! Nodes see changes that leave mtime and size as they were, as those of rsync, tar and mappings do.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use bramble_tests::sys::MappedFile;
use bramble_tests::{Cluster, Options, Seed, brief_or_full};
use rand::RngExt as _;
use rustix::fs::{Dir, SeekFrom};

const NAMES: u32 = 5;
const FILE_BYTES: usize = 8;

/// Contents and mode, by name.
type Tree = BTreeMap<String, (Vec<u8>, u32)>;

fn set_time_back(path: &Path) {
    File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
}

/// What the programs of one node keep open.
struct Watcher {
    dir: PathBuf,
    listing: Option<Dir>,
    mapped: BTreeMap<String, (File, MappedFile)>,
}

impl Watcher {
    fn check(&mut self, tree: &Tree, seed: &mut Seed, after: &str) {
        let context = format!("{} after {after}", self.dir.display());
        if let Some(listing) = &mut self.listing {
            listing.rewind();
            let names = listing.map(|entry| entry.unwrap().file_name().to_str().unwrap().to_owned());
            let names: BTreeSet<_> = names.filter(|name| !name.starts_with('.')).collect();
            assert_eq!(
                names,
                tree.keys().cloned().collect(),
                "open directory in {context}"
            );
        }
        for (name, (file, mapped)) in &self.mapped {
            let mode = file.metadata().unwrap().mode() & 0o777;
            assert_eq!(
                (mapped.read(0..FILE_BYTES), mode),
                tree[name],
                "mapping of {name} in {context}"
            );
        }
        let read = |entry: fs::DirEntry| {
            let mode = entry.metadata().expect(&context).mode() & 0o777;
            (
                entry.file_name().into_string().unwrap(),
                (fs::read(entry.path()).unwrap(), mode),
            )
        };
        let found: Tree = fs::read_dir(&self.dir)
            .unwrap()
            .map(Result::unwrap)
            .map(read)
            .collect();
        assert_eq!(&found, tree, "{context}");

        if seed.random_bool(0.3) && self.listing.take().is_none() {
            self.listing = Some(Dir::new(File::open(&self.dir).unwrap()).unwrap());
        }
        let name = seed.random_range(0..NAMES).to_string();
        if self.mapped.remove(&name).is_none() && tree.contains_key(&name) {
            let file = File::open(self.dir.join(&name)).unwrap();
            let mapped = MappedFile::read_only(&file, FILE_BYTES).unwrap();
            self.mapped.insert(name, (file, mapped));
        }
    }
}

/// Changes one name in `dir` and in the model. Returns whether the name keeps its inode.
fn change(dir: &Path, name: &str, tree: &mut Tree, seed: &mut Seed) -> bool {
    let path = dir.join(name);
    let bytes = seed.random::<[u8; FILE_BYTES]>().to_vec();
    let mode = 0o600 | seed.random_range(0..0o100);
    let open = || File::options().read(true).write(true).open(&path).unwrap();
    match (seed.random_range(0..5), tree.get_mut(name)) {
        (0, Some(model)) => {
            open().write_all_at(&bytes, 0).unwrap();
            model.0 = bytes;
        }
        (1, Some(model)) => {
            let mut mapped = MappedFile::new(&open(), FILE_BYTES, true).unwrap();
            mapped.write(0, &bytes);
            mapped.sync().unwrap();
            model.0 = bytes;
        }
        (2, Some(model)) => {
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            model.1 = mode;
        }
        (3, Some(_)) => {
            fs::remove_file(&path).unwrap();
            tree.remove(name);
            return false;
        }
        _ => {
            let new = dir.join("new");
            fs::write(&new, &bytes).unwrap();
            fs::set_permissions(&new, Permissions::from_mode(mode)).unwrap();
            fs::rename(new, &path).unwrap();
            tree.insert(name.to_owned(), (bytes, mode));
            return false;
        }
    }
    true
}

#[test]
fn all_nodes_show_the_model_while_times_are_set_back() {
    let cluster = Cluster::shared("same_times");
    let mut seed = Seed::new();
    let mut tree = Tree::new();
    let mut watchers = [0, 1, 2].map(|node| Watcher {
        dir: cluster.dir(node),
        listing: None,
        mapped: BTreeMap::new(),
    });
    for step in 0..brief_or_full(60, 3000) {
        let (node, name) = (seed.random_range(0..3), seed.random_range(0..NAMES).to_string());
        let dir = cluster.dir(node);
        if !change(&dir, &name, &mut tree, &mut seed) {
            watchers
                .iter_mut()
                .for_each(|watcher| drop(watcher.mapped.remove(&name)));
        }
        if tree.contains_key(&name) {
            set_time_back(&dir.join(&name));
        }
        set_time_back(&dir);
        // After a rest, the kernels may cache names and attributes too.
        for rest_ms in [0, if seed.random_bool(0.2) { 100 } else { 0 }] {
            std::thread::sleep(Duration::from_millis(rest_ms));
            for watcher in &mut watchers {
                watcher.check(
                    &tree,
                    &mut seed,
                    &format!("step {step}, in which node {node} changed {name}"),
                );
            }
        }
    }
}

#[test]
fn pages_from_an_earlier_daemon_are_not_used() {
    let options = Options {
        parents: true,
        ..Options::default()
    };
    let cluster = Cluster::own("earlier_pages", options);
    let (here, there) = (cluster.node(cluster.follower()), cluster.node(cluster.leader()));
    for contents in ["old", "new"] {
        fs::write(there.path("file"), contents).unwrap();
        set_time_back(&there.path("file"));
        assert_eq!(fs::read_to_string(here.path("file")).unwrap(), contents);
        if contents == "old" {
            here.crash();
        }
    }
}

/// cp and tar ask where the data is, and copy zeros for the rest.
#[test]
fn bytes_that_only_a_mapping_has_are_no_hole() {
    const LEN: usize = 1 << 20;
    let cluster = Cluster::shared("mapped_data");
    let [file, copy] = ["file", "copy"].map(|name| File::create_new(cluster.dir(0).join(name)).unwrap());
    file.set_len(LEN as u64).unwrap();
    let mut mapped = MappedFile::new(&file, LEN, true).unwrap();
    mapped.write(LEN / 2, b"data");
    let reader = File::open(cluster.dir(0).join("file")).unwrap();
    let blocks = reader.metadata().unwrap().blocks();
    let data = rustix::fs::seek(&reader, SeekFrom::Data(0));
    assert!(
        blocks > 0 && data.is_ok_and(|at| at <= LEN as u64 / 2),
        "{blocks} blocks, data at {data:?}"
    );
    mapped.write(0, b"more");
    assert_ne!(rustix::fs::seek(&reader, SeekFrom::Hole(0)).unwrap(), 0);
    mapped.write(LEN - 4, b"last");
    assert_eq!(
        rustix::fs::copy_file_range(&reader, Some(&mut 0), &copy, None, LEN),
        Ok(LEN)
    );
    assert!(fs::read(cluster.dir(1).join("copy")).unwrap() == mapped.read(0..LEN));
}

//! A site of two parts: a plain directory with uploads, and a volume with the rows that name them.
//!
//! Its snapshots must be of one moment, and its restores must take both parts or none.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_proto::VolumeCreate;
use bramble_proto::volume_request::Action;
use bramble_tests::consistency::mount::OpenFile as _;
use bramble_volumes::TakenSnapshots;
use raftstore::meta::OUTSIDE_NAME;
use rustix::fs::OFlags;

use crate::cluster::Cluster;
use crate::injector::pick;
use crate::node::Node;
use crate::{admin, late_snapshot, trace};

const LATER_FILE: &str = "later";

#[derive(Clone, Copy)]
pub enum ShopLoad {
    /// One upload at a time, with each of its files on any node.
    Roaming,
    /// Several uploads at once, with the web server on one node and the database on another. Both then have changes to commit
    /// when the snapshot pauses them, and no row's fsync commits an upload.
    Busy,
    /// As `Busy`, with a [`late_snapshot`].
    BusyBesideASilentNode,
}

impl ShopLoad {
    fn uploaders(self) -> usize {
        match self {
            Self::Roaming => 1,
            Self::Busy | Self::BusyBesideASilentNode => 6,
        }
    }

    /// Without one, the seconds of a late snapshot would cost thousands of uploads.
    fn pause(self) {
        if matches!(self, Self::BusyBesideASilentNode) {
            sleep(Duration::from_millis(pick(0..200)));
        }
    }
}

struct Shop<'a> {
    cluster: &'a Cluster,
    /// The name of its volume, and of its plain directory.
    name: String,
    load: ShopLoad,
}

fn names_in(node: &Node, directory: &str) -> io::Result<BTreeSet<String>> {
    Ok(node
        .open(directory, OFlags::DIRECTORY)?
        .list()?
        .into_iter()
        .collect())
}

impl Shop<'_> {
    fn any_node(&self) -> &Node {
        &self.cluster.nodes[pick(0..self.cluster.nodes.len())]
    }

    fn node_for(&self, part: usize) -> &Node {
        match self.load {
            ShopLoad::Roaming => self.any_node(),
            ShopLoad::Busy | ShopLoad::BusyBesideASilentNode => &self.cluster.nodes[part],
        }
    }

    /// Creates a file in each part. Only the second one is synced.
    fn upload(&self, file: &str) -> io::Result<()> {
        self.load.pause();
        let (flags, name) = (OFlags::CREATE | OFlags::WRONLY, &self.name);
        drop(self.node_for(0).open(&format!("{name}/{file}"), flags)?);
        self.node_for(1)
            .open(&format!("volumes/{name}/{file}"), flags)?
            .sync()
    }

    fn snapshot_and_restore(&self) -> Option<()> {
        let (name, node) = (&self.name, self.any_node());
        let create = VolumeCreate {
            name: name.clone(),
            ..VolumeCreate::default()
        };
        admin::volume(node, Action::Create(create)).ok()?;
        node.open_root()
            .and_then(|root| root.make_dir(name).and_then(|()| root.sync()))
            .ok()?;
        let is_taken = AtomicBool::new(false);
        let answer = scope(|scope| {
            let is_taken = &is_taken;
            for uploader in 0..self.load.uploaders() {
                scope.spawn(move || {
                    let files = (0..).take_while(|_| !is_taken.load(Ordering::Relaxed));
                    files
                        .map(|number: u32| self.upload(&format!("{uploader}-{number}")))
                        .find(Result::is_err)
                });
            }
            sleep(Duration::from_millis(pick(50..400)));
            let snapshot = Action::Snapshot(admin::snapshot(&[name, OUTSIDE_NAME], name));
            let answer = match self.load {
                ShopLoad::Roaming | ShopLoad::Busy => admin::ask_volumes(self.any_node(), snapshot),
                ShopLoad::BusyBesideASilentNode => late_snapshot::take(self.cluster, name, snapshot),
            };
            is_taken.store(true, Ordering::Relaxed);
            answer
        });
        let taken: TakenSnapshots = serde_json::from_str(&answer.ok()?).unwrap();
        let parts = [
            format!(".snapshots/{name}/{name}"),
            format!(".snapshots/_outside/{name}/{name}"),
            name.clone(),
        ];
        let [rows, uploads, present] = parts.map(|directory| names_in(node, &directory).ok());
        // A node's death can take an upload for good.
        let lacking = &(&rows? & &present?) - &uploads?;
        assert!(
            lacking.is_empty() || !taken.missed_nodes.is_empty(),
            "the snapshot {name} has rows without their uploads: {lacking:?}"
        );

        for part in [name.clone(), format!("volumes/{name}")] {
            let file = node.open(&format!("{part}/{LATER_FILE}"), OFlags::CREATE | OFlags::WRONLY);
            file.and_then(|file| file.sync()).ok()?;
        }
        let outcome = admin::volume(
            self.any_node(),
            admin::restore(&[name, &format!("/{name}")], name),
        );
        trace::detail(node.host, format_args!("the restore of {name} ends: {outcome:?}"));
        // A command that has failed can still take effect between two reads.
        let directories = [name.clone(), format!("volumes/{name}"), name.clone()];
        let [first, second, third] = directories.map(|directory| {
            names_in(node, &directory)
                .ok()
                .map(|names| !names.contains(LATER_FILE))
        });
        let are_back = [first?, second?, third?];
        assert!(
            are_back.is_sorted() && (outcome.is_err() || are_back[0]),
            "the restore of {name} has taken {are_back:?}: {outcome:?}"
        );
        outcome.ok()
    }
}

/// Returns how many sites have come back.
pub fn work(cluster: &Cluster, round: &str, load: ShopLoad, stop: &AtomicBool) -> u64 {
    let numbers = (0..2).take_while(|_| !stop.load(Ordering::Relaxed));
    let shops = numbers.map(|number| Shop {
        cluster,
        name: format!("shop{number}-{round}"),
        load,
    });
    shops.filter_map(|shop| shop.snapshot_and_restore()).count() as u64
}

//! Short sequences that aim at one mechanism. Each storm ends with half of them.
//!
//! The programs of a round pause between their calls, and its faults come at random times. So they hardly ever meet a window
//! of a few milliseconds, such as that between a close and its commit. An episode makes its calls without pauses on a healthy
//! cluster, and has its fault or its contender right in that window.

mod cleaner;
mod closes;
mod devices;
mod moves;
mod snapshot_room;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::cluster::{Cluster, JOIN_TIME_MAX};
use crate::injector::pick;
use crate::node::Node;
use crate::report::Report;
use crate::shop::{self, ShopLoad};
use crate::store_files::StoreFile;
use crate::trace;

#[derive(Debug, Clone, Copy)]
pub enum Episode {
    PowerCutsAfterCloses,
    PowerCutAfterNewNames,
    CrossedMoves,
    MovesAcrossANewBorder,
    SnapshotsOfShops,
    DamagedCopies(StoreFile),
    RefusedSync,
    DeadNode,
    RestingCleaner,
    NamedSnapshot,
    RoomOfSnapshots,
}

/// Storms take turns with these.
const EPISODES: [&[Episode]; 2] = {
    use Episode::*;
    [
        &[
            MovesAcrossANewBorder,
            PowerCutsAfterCloses,
            DamagedCopies(StoreFile::Pack),
            DeadNode,
            NamedSnapshot,
            RefusedSync,
            RoomOfSnapshots,
        ],
        &[
            CrossedMoves,
            PowerCutAfterNewNames,
            SnapshotsOfShops,
            DeadNode,
            RestingCleaner,
            DamagedCopies(StoreFile::Journal),
        ],
    ]
};

/// The episodes whose turn it is.
pub fn dealt(turn: usize) -> &'static [Episode] {
    EPISODES[turn % EPISODES.len()]
}

fn any_node(cluster: &Cluster) -> &Arc<Node> {
    &cluster.nodes[pick(0..cluster.nodes.len())]
}

/// Returns whether the episode may have taken copies of chunks away.
pub fn play(cluster: &Cluster, episode: Episode, report: &mut Report) -> bool {
    trace::line(None, format_args!("begins: {episode:?}"));
    cluster.wait_until_healthy(JOIN_TIME_MAX);
    cluster.wait_until_sessions_work();

    match episode {
        Episode::PowerCutsAfterCloses => {
            closes::cut_power_after_small_files(cluster, report);
            closes::cut_power_after_a_large_file(cluster, report);
        }
        Episode::PowerCutAfterNewNames => closes::cut_power_after_new_names(cluster, report),
        Episode::DamagedCopies(file) => devices::read_damaged_copies(cluster, file, report),
        Episode::RefusedSync => devices::write_beside_a_refused_sync(cluster, report),
        Episode::DeadNode => devices::write_beside_a_dead_node(cluster, report),
        Episode::RestingCleaner => cleaner::overwrite_what_the_cleaner_moves(cluster, report),
        Episode::NamedSnapshot => snapshot_room::remove_a_volume_with_a_named_snapshot(cluster, report),
        Episode::RoomOfSnapshots => snapshot_room::write_into_the_room_of_snapshots(cluster, report),
        Episode::CrossedMoves => moves::move_into_each_other(cluster, report),
        Episode::MovesAcrossANewBorder => moves::move_across_a_new_border(cluster, report),
        Episode::SnapshotsOfShops => {
            for (round, load) in [
                ("busy", ShopLoad::Busy),
                ("late", ShopLoad::BusyBesideASilentNode),
            ] {
                for _ in 0..shop::work(cluster, round, load, &AtomicBool::new(false)) {
                    report.count("restored busy shops");
                }
            }
        }
    }

    matches!(episode, Episode::DamagedCopies(_))
}

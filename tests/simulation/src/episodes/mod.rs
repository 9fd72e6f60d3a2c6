//! Short sequences that aim at one mechanism. Each storm ends with one of them.
//!
//! The programs of a round pause between their calls, and its faults come at random times. So they hardly ever meet a window
//! of a few milliseconds, such as that between a close and its commit. An episode makes its calls without pauses on a healthy
//! cluster, and has its fault or its rival right in that window.

mod closes;
mod moves;

use std::sync::atomic::AtomicBool;

use crate::cluster::{Cluster, JOIN_TIME_MAX};
use crate::report::Report;
use crate::shop::{self, ShopLoad};
use crate::trace;

#[derive(Debug, Clone, Copy)]
enum Episode {
    PowerCutsAfterCloses,
    CrossedMoves,
    MovesAcrossANewBorder,
    SnapshotsOfShops,
}

const EPISODES: [Episode; 4] = [
    Episode::PowerCutsAfterCloses,
    Episode::CrossedMoves,
    Episode::MovesAcrossANewBorder,
    Episode::SnapshotsOfShops,
];

/// Plays the episode whose turn it is.
pub fn play(cluster: &Cluster, turn: usize, report: &mut Report) {
    let episode = EPISODES[turn % EPISODES.len()];
    trace::line(None, format_args!("begins: {episode:?}"));
    cluster.wait_until_healthy(JOIN_TIME_MAX);
    cluster.wait_until_sessions_work();

    match episode {
        Episode::PowerCutsAfterCloses => {
            closes::cut_power_after_small_files(cluster, report);
            closes::cut_power_after_a_large_file(cluster, report);
        }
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
}

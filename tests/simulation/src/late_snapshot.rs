//! The node that takes a snapshot falls silent just after it has paused the others. Their pauses end by themselves before the
//! snapshot is in the log, so the command must not claim that it shows one moment.

use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_proto::volume_request::Action;
use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::{AtFlags, OFlags};

use crate::admin::{self, CommandResult};
use crate::cluster::{Cluster, JOIN_TIME_MAX};
use crate::injector::pick;
use crate::node::Node;
use crate::os::{self, Link};

/// The answers to a pause take this long, which leaves time to notice it.
const DELAY: Duration = Duration::from_millis(150);
/// A change that needs no other node takes this long only in a pause.
const PAUSED_AFTER: Duration = Duration::from_millis(50);
/// The first pause of a snapshot lasts five seconds.
const SILENCE_MS: std::ops::Range<u64> = 5300..6500;

/// Whether `node` lets a change wait. If so, `on_pause` runs while it still waits.
fn is_paused(node: &Node, dir: &str, on_pause: impl FnOnce()) -> bool {
    scope(|scope| {
        let change = scope.spawn(|| {
            let dir = node.open(dir, OFlags::DIRECTORY)?;
            dir.make_dir("inner")?;
            dir.remove("inner", AtFlags::REMOVEDIR)
        });
        sleep(PAUSED_AFTER);

        let is_paused = !change.is_finished();
        if is_paused {
            on_pause();
        }
        is_paused
    })
}

/// Asks the last node for the snapshot `name`, and watches the first one for its pause.
pub fn take(cluster: &Cluster, name: &str, snapshot: Action) -> CommandResult<String> {
    let (asked, others) = cluster.nodes.split_last().unwrap();
    let watched = &others[0];
    let dir = format!("watched-{name}");
    let root = watched.open_root()?;
    root.make_dir(&dir)?;
    root.sync()?;
    // The first change fetches the leases.
    is_paused(watched, &dir, || {});

    let set_sending = |link| {
        for other in others {
            os::set_link(asked.host, other.host, link);
        }
    };
    let set_receiving = |link| {
        for other in others {
            os::set_link(other.host, asked.host, link);
        }
    };
    let fall_silent = || {
        set_sending(Link::Cut);
        sleep(Duration::from_millis(pick(SILENCE_MS)));
        set_sending(Link::Good);
    };

    set_receiving(Link::Late(DELAY));
    let answer = scope(|scope| {
        let command = scope.spawn(|| admin::ask_volumes(asked, snapshot));
        while !command.is_finished() && !is_paused(watched, &dir, fall_silent) {}
        command.join().unwrap()
    });
    set_receiving(Link::Good);

    cluster.wait_until_healthy(JOIN_TIME_MAX);
    answer
}

//! Invariant 11: a rename that has succeeded stays, also beside a contender that would make it illegal.

use std::io;
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_proto::VolumeCreate;
use bramble_proto::volume_request::Action;
use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::{OFlags, RenameFlags};

use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work, must_work_within};
use crate::injector::pick;
use crate::node::Node;
use crate::report::Report;
use crate::tenant::Tenant;
use crate::{admin, round};

const CROSSED_ATTEMPTS: usize = 8;
/// The renames of one program during an adoption.
const BORDER_MOVES_MAX: usize = 100;

fn make_dirs(node: &Node, paths: &[String]) -> io::Result<()> {
    for path in paths {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        node.open(parent, OFlags::DIRECTORY)?.make_dir(name)?;
    }
    node.open_root()?.sync()
}

/// Moves `top/own/dir` below `top/other/dir`. Returns whether the rename has succeeded.
fn move_below(node: &Node, top: &str, own: &str, other: &str) -> io::Result<bool> {
    let target = format!("{other}/dir/deep/deeper");
    let top = node.open(top, OFlags::DIRECTORY)?;
    sleep(Duration::from_micros(pick(0..2000) >> pick(0..6)));

    let moved = top.rename(
        &format!("{own}/dir"),
        &format!("{target}/{own}"),
        RenameFlags::empty(),
    );
    top.sync()?;
    Ok(moved.is_ok())
}

/// Two nodes each move a directory deep into that of the other. Together, the two moves would form a loop.
pub fn move_into_each_other(cluster: &Cluster, report: &mut Report) {
    for attempt in 0..CROSSED_ATTEMPTS {
        let first = &cluster.nodes[pick(0..cluster.nodes.len())];
        let second = cluster.other_than(first);
        let top = format!("crossed-{attempt}");

        let mut paths = vec![top.clone()];
        for side in ["left", "right"] {
            for below in ["", "/dir", "/dir/deep", "/dir/deep/deeper"] {
                paths.push(format!("{top}/{side}{below}"));
            }
        }
        must_work("mkdir", || make_dirs(first, &paths));

        // With all names in both kernels, neither rename begins with a lookup that would notice the other.
        for node in [first, second] {
            for path in &paths {
                must_work("a lookup", || node.open(path, OFlags::DIRECTORY));
            }
        }

        let (has_left_moved, has_right_moved) = must_work("invariant 11: fsync after a move", || {
            scope(|scope| {
                let right = scope.spawn(|| move_below(second, &top, "right", "left"));
                let left = move_below(first, &top, "left", "right");
                Ok((left?, right.join().unwrap()?))
            })
        });
        assert!(
            has_left_moved != has_right_moved,
            "invariant 11: exactly one of two moves that form a loop must succeed, but both answer {has_left_moved}"
        );

        let moved = if has_left_moved {
            format!("{top}/right/dir/deep/deeper/left")
        } else {
            format!("{top}/left/dir/deep/deeper/right")
        };
        must_work("invariant 11: a read of a moved directory", || {
            second.open(&moved, OFlags::DIRECTORY)
        });
        report.count("crossed moves");
    }
}

/// A program moves files into and out of a large directory, while that becomes a volume in several steps.
pub fn move_across_a_new_border(cluster: &Cluster, report: &mut Report) {
    let hosts = round::plain_hosts(cluster);
    let node = pick(0..hosts.len());
    let mut tenant = must_work_within(JOIN_TIME_MAX, "the files of a site", || {
        let tenant = Tenant::new(&*hosts[node], node, "border")?;
        tenant.enlarge("site")?;
        // As the newest name, the program's directory is adopted in the last step.
        tenant.enter("site")?.sync()?;
        Ok(tenant)
    });

    let create = VolumeCreate {
        name: "border".into(),
        options: [("path".to_owned(), "border/site".to_owned())].into(),
        ..VolumeCreate::default()
    };
    let asked = &cluster.nodes[pick(0..cluster.nodes.len())];
    let outcome = scope(|scope| {
        let command = scope.spawn(|| admin::volume(asked, Action::Create(create)));
        for change in (0..BORDER_MOVES_MAX).take_while(|_| !command.is_finished()) {
            if tenant.cross_border("site", change).is_err() {
                report.count("moves refused at a new border");
            }
            sleep(Duration::from_micros(pick(0..3000)));
        }
        command.join().unwrap()
    });
    outcome.expect("a healthy cluster creates no volume");

    tenant.verify(&*hosts[node]);
}

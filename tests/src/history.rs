//! Waits for the snapshots of a schedule. The cluster needs an [`Options::schedule_speed`](crate::Options::schedule_speed).

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::{Node, sh, wait_for};

const PATIENCE: Duration = Duration::from_secs(90);

fn snapshots_directory(volume: &str) -> String {
    format!(".snapshots/{}", if volume == "/" { "_outside" } else { volume })
}

/// The scheduled snapshots of a volume or of `/`, sorted by their names.
#[must_use]
pub fn scheduled_names(node: &Node, volume: &str) -> Vec<String> {
    let entries = fs::read_dir(node.path(snapshots_directory(volume)))
        .into_iter()
        .flatten();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| {
            ["hourly-", "daily-", "weekly-"]
                .iter()
                .any(|period| name.starts_with(period))
        })
        .collect();
    names.sort();
    names
}

/// Returns the path of an hourly snapshot that has the present files of a volume or of `/`. It reads none of them, because
/// that would protect the snapshot.
pub fn wait_for_snapshot(node: &Node, volume: &str) -> String {
    static MARKS: AtomicU64 = AtomicU64::new(0);
    let mark = format!(".mark{}", MARKS.fetch_add(1, Ordering::Relaxed));
    let top = if volume == "/" {
        node.mount.clone()
    } else {
        node.path("volumes").join(volume)
    };
    sh(&top, &format!("sync .; touch {mark}; sync ."));

    wait_for("a scheduled snapshot", PATIENCE, || {
        let names = scheduled_names(node, volume).into_iter().rev();
        let mut paths = names
            .filter(|name| name.starts_with("hourly-"))
            .map(|name| format!("{}/{name}", snapshots_directory(volume)));
        paths.find(|path| node.path(path).join(&mark).exists())
    })
}

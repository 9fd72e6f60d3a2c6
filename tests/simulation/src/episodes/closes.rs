//! Invariant 3: a power cut right after a close loses only few bytes of closed files, and nothing of a large file. A new name
//! has the bytes of its file.

use std::io;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile;
use rustix::fs::{OFlags, RenameFlags};

use super::any_node;
use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work};
use crate::contents::Contents;
use crate::injector::{Injector, pick};
use crate::node::Node;
use crate::os;
use crate::report::Report;
use crate::tenant::{create, read_file};

/// A node may lose this many times [`Cluster::closed_bytes_max`]. The manual has the real limits: 1 MiB and 256 KiB.
const LOST_FACTOR: usize = 4;
/// A node commits the bytes of an open file within this time.
const COMMIT_TIME: Duration = Duration::from_secs(10);
/// A node has then committed a new name, but not yet the bytes of an open file for their own sake.
const NAME_TIME: Duration = Duration::from_millis(1500);

fn power_on(cluster: &Cluster, node: &Arc<Node>) {
    Injector::new(cluster, &[]).power_on(node);
    cluster.wait_until_healthy(JOIN_TIME_MAX);
    cluster.wait_until_sessions_work();
}

/// Reads a file after a power cut. Returns no bytes if the file does not exist.
fn remains(reader: &Node, path: &str) -> Vec<u8> {
    must_work("a read after a power cut", || {
        match read_file(&reader.open_root()?, path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            read => read,
        }
    })
}

/// No file is large enough for its own close to wait. Only their sum is.
pub fn cut_power_after_small_files(cluster: &Cluster, report: &mut Report) {
    let node = any_node(cluster);
    let bytes = Contents::Random.bytes(pick(0..u64::MAX), cluster.closed_bytes_max / 2);
    let lost_files_max = 2 * LOST_FACTOR;
    let files = lost_files_max + pick(1..=lost_files_max);
    let paths: Vec<_> = (0..files).map(|number| format!("small-{number}")).collect();

    must_work("a copy of small files", || {
        for path in &paths {
            let file = node.open(path, OFlags::CREATE | OFlags::WRONLY)?;
            (&file as &dyn OpenFile).write_all(&bytes)?;
            file.close_copy()?;
        }

        // Here, because `must_work` notices the end of its calls only after a while.
        node.power_off();
        Ok(())
    });
    power_on(cluster, node);

    let reader = cluster.other_than(node);
    let lost_files = paths.iter().filter(|path| remains(reader, path) != bytes).count();
    assert!(
        lost_files <= lost_files_max,
        "invariant 3: a power cut has lost {lost_files} closed files of {} bytes",
        bytes.len()
    );
    if lost_files > 0 {
        report.count("closed files lost within their limit");
    }
}

/// Only the end of the copy is uncommitted at its close. The next daemon may have taken the open file over meanwhile.
pub fn cut_power_after_a_large_file(cluster: &Cluster, report: &mut Report) {
    let node = any_node(cluster);
    for (path, has_restart) in [("large", false), ("large-across-a-restart", true)] {
        let bytes = Contents::Random.bytes(pick(0..u64::MAX), cluster.closed_bytes_max * 5 / 4);
        let (beginning, end) = bytes.split_at(cluster.closed_bytes_max);
        let file = must_work("the beginning of a copy", || {
            let file = node.open(path, OFlags::CREATE | OFlags::WRONLY)?;
            assert_eq!(file.write_at(beginning, 0)?, beginning.len());
            Ok(file)
        });

        sleep(COMMIT_TIME);
        if has_restart {
            node.daemon().into_iter().for_each(os::kill);
            sleep(COMMIT_TIME);
            cluster.wait_until_healthy(JOIN_TIME_MAX);
        }

        // A slow restart ends the session. The program then gets an error, and has no promise.
        let is_closed = must_work("the end of a copy", || {
            let written = file.write_at(end, beginning.len() as u64);
            let closed = written.and_then(|_| file.close_copy());
            node.power_off();
            Ok(closed.is_ok())
        });
        drop(file);
        power_on(cluster, node);

        if is_closed {
            let found = remains(cluster.other_than(node), path);
            assert!(
                found == bytes,
                "invariant 3: {path} has {} of {} bytes after its close",
                found.len(),
                bytes.len()
            );
            report.count("large files whole after a close and a power cut");
        }
    }
}

/// Files that stay open get new names, and the power fails before their bytes would commit by themselves.
pub fn cut_power_after_new_names(cluster: &Cluster, report: &mut Report) {
    let node = any_node(cluster);
    let line = b"a line";
    // More than a batch carries for an open file.
    let bytes = Contents::Random.bytes(pick(0..u64::MAX), 80 << 10);

    let open_files = must_work("a rename and a link", || {
        let root = node.open_root()?;
        let open_with = |path, bytes: &[u8]| {
            let file = create(&root, path)?;
            file.write_all(bytes)?;
            io::Result::Ok(file)
        };

        let renamed = open_with("before-rename", &bytes)?;
        root.rename("before-rename", "renamed", RenameFlags::empty())?;
        let linked = open_with("before-link", &bytes)?;
        root.link("before-link", "linked")?;
        let log = open_with("open-log", line)?;
        root.make_dir("after-the-line")?;

        sleep(NAME_TIME);
        node.power_off();
        Ok([renamed, linked, log])
    });
    drop(open_files);
    power_on(cluster, node);

    let reader = cluster.other_than(node);
    let names = must_work("a listing after a power cut", || reader.open_root()?.list());
    let exists = |wanted: &str| names.iter().any(|name| name == wanted);
    for path in ["renamed", "linked"].into_iter().filter(|path| exists(path)) {
        assert!(
            remains(reader, path) == bytes,
            "invariant 3: the name {path} has committed without its bytes"
        );
        report.count("new names of open files before a power cut");
    }
    if exists("after-the-line") && cluster.moment_bytes_max.is_some() {
        assert_eq!(
            remains(reader, "open-log"),
            line,
            "invariant 3: a mkdir has passed the few bytes of an open file"
        );
    }
}

//! A program that replaces files without fsync, with versions that need chunks. Full devices must leave one whole version.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_tests::consistency::mount::{OpenFile, ProgramHost};
use rand::Rng as _;
use rustix::fs::{AtFlags, OFlags, RenameFlags};

use crate::os;
use crate::tenant::{create, enter, has_kept_session};

const VERSIONS_MAX: u8 = 40;
/// A batch carries the first, and never the second.
const VERSION_BYTES: [usize; 2] = [100, 520 << 10];

/// Each version has its own directory, so that no later one hides a loss.
fn publish(host: &dyn ProgramHost, dir: &dyn OpenFile, version: u8) -> io::Result<()> {
    let rename = |from, to| dir.rename(from, to, RenameFlags::empty());
    let (is_large, is_late, keeps_old) =
        os::random(|rng| (rng.random_bool(0.7), rng.random_bool(0.3), rng.random_bool(0.5)));
    create(dir, "new")?.write_all(&vec![version; VERSION_BYTES[usize::from(is_large)]])?;
    if is_late {
        host.pause(Duration::from_millis(100));
    }
    if !keeps_old {
        return rename("new", "file");
    }
    rename("file", "old")?;
    rename("new", "file")?;
    dir.remove("old", AtFlags::empty())
}

fn is_whole(bytes: &[u8]) -> bool {
    VERSION_BYTES.contains(&bytes.len()) && bytes[0] != 0 && bytes[1..] == bytes[..bytes.len() - 1]
}

/// Works on a random node until `stop` is set, and then reads the files on another one.
pub fn work(hosts: &[Arc<dyn ProgramHost>], round: &str, stop: &AtomicBool) {
    let node = os::random(|rng| rng.random_range(0..hosts.len()));
    let (host, name) = (&*hosts[node], format!("{round}-published"));
    let root = host.open("", OFlags::RDONLY | OFlags::DIRECTORY);
    let top = root.and_then(|root| enter(&*root, &name));
    let Ok((probe, top)) = top.and_then(|top| Ok((create(&*top, "probe")?, top))) else {
        return;
    };
    let prepare = |version: u8| {
        let dir = enter(&*top, &version.to_string())?;
        create(&*dir, "first")?.write_all(&[version; VERSION_BYTES[0]])?;
        dir.rename("first", "file", RenameFlags::empty())?;
        io::Result::Ok(dir)
    };
    let (mut versions, mut prepared) = (1..=VERSIONS_MAX, Vec::new());
    while !stop.load(Ordering::Relaxed) {
        if let Some(version) = versions.next()
            && let Ok(dir) = prepare(version)
        {
            prepared.push(version);
            // Like a script with `set -e`, it gives a version up at the first error.
            let _ = publish(host, &*dir, version);
        }
        host.pause(Duration::from_millis(os::random(|rng| rng.random_range(50..400))));
    }
    // After the end of a session, later names may follow lost ones.
    let has_kept_session = has_kept_session(&*probe);
    let other = hosts[(node + 1) % hosts.len()]
        .open("", OFlags::RDONLY | OFlags::DIRECTORY)
        .unwrap();
    for version in prepared.into_iter().filter(|_| has_kept_session) {
        let read = |file| {
            other
                .open(&format!("{name}/{version}/{file}"), OFlags::RDONLY, 0)?
                .read_all()
        };
        let found = read("file").or_else(|_| read("old"));
        assert!(
            found.as_deref().is_ok_and(is_whole),
            "invariant 3: {name}/{version} has neither its old nor its new contents: {:?}",
            found.map(|bytes| bytes.len())
        );
    }
}

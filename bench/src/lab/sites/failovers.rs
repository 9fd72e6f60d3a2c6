//! Host 2 closes files without a sync, and loses its cable. Host 3 reads while the cable is out, so it finds what a death
//! would leave.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{DistinctFiles, SingleRow, SiteLab, repeat_beside, synced_file};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::command::wait_for;
use crate::lab::system::{START, System};
use crate::{Error, Result, files};

pub(super) const FAILOVER_ROWS: [(&str, SingleRow); 3] = [
    ("failover_move", move_between_hosts),
    ("failover_folder", renamed_folder),
    ("failover_uploads", uploads_beside_sessions),
];

const VICTIM: usize = 1;
const SECOND: Duration = Duration::from_secs(1);
/// One session a second has then used up any budget of 20 early commits.
const SESSIONS_ALONE_TIME: Duration = Duration::from_secs(27);

/// Counts the files for which none of the `places` on host 3 has the right bytes.
fn lost_in_failover(lab: &SiteLab, contents: &DistinctFiles, places: &[PathBuf]) -> Result<usize> {
    let victim = &lab.hosts.all()[VICTIM];
    victim.sh("ip link set eth0 down")?;
    let is_lost = |(name, bytes): (String, &[u8])| {
        let found = places.iter().map(|place| read_if_present(&place.join(&name)));
        Ok(!found.collect::<Result<Vec<_>>>()?.contains(&Some(bytes.to_vec())))
    };
    let lost = contents.iter().map(is_lost).collect::<Result<Vec<_>>>();
    victim.sh("ip link set eth0 up")?;
    let write = format!("cd {}; echo >back; sync back", victim.mount.display());
    wait_for("host 2 to write again", START, || Ok(victim.sh(&write).is_ok()))?;
    Ok(lost?.into_iter().filter(|is_lost| *is_lost).count())
}

fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => bytes.map(Some).map_err(Error::io("read", path)),
    }
}

/// Commits what the row has prepared.
fn prepare_failover(lab: &SiteLab) -> Result<()> {
    match lab.system {
        System::Ext4 => return Err(Error::Usage("ext4 has no failover".into())),
        // The default of 42 seconds would only delay the read.
        System::Glusterfs => {
            let command = "gluster --mode=script volume set lab network.ping-timeout 5";
            lab.hosts.first()?.sh(command)?;
        }
        _ => {}
    }
    lab.settle()
}

/// Host 2 copies old files, and host 1 removes each source after the copy's close.
fn move_between_hosts(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let contents = DistinctFiles::new(12, 1_000_000);
    contents.write_into(&paths[0].join("old"))?;
    files::make_dir(&paths[0].join("new"))?;
    lab.sync_all(0)?;
    prepare_failover(lab)?;
    for (name, _) in contents.iter() {
        let [old, new] = ["old", "new"].map(|place| Path::new(place).join(&name));
        // `fs::copy` would let the filesystem share the bytes.
        fs::read(paths[VICTIM].join(&old))
            .and_then(|bytes| fs::write(paths[VICTIM].join(new), bytes))
            .and_then(|()| fs::remove_file(paths[0].join(&old)))
            .map_err(Error::io("move", &old))?;
    }
    let places = ["old", "new"].map(|place| paths[2].join(place));
    add("lost of 12", lost_in_failover(lab, &contents, &places)? as f64);
    Ok(())
}

/// Host 2 fills a folder, and renames it into the place of the old version. Its database then syncs a row.
fn renamed_folder(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    const FILES: usize = 60;
    let contents = DistinctFiles::new(FILES, 100_000);
    let [folder, new, aside] = ["folder", "new", "aside"].map(|name| paths[VICTIM].join(name));
    contents.write_into(&folder)?;
    lab.sync_all(VICTIM)?;
    prepare_failover(lab)?;
    contents.write_into(&new)?;
    fs::rename(&folder, aside)
        .and_then(|()| fs::rename(new, &folder))
        .map_err(Error::io("replace", &folder))?;
    synced_file(&paths[VICTIM].join("rows"), b"row")?;
    let lost = lost_in_failover(lab, &contents, &[paths[2].join("folder")])?;
    add("whole of 60", (FILES - lost) as f64);
    Ok(())
}

/// Each second, host 2 writes a session and an upload, and host 1 syncs a row. The cable goes a second after the last row.
fn uploads_beside_sessions(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let contents = DistinctFiles::new(10, 30_000);
    let [sessions, uploads] = ["sessions", "uploads"].map(|name| paths[VICTIM].join(name));
    files::make_dir(&sessions)?;
    files::make_dir(&uploads)?;
    let rows = synced_file(&paths[0].join("rows"), b"")?;
    prepare_failover(lab)?;
    let visit = |number: usize| fs::write(sessions.join(number.to_string()), [b's'; 500]);
    let record = |mut rows: &File| rows.write_all(b"row").and_then(|()| rows.sync_data());
    repeat_beside(SECOND, visit, || {
        SystemClock.sleep(SESSIONS_ALONE_TIME);
        for (name, bytes) in contents.iter() {
            fs::write(uploads.join(&name), bytes)
                .and_then(|()| record(&rows))
                .map_err(Error::io("upload", name))?;
            SystemClock.sleep(SECOND);
        }
        Ok(())
    })?;
    drop(rows);
    let lost = lost_in_failover(lab, &contents, &[paths[2].join("uploads")])?;
    add("lost of 10", lost as f64);
    Ok(())
}

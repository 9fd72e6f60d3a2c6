//! Restarts the containers whose open files refuse changes, because this node has lost its session.
//!
//! Most services never open their files again, and neither they nor Docker end them for a failed write.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bramble_base::mount::mount_table;
use bramble_base::task;
use bramble_posix::Vfs;
use bramble_swarm::{Docker as _, DockerSocket};
use raftstore::meta::{Ino, SessionId};

use super::cut_off::{self, CutOffContainers};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// `status` names at most this many programs.
const NAMED_PROGRAMS_MAX: usize = 5;
/// The bits of a descriptor's flags that are zero if it is read-only.
const ACCESS_MODE: u32 = 0o3;

/// A process that has a refused file open for writing.
struct RefusedProcess {
    /// Its name and its id.
    text: String,
    /// The paths of its control groups. Those of a container have its id.
    groups: String,
}

/// Runs until `vfs` is dropped.
pub async fn watch(
    vfs: Weak<Vfs>,
    mount: PathBuf,
    docker: Option<DockerSocket>,
    shown: Arc<CutOffContainers>,
) {
    // The session whose containers were restarted, and its refused files at the last search.
    let (mut handled, mut searched) = (SessionId::default(), Vec::new());
    loop {
        task::next_round(CHECK_INTERVAL).await;
        let Some(vfs) = vfs.upgrade() else { return };
        let ended = vfs.last_ended_session();
        if ended == handled && searched.is_empty() {
            continue;
        }
        let refused = vfs.refused_files();
        drop(vfs);
        if ended == handled && refused == searched {
            continue;
        }
        let mut processes = find_processes(&mount, &refused).await;
        if let Some(docker) = docker
            .as_ref()
            .filter(|docker| !processes.is_empty() && docker.is_running())
        {
            // The next round asks again.
            let Ok(mut containers) = docker.containers().await else {
                continue;
            };
            containers.retain(|container| {
                let own = processes.extract_if(.., |process| process.groups.contains(&container.id));
                own.count() > 0
            });
            // Only once, because a restarted container can have the same file open as a program that is still refused.
            if ended != handled {
                let (docker, shown) = (docker.clone(), Arc::clone(&shown));
                task::spawn(cut_off::restart(docker, mount.clone(), containers, shown));
            }
        }
        *shown.programs.lock() = warning(&processes);
        (handled, searched) = (ended, refused);
    }
}

fn warning(processes: &[RefusedProcess]) -> Option<String> {
    let named = processes.iter().take(NAMED_PROGRAMS_MAX);
    let mut names = Vec::from_iter(named.map(|process| process.text.as_str())).join(", ");
    if processes.len() > NAMED_PROGRAMS_MAX {
        names += &format!(" and {} more", processes.len() - NAMED_PROGRAMS_MAX);
    }
    (!processes.is_empty()).then(|| {
        format!("restart {names}: this node was cut off, and their open files take no changes since then")
    })
}

/// Reads only /proc, which sends the filesystem no request. `refused` is sorted.
async fn find_processes(mount: &Path, refused: &[Ino]) -> Vec<RefusedProcess> {
    if refused.is_empty() {
        return Vec::new();
    }
    let (mount, refused) = (mount.to_owned(), refused.to_vec());
    let search = tokio::task::spawn_blocking(move || {
        let table = mount_table::read_own().ok()?;
        let device = mount_table::mounted_on(&table, &mount).last()?.device;
        let processes = fs::read_dir("/proc").ok()?.flatten();
        let found = processes.filter_map(|entry| {
            let id: u32 = entry.file_name().to_str()?.parse().ok()?;
            refused_process(&entry.path(), id, device, &refused)
        });
        Some(found.collect())
    });
    search.await.ok().flatten().unwrap_or_default()
}

/// `None` also if the process has ended.
fn refused_process(directory: &Path, id: u32, device: &str, refused: &[Ino]) -> Option<RefusedProcess> {
    let mut mounts = Vec::new();
    for entry in fs::read_dir(directory.join("fdinfo")).ok()?.flatten() {
        let details = fs::read_to_string(entry.path()).unwrap_or_default();
        if let Some((mount_id, ino)) = writable_file(&details)
            && refused.binary_search(&ino).is_ok()
        {
            mounts.push(mount_id.to_owned());
        }
    }
    mounts.first()?;
    // Other filesystems have inodes with the same numbers.
    let table = mount_table::read(&directory.join("mountinfo")).ok()?;
    mount_table::entries(&table)
        .find(|mount| mount.device == device && mounts.iter().any(|id| id == mount.id))?;
    let text_of = |file| Some(String::from_utf8_lossy(&fs::read(directory.join(file)).ok()?).into_owned());
    Some(RefusedProcess {
        text: format!("{} (process {id})", text_of("comm")?.trim_end().escape_debug()),
        groups: text_of("cgroup").unwrap_or_default(),
    })
}

/// The mount's id and the inode of a descriptor that is open for writing. `details` is its file in /proc/ID/fdinfo.
fn writable_file(details: &str) -> Option<(&str, Ino)> {
    let field = |name| {
        details
            .lines()
            .find_map(|line| Some(line.strip_prefix(name)?.trim()))
    };
    let is_writable = u32::from_str_radix(field("flags:")?, 8).ok()? & ACCESS_MODE != 0;
    is_writable.then_some((field("mnt_id:")?, field("ino:")?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writable_descriptors_count() {
        let details = |flags| format!("pos:\t0\nflags:\t{flags}\nmnt_id:\t31\nino:\t42\n");
        assert_eq!(writable_file(&details("02102001")), Some(("31", 42)));
        assert_eq!(writable_file(&details("02100000")), None);
        assert_eq!(writable_file(""), None);
    }
}

//! Settings of the machine that the administrator should change. They belong to other packages, so `bootstrap` only
//! reports them.

use std::path::Path;

use bramble_base::mount::mount_point::MOUNT_TYPE;
use bramble_status::MachineReader;
use raftstore::clock::SystemClock;

use super::say;
use crate::command::admin;

/// Prints the hints that need no daemon, so they can come before the setup.
pub(super) fn print_for_machine() {
    for note in MachineReader::of_this_machine().facts(&SystemClock).notes() {
        say(&format!("note: {note}"));
    }
}

/// Prints the hints for a node that runs. They come from its daemon, which watches the voltage and knows the
/// clocks of the other nodes. Also warns if updatedb would index the filesystem.
pub(super) fn print_for_node(store: &Path, mount: &Path) {
    if let Ok(status) = admin::parsed_status(store) {
        for finding in status.machine_findings() {
            say(&format!("WARNING: {} {}", finding.text, finding.advice));
        }
    }

    if std::fs::read_to_string("/etc/updatedb.conf").is_ok_and(|settings| !is_pruned(&settings, mount)) {
        say(&format!(
            "note: updatedb (plocate or mlocate) reads all directories of the cluster every day. Add `{MOUNT_TYPE}` to \
             PRUNEFS in /etc/updatedb.conf"
        ));
    }
}

/// Whether updatedb skips the filesystem with these settings.
fn is_pruned(settings: &str, mount: &Path) -> bool {
    settings
        .lines()
        .filter_map(|line| line.split_once('='))
        .any(|(name, value)| {
            // A line has the form `NAME="word word"`.
            let mut words = value.split('"').nth(1).unwrap_or_default().split_whitespace();
            match name.trim() {
                "PRUNEFS" => words.any(|kind| kind.eq_ignore_ascii_case(MOUNT_TYPE)),
                "PRUNEPATHS" => words.any(|path| mount.starts_with(path)),
                _ => false,
            }
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updatedb_skips_the_mount_by_its_type_or_path() {
        for (settings, skips) in [
            (
                "# PRUNEFS=\"fuse.bramble\"\nPRUNEFS=\"NFS\"\nPRUNEPATHS=\"/mn\"",
                false,
            ),
            ("PRUNEFS = \"NFS fuse.bramble\"", true),
            ("PRUNEPATHS=\"/tmp /mnt\"", true),
        ] {
            assert_eq!(
                is_pruned(settings, Path::new("/mnt/cluster")),
                skips,
                "{settings}"
            );
        }
    }
}

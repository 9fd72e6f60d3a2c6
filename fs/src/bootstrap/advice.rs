//! Settings of the machine that the administrator should change. They belong to other packages, so `bootstrap` only
//! names them.

use std::path::Path;

use bramble_base::mount::mount_point::MOUNT_TYPE;

/// Returns the advice for the machine whose root directory is `root`.
pub(super) fn for_machine(root: &Path, mount: &Path) -> Vec<String> {
    let read = |file: &str| std::fs::read_to_string(root.join(file)).ok();
    let mut advice = Vec::new();
    let limits_memory = match read("sys/fs/cgroup/cgroup.controllers") {
        Some(controllers) => controllers.split_whitespace().any(|name| name == "memory"),
        None => root.join("sys/fs/cgroup/memory").exists(),
    };
    if root.join("run/systemd/system").exists() && !limits_memory {
        advice.push(
            "this kernel cannot limit the memory of the daemon or of containers. On a Raspberry Pi, add \
             `cgroup_enable=memory` to the line in /boot/firmware/cmdline.txt, and reboot"
                .to_owned(),
        );
    }
    if read("etc/updatedb.conf").is_some_and(|settings| !is_pruned(&settings, mount)) {
        advice.push(format!(
            "updatedb (plocate or mlocate) reads all directories of the cluster every day. Add `{MOUNT_TYPE}` to PRUNEFS \
             in /etc/updatedb.conf"
        ));
    }
    advice
}

/// Whether updatedb skips the filesystem with these settings.
fn is_pruned(settings: &str, mount: &Path) -> bool {
    settings
        .lines()
        .filter_map(|line| line.split_once('='))
        .any(|(name, value)| {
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
    #[expect(clippy::disallowed_methods, reason = "files of a test")]
    fn only_missing_settings_are_named() {
        let (controllers, updatedb) = ("sys/fs/cgroup/cgroup.controllers", "etc/updatedb.conf");
        let root = tempfile::tempdir().unwrap();
        for dir in ["run/systemd/system", "sys/fs/cgroup", "etc"] {
            std::fs::create_dir_all(root.path().join(dir)).unwrap();
        }
        for (file, text, words) in [
            (controllers, "cpu io pids\n", "cgroup_enable=memory"),
            (controllers, "cpu memory\n", ""),
            (
                updatedb,
                "# PRUNEFS=\"fuse.bramble\"\nPRUNEFS=\"NFS\"\nPRUNEPATHS=\"/mn\"",
                "PRUNEFS",
            ),
            (updatedb, "PRUNEFS = \"NFS fuse.bramble\"", ""),
            (updatedb, "PRUNEPATHS=\"/tmp /mnt\"", ""),
        ] {
            std::fs::write(root.path().join(file), text).unwrap();
            let advice = for_machine(root.path(), Path::new("/mnt/cluster")).concat();
            assert!(
                advice.contains(words) && advice.is_empty() == words.is_empty(),
                "{text}: {advice}"
            );
        }
    }
}

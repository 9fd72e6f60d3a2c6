//! Boots systemd on a host, with the units of Bramble's package.

use std::path::{Path, PathBuf};

use bramble_hosts::janitor::JanitorProcess;
use bramble_hosts::programs::systemd_below;

use super::command::wait_for;
use super::host::Host;
use super::system::START;
use crate::{Error, Result, files};

/// The paths that the unit uses.
pub const PROGRAM: &str = "/usr/bin/bramble";
pub const STORE: &str = "/var/lib/bramble/store";

const PACKAGE_FILES: [(&str, &str); 3] = [
    (
        "bramble.service",
        include_str!("../../../scripts/systemd/bramble.service"),
    ),
    (
        "bramble-disk.service",
        include_str!("../../../scripts/systemd/bramble-disk.service"),
    ),
    (
        "daemon-ended",
        include_str!("../../../scripts/systemd/daemon-ended"),
    ),
];

/// Boots systemd. It runs in the host's network namespace, so the host's processor time includes it.
pub fn boot(janitor: &JanitorProcess, host: &Host, program: &Path) -> Result<()> {
    for (name, text) in PACKAGE_FILES {
        files::write(&host.dir.join(name), text)?;
    }
    let mounts = files::read(Path::new("/proc/self/mounts"))?;
    // Below the lab's own group, the limits of the devices still apply.
    let group = own_group(&mounts, &files::read(Path::new("/proc/self/cgroup"))?)
        .ok_or_else(|| Error::Usage("systemd needs cgroup v2, which is not mounted".to_owned()))?
        .join(janitor.unique_name(&host.name));
    files::make_dir(&group)?;
    let mut command = host.command("/bin/sh");
    let script = r#"echo $$ >"$0/cgroup.procs"
        exec unshare --pid --fork --kill-child --mount --propagation private --ipc --cgroup /bin/sh -c "$@""#;
    command.args(["-euc", script]).arg(&group);
    command.args([include_str!("systemd.sh"), "boot"]);
    let parent = host.spawn(command.arg(&host.dir).arg(program))?;

    wait_for("systemd to run", START, || {
        let init = systemd_below(parent);
        if let Some(init) = init {
            host.set_init(init);
        }
        Ok(init.is_some())
    })?;
    wait_for("systemd to boot", START, || {
        Ok(host.sh("systemctl is-active multi-user.target").is_ok())
    })
}

/// The directory of a process's group in cgroup v2, from its files `mounts` and `cgroup` in /proc.
fn own_group(mounts: &str, groups: &str) -> Option<PathBuf> {
    let root = mounts.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(1);
        fields.next().filter(|_| fields.next() == Some("cgroup2"))
    })?;
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(Path::new(root).join(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_uses_the_paths_of_the_lab() {
        assert!(
            PACKAGE_FILES[0]
                .1
                .contains(&format!("ExecStart={PROGRAM} run --store {STORE}\n"))
        );
    }

    #[test]
    fn the_group_is_found_beside_cgroup_v1() {
        let v1 = "cgroup /c/cpu cgroup rw,cpu 0 0\n";
        let both = format!("{v1}none /c/unified cgroup2 rw 0 0\n");
        let groups = "1:cpu:/x\n0::/a/b\n";
        assert_eq!(own_group(&both, groups), Some("/c/unified/a/b".into()));
        assert_eq!(own_group(v1, groups), None);
    }
}

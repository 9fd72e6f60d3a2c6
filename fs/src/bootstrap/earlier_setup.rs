//! Finds what an earlier setup, for example with GlusterFS, has left on this machine and what would disturb the
//! new one. `bootstrap` checks this before it changes anything.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use bramble_base::mount::mount_point;

use crate::command::CommandResult;
use crate::vip;

/// The directory of the files that add settings to Docker's systemd unit ("drop-ins").
pub(super) const DOCKER_DROP_INS: &str = "/etc/systemd/system/docker.service.d";

/// Fails if another filesystem is mounted at `mount`, if a drop-in in the directory `docker` makes Docker
/// depend on GlusterFS, or if Bramble has not written the configuration file `keepalived`. The caller passes
/// that file only if it is going to write it.
pub(super) fn check(mount: &Path, docker: &Path, keepalived: Option<&Path>) -> CommandResult {
    if let Some(kind) = mount_point::mounted(mount)?
        && kind != mount_point::MOUNT_TYPE
    {
        bail!(
            "a {kind} filesystem is mounted at {0}: unmount it and remove it from /etc/fstab, or choose another \
             directory with --mount. Nothing was changed",
            mount.display()
        );
    }

    if let Some(file) = needs_gluster(docker) {
        bail!(
            "{0} makes Docker depend on GlusterFS: remove it, and run `systemctl daemon-reload`. Nothing was changed",
            file.display()
        );
    }

    match keepalived {
        Some(file) if vip::is_hand_written(file)? => Err(anyhow!(
            "{0} was not written by `bramble vip`: move it away, or omit --vip. Nothing was changed",
            file.display()
        )),
        _ => Ok(()),
    }
}

/// Returns a drop-in that names GlusterFS outside of a comment.
fn needs_gluster(drop_ins: &Path) -> Option<PathBuf> {
    let names_gluster = |path: &PathBuf| {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let mut settings = text
            .lines()
            .filter(|line| !line.trim_start().starts_with(['#', ';']));
        settings.any(|line| line.contains("gluster"))
    };

    let entries = std::fs::read_dir(drop_ins).ok()?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    paths
        .filter(|path| path.extension().is_some_and(|end| end == "conf"))
        .find(names_gluster)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "files of a test")]

    use super::*;

    #[test]
    fn leftovers_of_an_earlier_setup_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let (mount, keepalived) = (dir.path().join("mount"), dir.path().join("keepalived.conf"));
        let failure = |keepalived| check(&mount, dir.path(), keepalived).unwrap_err().to_string();
        check(&mount, dir.path(), Some(&keepalived)).unwrap();
        assert!(
            check(Path::new("/proc"), dir.path(), None)
                .unwrap_err()
                .to_string()
                .contains("/proc")
        );

        std::fs::write(&keepalived, "vrrp_instance mine {}").unwrap();
        check(&mount, dir.path(), None).unwrap();
        assert!(failure(Some(&keepalived)).contains("keepalived.conf"));

        let drop_in = dir.path().join("storage.conf");
        std::fs::write(&drop_in, "[Unit]\n# not glusterd\nAfter=network.target\n").unwrap();
        check(&mount, dir.path(), None).unwrap();
        std::fs::write(&drop_in, "[Unit]\nRequires=glusterd.service\n").unwrap();
        assert!(failure(None).contains("storage.conf"));
    }
}

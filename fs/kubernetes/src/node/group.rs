//! Gives all files of a volume to a pod's `fsGroup`, the group through which the pod's processes get access.
//!
//! The kubelet would change each file at each start of the pod. So the CSI driver takes this work over, and
//! does it once: it walks the volume depth first, and changes the top directory last. If that directory has
//! the group, an earlier walk has finished. After an interruption, the next call walks again.
//!
//! The walk runs as root, and other pods may change the volume meanwhile. So it opens each entry relative to
//! its directory, follows no symbolic link, and changes a file only through its descriptor.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags};
use rustix::io::Errno;

use crate::tree::DIRECTORY;

/// Each level keeps two descriptors open. A path of 4,096 bytes has no more levels.
const DEPTH_MAX: usize = 2048;

/// Gives `top` and all below it to `group`. Does nothing if `top` has that group already.
pub fn hand_over(top: &OwnedFd, group: u32) -> io::Result<()> {
    if rustix::fs::fstat(top)?.st_gid == group {
        return Ok(());
    }

    let enter = |location: OwnedFd| {
        io::Result::Ok((
            Dir::new(rustix::fs::openat(&location, ".", DIRECTORY, Mode::empty())?)?,
            location,
        ))
    };

    // The stack of open directories, each with its unread entries. A directory changes after its last entry.
    let mut levels = vec![enter(top.try_clone()?)?];
    while let Some((entries, directory)) = levels.last_mut() {
        let Some(entry) = entries.next().transpose()? else {
            change(directory, group)?;
            levels.pop();
            continue;
        };
        if matches!(entry.file_name().to_bytes(), b"." | b"..") {
            continue;
        }

        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let location = match rustix::fs::openat(&*directory, entry.file_name(), flags, Mode::empty()) {
            Err(Errno::NOENT) => continue,
            opened => opened?,
        };

        if !FileType::from_raw_mode(rustix::fs::fstat(&location)?.st_mode).is_dir() {
            change(&location, group)?;
        } else if levels.len() < DEPTH_MAX {
            levels.push(enter(location)?);
        } else {
            return Err(io::Error::other(format!(
                "fsGroup works for at most {DEPTH_MAX} levels of directories"
            )));
        }
    }
    Ok(())
}

/// Gives one file, which may be open with O_PATH, to `group`. Adds the same permissions as the kubelet does
/// for other drivers: read and write for owner and group, and for a directory also search and set-group-id.
fn change(location: &OwnedFd, group: u32) -> io::Result<()> {
    let mode = rustix::fs::fstat(location)?.st_mode;
    let kind = FileType::from_raw_mode(mode);
    if !kind.is_symlink() {
        let added = if kind.is_dir() { 0o2770 } else { 0o660 };
        // fchmod refuses a descriptor with O_PATH, so go through its link in /proc.
        rustix::fs::chmod(
            format!("/proc/self/fd/{}", location.as_raw_fd()),
            Mode::from_raw_mode(mode | added),
        )?;
    }

    // The group comes last, because on the top directory it marks the walk as finished. So a program loses its
    // set-user-id and set-group-id bits. The kubelet restores them, but the whole group can now rewrite it.
    Ok(rustix::fs::chownat(
        location,
        "",
        None,
        Some(Gid::from_raw(group)),
        AtFlags::EMPTY_PATH,
    )?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn a_tree_changes_once_and_no_link_leads_out_of_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(path("top/sub")).unwrap();
        let write = |name| {
            fs::write(path(name), "").unwrap();
            fs::set_permissions(path(name), fs::Permissions::from_mode(0o400)).unwrap();
        };
        ["top/sub/file", "outside"].into_iter().for_each(write);
        symlink("../outside", path("top/link")).unwrap();
        let state = |name| {
            path(name)
                .metadata()
                .map(|found| (found.gid(), found.mode() & 0o2070))
                .unwrap()
        };
        let (outside, top) = (state("outside"), fs::File::open(path("top")).unwrap().into());
        hand_over(&top, 4321).expect("this test needs root");
        assert_eq!(
            ["top", "top/sub", "top/sub/file"].map(state),
            [(4321, 0o2070), (4321, 0o2070), (4321, 0o60)]
        );
        assert_eq!(state("outside"), outside);
        write("top/key");
        hand_over(&top, 4321).unwrap();
        assert_eq!(state("top/key"), (4321, 0));
    }
}

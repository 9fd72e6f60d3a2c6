//! Reads facts about the processes of this machine from `/proc`: which ones exist, in which container each
//! runs, and which files it has mapped. The daemon needs them to find the applications that use its mount.
//!
//! A process can end at any moment. So nothing here fails: a file that cannot be read counts as empty.

/// A container's id has this many hexadecimal digits.
const CONTAINER_ID_CHARS: usize = 64;

/// The ids of all processes. Empty if `/proc` is not mounted.
pub fn process_ids() -> impl Iterator<Item = u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The contents of `/proc/ID/FILE`. Names and paths in it can have any bytes, so those that are not UTF-8 are
/// replaced.
#[must_use]
pub fn process_text(id: u32, file: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(format!("/proc/{id}/{file}")).unwrap_or_default()).into_owned()
}

/// The innermost container in the text of `/proc/PID/cgroup`.
///
/// Each runtime puts the id into the name of a group: `ID`, `docker-ID.scope`, `libpod-ID`, `cri-containerd-ID.scope`.
#[must_use]
pub fn container_id(control_groups: &str) -> Option<&str> {
    let groups = control_groups.lines().flat_map(|line| line.rsplit('/'));
    // Podman's monitor, conmon, has the id in its group's name, but runs outside of the container.
    groups
        .filter(|group| !group.contains("conmon"))
        .find_map(|group| {
            let id = group.trim_end_matches(".scope").rsplit('-').next()?;
            (id.len() == CONTAINER_ID_CHARS && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
        })
}

/// A file that a process has mapped into its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileMapping {
    pub device: u64,
    pub ino: u64,
    /// The mapping is shared and writable, so the process can change the file without a system call.
    pub changes_file: bool,
}

impl FileMapping {
    /// Parses a line of `/proc/PID/maps`: addresses, access, offset, device, inode and path, as in
    /// `7f00-7f10 rw-s 00000000 fe:1a 42 /a`.
    #[must_use]
    pub fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split(' ');
        let access = fields.nth(1)?;
        let (major, minor) = fields.nth(1)?.split_once(':')?;
        let number = |text| u32::from_str_radix(text, 16).ok();
        Some(Self {
            device: rustix::fs::makedev(number(major)?, number(minor)?),
            ino: fields.next()?.parse().ok()?,
            changes_file: access.contains('w') && access.ends_with('s'),
        })
    }
}

/// All mappings of the process `id`. An anonymous one has the inode number 0.
#[must_use]
pub fn file_mappings(id: u32) -> Vec<FileMapping> {
    process_text(id, "maps")
        .lines()
        .filter_map(FileMapping::parse)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_control_group_names_the_container() {
        let id = "0f".repeat(32);
        for (groups, is_container) in [
            ("0::/system.slice/docker-ID.scope\n", true),
            ("1:cpu:/docker/ID\n0::/\n", true),
            ("0::/system.slice/web.service/libpod-payload-ID", true),
            ("0::/machine.slice/libpod-ID.scope/container", true),
            ("0::/machine.slice/libpod-conmon-ID.scope", false),
            ("0::/system.slice/cron.service\n", false),
        ] {
            let expected = is_container.then_some(&*id);
            assert_eq!(container_id(&groups.replace("ID", &id)), expected, "{groups}");
        }
    }

    #[test]
    fn only_a_shared_and_writable_mapping_changes_its_file() {
        for (access, changes_file) in [("rw-s", true), ("rw-p", false), ("r--s", false)] {
            let expected = FileMapping {
                device: rustix::fs::makedev(254, 26),
                ino: 42,
                changes_file,
            };
            let line = format!("7f00-7f10 {access} 00000000 fe:1a 42     /a b");
            assert_eq!(FileMapping::parse(&line), Some(expected));
        }
    }
}

//! Mounts a GlusterFS volume for one pass of `bramble import`.
//!
//! The import finds changed files by their attributes, so it cannot use the mount that the applications have.
//! A mount that is in use can show old attributes, and old bytes of a file whose mtime is the same. Without
//! the option `acl`, it does not return ACLs. So each pass makes a new, read-only mount, and detaches it at
//! once: only an open directory keeps it alive.
//!
//! In GlusterFS's terms, a *brick* is the directory in which one server keeps its part of a volume. A
//! replicated volume has each file on several bricks, and a distributed one spreads its files over them. The
//! *translators* are the layers of the client.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use bramble_base::mount::mount_table;
use bramble_base::tree::{OpenTree, path_of};
use rustix::fs::{Mode, OFlags};
use rustix::mount::UnmountFlags;

use super::error::{ImportError, ImportResult};

const GLUSTER_TYPE: &str = "fuse.glusterfs";
/// A mount serves one pass, so the kernel may keep what the listing has fetched.
const GLUSTER_OPTIONS: &str =
    "ro,acl,nosuid,nodev,attribute-timeout=86400,entry-timeout=86400,log-level=ERROR";
/// Without the volume's option `features.ctime`, each brick has its own times for a file. This keeps a mount
/// from preferring the local brick, so all passes read a name from the same one.
const SAME_BRICK_OPTION: &str = "xlator-option=*replicate*.choose-local=off";

/// A directory of a GlusterFS volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GlusterDirectory {
    /// `SERVER:/VOLUME`, as in fstab.
    volume: String,
    /// Relative to the root of that mount.
    below: PathBuf,
}

impl GlusterDirectory {
    /// Parses `SERVER:/VOLUME` or `SERVER:/VOLUME/DIR`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (server, path) = text.rsplit_once(":/").or_else(|| text.split_once(':'))?;
        let (volume, below) = path.split_once('/').unwrap_or((path, ""));

        // mount.glusterfs is a shell script that splits and expands its arguments.
        let is_plain = |word: &str| {
            word.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
                && word
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "._-:,".contains(c))
        };
        (is_plain(server) && is_plain(volume)).then(|| Self {
            volume: format!("{server}:/{volume}"),
            below: below.trim_matches('/').into(),
        })
    }

    /// Finds the volume of a canonical path in the text of a mountinfo file.
    pub(super) fn mounted_at(table: &str, path: &Path) -> Option<Self> {
        let mount = mount_table::containing(table, path)?;
        let below =
            Path::new(mount.root().trim_start_matches('/')).join(path.strip_prefix(mount.point()).ok()?);
        (mount.kind == GLUSTER_TYPE).then(|| Self {
            volume: mount.source(),
            below: below.components().collect(),
        })
    }

    /// A name that is the same for all servers and mount points.
    pub(super) fn origin(&self) -> String {
        format!("{} of GlusterFS", self.full_path().display())
    }

    /// `VOLUME/DIR`.
    pub(super) fn full_path(&self) -> PathBuf {
        let volume = self.volume.rsplit(':').next().unwrap_or_default();
        Path::new(volume.trim_start_matches('/'))
            .join(&self.below)
            .components()
            .collect()
    }

    /// Mounts the volume read-only. The mount ends with the returned tree, also if this process is killed.
    pub(super) fn mount(&self, name: &Path) -> ImportResult<OpenTree> {
        // GlusterFS's client process unmounts its path when it ends, which can be during the next pass. So
        // each mount gets a path of its own.
        static MOUNTS: AtomicU32 = AtomicU32::new(0);
        let number = MOUNTS.fetch_add(1, Ordering::Relaxed);
        let dir = PathBuf::from(format!("/run/bramble-import-{}-{number}", std::process::id()));
        let point = dir.join("mount");
        let log = dir.join("log");
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&point);
        made.map_err(|error| ImportError::io("create", &point, error))?;

        let root = self.run_mount(&point, &log).and_then(|()| {
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
            rustix::fs::open(&point, flags, Mode::empty())
                .map_err(|error| ImportError::io("open", name, error))
        });

        // Clean up now, also after a failure. If the root is open, it keeps the detached mount alive.
        let _ = rustix::mount::unmount(&point, UnmountFlags::DETACH);
        let _ = fs::remove_file(&log);
        let _ = fs::remove_dir(&point).and_then(|()| fs::remove_dir(&dir));

        let mut tree = OpenTree::new(root?, name);
        if may_lack_files(&Path::new(&path_of(&tree.root)).join(".meta/graphs/active")) {
            return Err(ImportError::BrickOffline(self.volume.clone()));
        }
        let below = tree.open(&self.below, OFlags::PATH | OFlags::DIRECTORY);
        tree.root = below.map_err(|error| ImportError::io("open", name, error))?;
        Ok(tree)
    }

    /// Runs `mount`. The client writes its log to `log`.
    fn run_mount(&self, point: &Path, log: &Path) -> ImportResult<()> {
        let failed = |why: String| ImportError::GlusterMount {
            volume: self.volume.clone(),
            why,
        };

        let options = format!("{GLUSTER_OPTIONS},{SAME_BRICK_OPTION},log-file={}", log.display());
        let output = Command::new("mount")
            .args(["-t", "glusterfs", "-o", &options, &self.volume])
            .arg(point)
            .stdin(Stdio::null())
            .output()
            .map_err(|error| failed(error.to_string()))?;
        if output.status.success() {
            return Ok(());
        }

        // The client prints only that it has failed. The reason is in the first line of its log with the
        // level E.
        let log = fs::read_to_string(log).unwrap_or_default();
        let logged = log
            .lines()
            .find(|line| line.contains("] E ["))
            .and_then(|line| line.split_once(": "));
        let printed = String::from_utf8_lossy(&output.stderr);
        let why = logged.map_or(printed.trim(), |(_, why)| why);
        Err(failed(why.trim_end_matches(['.', ' ']).to_owned()))
    }
}

/// Whether the volume is distributed and has an offline brick. Such a volume leaves the files of that brick
/// out of its listings, and reports no error, so the import would remove their copies. `graph` is the
/// directory in which the client shows its translators.
fn may_lack_files(graph: &Path) -> bool {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut is_distributed = false;
    let mut is_offline = false;
    for translator in entries(graph) {
        let name = translator.file_name().to_string_lossy().into_owned();
        // The translator `dht` distributes files over its subvolumes. Each `client` translator is the
        // connection to one brick.
        if name.ends_with("-dht") {
            is_distributed |= entries(&translator.path().join("subvolumes")).count() > 1;
        } else if name.contains("-client-") {
            let state = fs::read_to_string(translator.path().join("private")).unwrap_or_default();
            is_offline |= state.lines().any(|line| line.trim() == "connected = 0");
        }
    }
    is_distributed && is_offline
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_names_of_a_gluster_directory_have_one_origin() {
        let table = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                     35 22 0:41 / /mnt/old\\040one rw - autofs systemd-1 rw\n\
                     36 35 0:42 / /mnt/old\\040one rw shared:1 - fuse.glusterfs localhost:/gv0 rw\n\
                     37 22 0:42 /web /srv rw - fuse.glusterfs localhost:gv0 rw\n\
                     38 22 0:43 / /var/www rw - fuse.glusterfs pi-2:/gv0/web/html rw\n\
                     39 36 0:44 / /mnt/old\\040one/tmp rw - tmpfs tmpfs rw\n";
        let mounted = |path| GlusterDirectory::mounted_at(table, Path::new(path));
        for found in [
            mounted("/mnt/old one/web/html"),
            mounted("/srv/html"),
            mounted("/var/www"),
            GlusterDirectory::parse("pi-1:/gv0/web/html/"),
            GlusterDirectory::parse("pi-1:gv0/web/html"),
        ] {
            assert_eq!(found.unwrap().origin(), "gv0/web/html of GlusterFS");
        }
        assert_eq!((mounted("/mnt/old one/tmp"), mounted("/srv2")), (None, None));
        for wrong in ["/mnt/a:b", "pi-1:", ":/gv0", "-o:/gv0", "pi 1:/gv0", "gv0"] {
            assert_eq!(GlusterDirectory::parse(wrong), None, "{wrong}");
        }
    }
}

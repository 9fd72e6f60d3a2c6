//! The file in the store that tells an administrator or a script which process to signal. It is only a hint:
//! locks keep a second daemon away.

use bramble_data_dir::layout::Layout;

use super::fd_store;

/// Deletes the file when it is dropped. [`PidFile::write`] creates it, once the node has started.
pub(crate) struct PidFile(pub(crate) Layout);

impl PidFile {
    /// Writes the id of the process that stops the node when it gets SIGTERM. That is the parent process of
    /// `bramble run` if there is one, and otherwise the daemon.
    pub(crate) fn write(layout: &Layout) -> std::io::Result<()> {
        let pid = if fd_store::belongs_to_parent() {
            std::os::unix::process::parent_id()
        } else {
            std::process::id()
        };
        #[expect(clippy::disallowed_methods, reason = "a hint for people, not data")]
        std::fs::write(layout.pid(), format!("{pid}\n"))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(self.0.pid());
    }
}

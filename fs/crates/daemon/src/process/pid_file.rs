//! The file in the store that names the process to signal.

use bramble_data_dir::layout::Layout;

use super::fd_store;

/// Holds the id of the process that stops the node when it gets SIGTERM: the daemon, or its parent.
/// The file is deleted when this is dropped.
pub(crate) struct PidFile(pub(crate) Layout);

impl PidFile {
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

//! Commands that work on all files of a branch without a pause, as those of a shell script do.

use rustix::fs::RenameFlags;

use super::changes::{ByteEdit, Change, NewBytes, type_letter};
use super::writer::{BranchWriter, StateUnknown};
use crate::injector::pick;

#[derive(Clone, Copy)]
enum ShellCommand {
    Copy,
    Rewrite,
    Truncate,
    Chmod,
    Rename,
    Link,
    Remove,
}

const COMMANDS: [ShellCommand; 7] = {
    use ShellCommand::*;
    [Copy, Rewrite, Truncate, Chmod, Rename, Link, Remove]
};

impl BranchWriter<'_> {
    /// Fills the branch, and then runs some commands. Each takes all files, or only one.
    pub(super) fn run_script(&mut self) -> Result<(), StateUnknown> {
        for _ in 0..pick(0..8) {
            self.run_command(ShellCommand::Copy, "")?;
        }
        if pick(0..2) == 0 {
            self.sync_all()?;
        }
        for _ in 0..pick(1..5) {
            let mut files = Vec::from_iter(self.branch.history.lock().newest().paths().into_keys());
            files.retain(|path| type_letter(path) == 'f');
            if pick(0..3) == 0 && !files.is_empty() {
                files = vec![files.swap_remove(pick(0..files.len()))];
            }
            let command = COMMANDS[pick(0..COMMANDS.len())];
            files
                .iter()
                .try_for_each(|path| self.run_command(command, path))?;
        }
        Ok(())
    }

    fn run_command(&mut self, command: ShellCommand, path: &str) -> Result<(), StateUnknown> {
        let other = self.random_path('f');
        let write = Change::Edit(ByteEdit::Write(0, NewBytes::random(self.lengths)));
        let (path, changes) = match command {
            ShellCommand::Copy => (other.as_str(), vec![Change::creation(), write]),
            ShellCommand::Rewrite => (path, vec![Change::Edit(ByteEdit::Empty), write]),
            ShellCommand::Truncate => (path, vec![Change::Edit(ByteEdit::Empty)]),
            ShellCommand::Chmod => (path, vec![Change::SetMode(libc::S_IFREG | pick(0..=0o777))]),
            ShellCommand::Rename => (path, vec![Change::RenameTo(other, RenameFlags::empty())]),
            ShellCommand::Link => (path, vec![Change::LinkTo(other)]),
            ShellCommand::Remove => (path, vec![Change::Remove]),
        };
        for change in changes {
            self.change(path, change)?;
        }
        self.close_last_file()
    }
}

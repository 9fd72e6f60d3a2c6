//! Two small files beside Docker's socket, which say that this machine is shutting down, or that Docker alone
//! is stopping.
//!
//! `bramble drain` writes them while systemd stops the machine or Docker, and removes them at the next start.
//! The daemon reads them for the node's status, from which the other machines learn of the shutdown. The
//! virtual address also leaves a machine whose Docker has announced its stop. The files lie in /run, which a
//! boot empties, so an old one cannot outlive the shutdown.

use std::path::PathBuf;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::DockerSocket;

/// How far the shutdown of a machine has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShutdownStep {
    /// No container of this machine needs the filesystem any more.
    DockerStopped,
    /// Containers may still need the files. Also stands for the steps of newer binaries.
    #[serde(other)]
    Begun,
}

impl DockerSocket {
    fn shutdown_note(&self) -> PathBuf {
        self.path().with_file_name("bramble-shutdown")
    }

    /// `None` unless the machine is shutting down.
    #[must_use]
    pub fn shutdown_step(&self) -> Option<ShutdownStep> {
        let note = fs::read(self.shutdown_note()).ok()?;

        // The file is empty for a moment while a command writes it. `Begun` is the cautious reading.
        Some(serde_json::from_slice(&note).unwrap_or(ShutdownStep::Begun))
    }

    /// Writes the step of the shutdown. `None` removes the file.
    #[expect(clippy::disallowed_methods, reason = "the note must not survive a power cut")]
    pub fn note_shutdown(&self, step: Option<ShutdownStep>) -> io::Result<()> {
        match step {
            Some(step) => fs::write(self.shutdown_note(), serde_json::to_vec(&step)?),
            None if self.shutdown_step().is_some() => fs::remove_file(self.shutdown_note()),
            None => Ok(()),
        }
    }

    fn stop_note(&self) -> PathBuf {
        self.path().with_file_name("bramble-docker-stop")
    }

    /// Whether Docker has announced a stop of its own, and has not started since.
    #[must_use]
    pub fn is_stop_announced(&self) -> bool {
        self.stop_note().exists()
    }

    /// Creates the file that announces Docker's stop.
    #[expect(clippy::disallowed_methods, reason = "the note must not survive a power cut")]
    pub fn announce_stop(&self) -> io::Result<()> {
        fs::write(self.stop_note(), b"")
    }

    /// Removes the file of [`Self::announce_stop`], if it exists.
    pub fn withdraw_stop(&self) -> io::Result<()> {
        if self.is_stop_announced() {
            fs::remove_file(self.stop_note())
        } else {
            Ok(())
        }
    }
}

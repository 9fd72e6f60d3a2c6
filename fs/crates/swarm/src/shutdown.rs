//! Tells the daemon how far the shutdown of its machine is, or that Docker alone stops. The notes lie in /run, so no boot
//! finds an old one.

use std::path::PathBuf;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::DockerSocket;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShutdownStep {
    DockerStopped,
    /// Containers may still need the files. Also stands for the steps of newer binaries.
    #[serde(other)]
    Begun,
}

impl DockerSocket {
    fn shutdown_note(&self) -> PathBuf {
        self.path().with_file_name("bramble-shutdown")
    }

    #[must_use]
    pub fn shutdown_step(&self) -> Option<ShutdownStep> {
        let note = fs::read(self.shutdown_note()).ok()?;
        // The file is empty while a command writes it.
        Some(serde_json::from_slice(&note).unwrap_or(ShutdownStep::Begun))
    }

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

    #[expect(clippy::disallowed_methods, reason = "the note must not survive a power cut")]
    pub fn announce_stop(&self, stops: bool) -> io::Result<()> {
        match stops {
            true => fs::write(self.stop_note(), b""),
            false if self.is_stop_announced() => fs::remove_file(self.stop_note()),
            false => Ok(()),
        }
    }
}

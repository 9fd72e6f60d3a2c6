//! Installs the program as a package would.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::janitor::Janitor;
use crate::machine::Machine;
use crate::{bramble, run};

pub fn previous_program() -> PathBuf {
    std::env::var_os("BRAMBLE_PREVIOUS")
        .expect("BRAMBLE_PREVIOUS is the path of a program")
        .into()
}

/// The place where a package manager installs the program.
pub struct Installation(tempfile::TempDir);

impl Installation {
    pub fn new(program: &Path) -> Self {
        let installation = Self(tempfile::tempdir().unwrap());
        installation.install(program);
        installation
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().join("bramble")
    }

    /// Replaces the program, as dpkg does it.
    pub fn install(&self, program: &Path) {
        let new = self.path().with_extension("dpkg-new");
        fs::copy(program, &new).unwrap();
        fs::rename(new, self.path()).unwrap();
    }
}

/// Creates a machine with the program, the units, and the service in Docker's place, but without the package.
pub fn machine_with_units<'j>(janitor: &'j Janitor, name: &str) -> Machine<'j> {
    let machine = Machine::new(janitor, name);
    fs::copy(bramble(), machine.initial_file("usr/bin/bramble")).unwrap();
    let units = machine.initial_file("usr/lib/systemd/system/bramble.service");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/systemd/.");
    run("cp", [Path::new("-r"), &source, units.parent().unwrap()]);
    fs::copy(
        source.join("daemon-ended"),
        machine.initial_file("usr/lib/bramble/daemon-ended"),
    )
    .unwrap();
    for unit in ["bramble", "docker"] {
        let link = format!("etc/systemd/system/multi-user.target.wants/{unit}.service");
        let unit = format!("/usr/lib/systemd/system/{unit}.service");
        symlink(unit, machine.initial_file(&link)).unwrap();
    }
    machine
}

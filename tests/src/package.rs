//! Builds the Debian package from the program under test.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::run::{bramble, describe};

/// Builds the package into `out`, which must not contain another one. Returns its path.
///
/// # Panics
/// If that does not work.
#[must_use]
pub fn build(out: &Path) -> PathBuf {
    build_with(out, &[])
}

/// The same for `bramble-kubernetes`, whose program the variable `BRAMBLE_KUBERNETES` can name.
#[must_use]
pub fn build_kubernetes(out: &Path) -> PathBuf {
    build_with(out, &["--kubernetes"])
}

fn build_with(out: &Path, options: &[&str]) -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/package");
    let output = Command::new(script)
        .env("BRAMBLE", bramble())
        .args(["--debug", "--out", out.to_str().unwrap()])
        .args(options)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(output.status.success(), "scripts/package: {}", describe(&output));
    let files = std::fs::read_dir(out).unwrap().map(|entry| entry.unwrap().path());
    let mut packages = files.filter(|path| path.extension().is_some_and(|end| end == "deb"));
    let package = packages.next().expect("scripts/package made a package");
    assert_eq!(packages.next(), None);
    package
}

//! Sets `BRAMBLE_COMMIT`. Only this crate gets it, so a new commit compiles no other crate again.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let branch = git(&["symbolic-ref", "HEAD"]);
    // A packed branch has no file, but each commit extends the log.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        // For a missing file, Cargo would run this script in each build.
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    let commit = git(&["rev-parse", "--short=7", "HEAD"]).unwrap_or_else(|| "unknown".into());
    println!("cargo::rustc-env=BRAMBLE_COMMIT={commit}");
}

fn git(arguments: &[&str]) -> Option<String> {
    // An unpacked archive may lie within another project's repository, which git must not find.
    let output = Command::new("git")
        .arg("--git-dir=../.git")
        .args(arguments)
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

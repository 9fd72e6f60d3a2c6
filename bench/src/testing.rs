//! Help for tests that compare with fio.

use std::io::{ErrorKind, Write as _};
use std::process::{Command, Output};

/// Runs fio. If this machine has none, reports the test as left out, which fails it in CI.
pub fn fio_output(fio: &mut Command) -> Option<Output> {
    match fio.output() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let line = format!(
                "left out: {}, which needs fio\n",
                std::thread::current().name().unwrap()
            );
            assert!(
                std::env::var_os("CI").is_none_or(|value| value.is_empty()),
                "{line}"
            );
            // The harness would hide the output of `eprintln!`.
            std::io::stderr().write_all(line.as_bytes()).unwrap();
            None
        }
        output => Some(output.unwrap()),
    }
}

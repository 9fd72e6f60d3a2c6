//! Prints the progress and the advice of `bramble import`.

use std::io::Write as _;

/// Prints a line, without control codes that a file's name could contain. Unlike `println!`, it ignores
/// errors: a closed terminal or pipe must not end the import while the applications are stopped.
pub(super) fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{}", crate::output::without_codes(line));
}

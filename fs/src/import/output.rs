//! What an import prints.

use std::io::Write as _;

/// Prints a line. A closed terminal or pipe must not end the import while the stack is stopped.
pub(super) fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{}", crate::output::without_codes(line));
}

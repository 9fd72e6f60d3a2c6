//! Questions to the administrator.

use std::io::{BufRead as _, IsTerminal as _};

/// Returns the answer. `None` if standard input is not a terminal.
pub(crate) fn ask(question: &str) -> Option<String> {
    if !std::io::stdin().is_terminal() {
        return None;
    }
    // A script may have redirected the output, and would then wait without a word.
    eprint!("{question} ");
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer).ok()?;
    Some(answer.trim().to_owned())
}

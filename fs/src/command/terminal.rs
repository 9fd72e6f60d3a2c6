//! Questions to the administrator.

use std::io::{BufRead as _, IsTerminal as _};

/// Asks `question`, and returns the trimmed answer. `None` if the standard input is not a terminal, as in a
/// script, or cannot be read. The caller decides whether to go on without an answer.
pub(crate) fn ask(question: &str) -> Option<String> {
    if !std::io::stdin().is_terminal() {
        return None;
    }
    // The question goes to the standard error. If the standard output is redirected, a question there would
    // be invisible, and the command would seem to hang.
    eprint!("{question} ");
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer).ok()?;
    Some(answer.trim().to_owned())
}

//! Questions to the administrator.

use std::io::{BufRead, IsTerminal as _};

/// Asks `question`, and returns the trimmed answer. `None` if the standard input is not a terminal, as in a
/// script. The caller decides whether to go on without an answer.
pub(crate) fn ask(question: &str) -> Option<String> {
    if !std::io::stdin().is_terminal() {
        return None;
    }
    // The question goes to the standard error. If the standard output is redirected, a question there would
    // be invisible, and the command would seem to hang.
    eprint!("{question} ");
    Some(read_answer(std::io::stdin().lock()))
}

/// An answer that cannot be read is empty, as at the end of the input, and so confirms nothing.
fn read_answer(mut input: impl BufRead) -> String {
    let mut line = Vec::new();
    if input.read_until(b'\n', &mut line).is_err() {
        return String::new();
    }
    String::from_utf8_lossy(&line).trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_is_not_utf8_is_still_an_answer() {
        assert_eq!(read_answer(&b" yes\nno\n"[..]), "yes");
        assert_eq!(read_answer(&b"n\xf6\n"[..]), "n\u{fffd}");
    }
}

//! Parses the files of `--env-file` and `--key-file`, which have restic's credentials and the repository's
//! key.
//!
//! People write these files by hand, with quotes and comments, but a secret can itself contain a quote or a
//! `#`. So where a line can be read in two ways, the parser chooses one and returns a warning. No message
//! quotes a value or a whole line, because that can be a secret.

use std::collections::BTreeMap;

use bramble_base::human::parse::{self, QUOTES};

/// Why a file of variables is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvironmentError {
    #[error("line {line} does not have the form NAME=VALUE")]
    Malformed { line: usize },
    /// Bramble sets this variable itself.
    #[error(
        "remove {name} from line {line}: give the repository as an argument, and its key with --key-file"
    )]
    Reserved { name: String, line: usize },
}

/// The variables for restic from one file.
#[derive(Default)]
pub struct ResticEnvironment {
    pub variables: BTreeMap<String, String>,
    /// One for each line that can be read in two ways.
    pub warnings: Vec<String>,
}

impl ResticEnvironment {
    /// Parses lines of the form `NAME=VALUE`.
    pub fn parse(text: &str) -> Result<Self, EnvironmentError> {
        let mut environment = Self::default();
        for (number, line) in parse::content_lines(text) {
            let (name, value) = line.split_once('=').unwrap_or_default();
            let name = match variable_name(name) {
                Some(name) if !value.contains('\0') => name,
                _ => return Err(EnvironmentError::Malformed { line: number }),
            };
            if name.starts_with("RESTIC_REPOSITORY") || name.starts_with("RESTIC_PASSWORD") {
                return Err(EnvironmentError::Reserved { name, line: number });
            }

            let (value, doubt) = secret(value);
            let warning = doubt.map(|doubt| {
                format!("in line {number}, {doubt}. Quotes around the value show where it ends")
            });
            environment.warnings.extend(warning);
            environment.variables.insert(name, value.to_owned());
        }
        Ok(environment)
    }
}

/// The name before the `=`, without a leading `export`. `None` if it is not valid.
fn variable_name(text: &str) -> Option<String> {
    let name = match *text.split_whitespace().collect::<Vec<_>>() {
        [export, name] if export.eq_ignore_ascii_case("export") => name,
        [name] => name,
        _ => return None,
    };
    let is_valid = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    // restic and rclone read upper case. Some tools read `http_proxy` only in lower case.
    is_valid.then(|| {
        if name.ends_with("_proxy") {
            name.to_owned()
        } else {
            name.to_ascii_uppercase()
        }
    })
}

/// Returns the value after the `=`, and a remark on how it was read if that is in doubt. Without quotes, only
/// a `#` between blanks, or after a blank at the end, begins a comment.
fn secret(text: &str) -> (&str, Option<&'static str>) {
    let whole = parse::trim(text);
    if let Some(value) = quoted(whole) {
        return (value, None);
    }

    let mut doubt = whole
        .starts_with(QUOTES)
        .then_some("the quote is a part of the value");
    for (at, _) in text.match_indices('#') {
        if text[..at].ends_with(char::is_whitespace) {
            if text[at + 1..].chars().next().is_none_or(char::is_whitespace) {
                return (parse::trim(&text[..at]), Some("# begins a comment"));
            }
            doubt = Some("# is a part of the value");
        }
    }
    (whole, doubt)
}

/// The text between two quotes, if at most a comment follows.
fn quoted(text: &str) -> Option<&str> {
    let opening = text.chars().next()?;
    let rest = text.strip_prefix(QUOTES)?;
    // Typographic quotes open and close with different characters.
    let closes = |c: char| c == opening || (!opening.is_ascii() && !c.is_ascii() && QUOTES.contains(&c));
    rest.match_indices(closes).find_map(|(at, quote)| {
        let after = &rest[at + quote.len()..];
        let is_comment = after.starts_with(char::is_whitespace) && after.trim_start().starts_with('#');
        (after.is_empty() || is_comment).then_some(&rest[..at])
    })
}

/// Warns if a key file seems to have a comment, quotes or a second line. As for restic, the whole file is the
/// key. Nothing is removed, because a repository can have a key that looks like a comment.
#[must_use]
pub fn key_warning(text: &str) -> Option<String> {
    let mut lines = (1..)
        .zip(text.lines().map(parse::trim))
        .filter(|(_, line)| !line.is_empty());
    let first = lines
        .next()
        .filter(|(_, line)| line.starts_with("# ") || secret(line) != (*line, None));
    let (number, _) = first.or_else(|| lines.next())?;
    Some(format!(
        "all of line {number} is a part of the key. A key file has no comments and no quotes"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_goes_and_a_secret_stays() {
        for (line, value, warnings) in [
            ("export A='x=y'", "x=y", 0),
            ("A=\"\"", "", 0),
            (" a = xY ", "xY", 0),
            ("A=#x#y# z", "#x#y# z", 0),
            ("A=' x # y'", " x # y", 0),
            ("A='x'#y'", "x'#y", 0),
            ("A='x' #the 'old'", "x", 0),
            ("A=“x”", "x", 0),
            ("A=x#y\t# it's new", "x#y", 1),
            ("A=x #y", "x #y", 1),
            ("A='x\"", "'x\"", 1),
        ] {
            let read = ResticEnvironment::parse(&format!("# S3\r{line}\r\nhttp_proxy=p")).unwrap();
            assert_eq!(
                (&*read.variables["A"], read.warnings.len()),
                (value, warnings),
                "{line}"
            );
            assert_eq!(read.variables["http_proxy"], "p");
        }
        for wrong in ["secret", "a b=secret", "RESTIC_PASSWORD=secret"] {
            let error = ResticEnvironment::parse(wrong).err().unwrap().to_string();
            assert!(error.contains("line 1") && !error.contains("secret"));
        }
    }

    #[test]
    fn a_doubtful_key_names_its_line() {
        assert_eq!(key_warning("\n #a#b c\r\n\n"), None);
        for (text, line) in [("# NAS\nk", 1), ("\n'k'", 2), ("k # NAS", 1), ("k\n\nNAS", 3)] {
            assert!(key_warning(text).unwrap().contains(&format!("line {line} ")));
        }
    }
}

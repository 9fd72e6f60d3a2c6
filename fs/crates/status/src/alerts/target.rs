//! The targets that alerts can go to, which commands call addresses: how they are parsed, stored and shown.
//!
//! A target is a topic of the push service ntfy, a webhook, a mailbox or an executable. The parsers accept
//! what people paste, such as quotes and capitals. An address can contain secrets, so there are three forms:
//!
//! - The stored form has everything.
//! - `Display` hides the password. It is for root, because a path or a topic can be a secret too.
//! - `AlertTarget::label` has only the number and the kind, and may be shown to anybody.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use bramble_base::human::parse::{QUOTES, keyword, trim};
use hyper::Uri;
use serde::{Deserialize, Serialize};

const ADDRESS_BYTES_MAX: usize = 2000;
const NTFY_SERVER: &str = "https://ntfy.sh";
const NTFY_TOPIC_BYTES_MAX: usize = 64;
/// On this port, a mail server expects TLS from the first byte.
const SMTPS_PORT: u16 = 465;

/// Why a text is no address. Each message says what to type.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    #[error("give ntfy, ntfy:TOPIC, https://HOST/PATH, mail:NAME@DOMAIN or run:/PATH/TO/PROGRAM")]
    Kind,
    #[error(
        "a web address begins with https:// or http://, has no spaces, and at most {ADDRESS_BYTES_MAX} characters"
    )]
    Web,
    #[error(
        "a password in an address needs percent-encoding, such as %23 for #. Or give --user and --password-file"
    )]
    Login,
    #[error(
        "a topic has up to {NTFY_TOPIC_BYTES_MAX} letters, digits, - and _. For your own server, give ntfy:https://HOST/TOPIC"
    )]
    Topic,
    #[error("{0:?} is not a mail address: give one address as NAME@DOMAIN")]
    Mailbox(String),
    #[error("give the mail server as HOST:PORT, such as smtp.example.org:587")]
    MailServer,
    #[error("give the whole path of the program, such as run:/usr/local/bin/notify")]
    Executable,
}

/// Removes spaces and a pair of quotes. A `#` stays, because addresses and paths can contain one.
#[must_use]
pub fn unquoted(text: &str) -> &str {
    let inner = trim(text)
        .strip_prefix(QUOTES)
        .and_then(|rest| rest.strip_suffix(QUOTES));
    trim(inner.unwrap_or(text))
}

/// An address for HTTP or HTTPS. All of it but the host can be secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebAddress(pub(super) String);

impl FromStr for WebAddress {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, TargetError> {
        let address = Self(unquoted(text).into());
        let (_, login, host, _) = address.parts();
        let scheme = address
            .0
            .parse::<Uri>()
            .ok()
            .and_then(|uri| uri.into_parts().scheme);

        // A `/`, `?` or `#` in a password ends the host early, so the password's beginning looks like a port.
        // The colons of an IPv6 address in brackets separate no port.
        let port = if host.ends_with(']') {
            None
        } else {
            host.rsplit_once(':')
        };
        let has_bad_port = port.is_some_and(|(_, port)| port.contains(|c: char| !c.is_ascii_digit()));
        if login.contains('@')
            || (!login.is_empty() && scheme.is_none())
            || (has_bad_port && text.contains('@'))
        {
            return Err(TargetError::Login);
        }

        let is_valid = scheme.is_some_and(|scheme| matches!(scheme.as_str(), "http" | "https"))
            && text.len() <= ADDRESS_BYTES_MAX;
        is_valid.then_some(address).ok_or(TargetError::Web)
    }
}

impl WebAddress {
    /// The scheme, the login, the host with its port, and the rest.
    fn parts(&self) -> (&str, &str, &str, &str) {
        let (scheme, rest) = self.0.split_once("://").unwrap_or_default();
        let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (login, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        (scheme, login, host, rest)
    }

    /// The scheme and the host with its port, in lower case.
    pub(super) fn origin(&self) -> String {
        let (scheme, _, host, _) = self.parts();
        format!("{scheme}://{host}").to_ascii_lowercase()
    }

    /// Without the query, the fragment and a slash at the end.
    pub(super) fn path(&self) -> &str {
        let (.., rest) = self.parts();
        rest.split(['?', '#'])
            .next()
            .unwrap_or_default()
            .trim_end_matches('/')
    }

    /// The same address with this login, which is percent-encoded into it.
    pub fn with_login(&self, user: &str, password: &str) -> Result<Self, TargetError> {
        let encode = |byte: u8| {
            if byte.is_ascii_alphanumeric() {
                char::from(byte).to_string()
            } else {
                format!("%{byte:02X}")
            }
        };
        let [user, password] = [user, password].map(|text| text.bytes().map(encode).collect::<String>());
        let (scheme, _, host, rest) = self.parts();
        format!("{scheme}://{user}:{password}@{host}{rest}").parse()
    }
}

/// Hides the password.
impl fmt::Display for WebAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, login, host, rest) = self.parts();
        let scheme = scheme.to_ascii_lowercase();
        let host = host.to_ascii_lowercase();
        match login.split_once(':') {
            Some((user, _)) => write!(f, "{scheme}://{user}:***@{host}{rest}"),
            None if login.is_empty() => write!(f, "{scheme}://{host}{rest}"),
            None => write!(f, "{scheme}://{login}@{host}{rest}"),
        }
    }
}

/// How mail leaves the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MailAccount {
    /// `smtp://HOST:PORT` or `smtps://HOST:PORT`.
    pub(super) server: String,
    /// User and password.
    pub(super) login: Option<(String, String)>,
    /// Without it, the recipient is also the sender.
    pub(super) from: Option<String>,
}

impl MailAccount {
    /// Without `server`, each node uses the mail server on its own machine.
    pub fn new(
        server: Option<&str>,
        login: Option<(String, String)>,
        from: Option<&str>,
    ) -> Result<Self, TargetError> {
        let uri: Uri = keyword(server.unwrap_or("localhost:25"))
            .parse()
            .map_err(|_| TargetError::MailServer)?;
        let authority = uri
            .authority()
            .filter(|authority| !authority.as_str().contains('@'));
        let authority = authority.ok_or(TargetError::MailServer)?;

        let server = match (uri.scheme_str(), uri.port_u16()) {
            (Some("smtps"), _) | (None | Some("smtp"), Some(SMTPS_PORT)) => format!("smtps://{authority}"),
            // Providers take mail with a login on the port for submission.
            (None | Some("smtp"), None) if login.is_some() => format!("smtp://{authority}:587"),
            (None | Some("smtp"), _) => format!("smtp://{authority}"),
            _ => return Err(TargetError::MailServer),
        };

        // Providers accept only the account's own address as the sender.
        let own = login.as_ref().and_then(|(user, _)| mailbox(user).ok());
        let from = from.map(mailbox).transpose()?.or(own);
        Ok(Self { server, login, from })
    }
}

/// Checks that `text` is one `NAME@DOMAIN`, without characters that have a meaning in a mail header.
fn mailbox(text: &str) -> Result<String, TargetError> {
    let address = unquoted(text).trim_start_matches('<').trim_end_matches('>');
    let is_allowed = |c: char| c.is_ascii_graphic() && !"@<>()\\\",;:".contains(c);
    let is_part = |part: &str| (1..=255).contains(&part.len()) && part.chars().all(is_allowed);
    match address.split_once('@') {
        Some((name, domain)) if is_part(name) && is_part(domain) => Ok(address.into()),
        _ => Err(TargetError::Mailbox(text.into())),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertTarget {
    Ntfy(WebAddress),
    Webhook(WebAddress),
    Mail {
        to: String,
        account: MailAccount,
    },
    #[serde(rename = "program")]
    Executable(PathBuf),
}

impl AlertTarget {
    /// Whether this is the manual's example `ntfy:TOPIC`, typed literally. Everybody can read that topic.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        matches!(self, Self::Ntfy(address) if address.origin() == NTFY_SERVER && address.path().eq_ignore_ascii_case("/topic"))
    }

    /// The name in the status, without secrets.
    pub(super) fn label(&self, number: u64) -> String {
        format!("address {number} ({})", self.kind())
    }

    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Ntfy(_) => "ntfy",
            Self::Webhook(_) => "webhook",
            Self::Mail { .. } => "mail",
            Self::Executable(_) => "program",
        }
    }
}

impl FromStr for AlertTarget {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, TargetError> {
        let (kind, rest) = unquoted(text).split_once(':').ok_or(TargetError::Kind)?;
        let rest = unquoted(rest);
        match keyword(kind).as_str() {
            // ntfy's app shows a topic in this form. If it counted as a webhook, the app would display raw
            // JSON.
            "https" if rest.to_ascii_lowercase().starts_with("//ntfy.sh/") => text.parse().map(Self::Ntfy),
            "http" | "https" => text.parse().map(Self::Webhook),
            "ntfy" if rest.contains("://") => rest.parse().map(Self::Ntfy),
            "ntfy" => {
                let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
                if !(1..=NTFY_TOPIC_BYTES_MAX).contains(&rest.len()) || !rest.chars().all(is_allowed) {
                    return Err(TargetError::Topic);
                }
                Ok(Self::Ntfy(WebAddress(format!("{NTFY_SERVER}/{rest}"))))
            }
            "mail" | "mailto" | "email" => Ok(Self::Mail {
                to: mailbox(rest)?,
                account: MailAccount::new(None, None, None)?,
            }),
            "run" if rest.starts_with('/') && rest.len() <= ADDRESS_BYTES_MAX => {
                Ok(Self::Executable(rest.into()))
            }
            "run" => Err(TargetError::Executable),
            _ => Err(TargetError::Kind),
        }
    }
}

/// The address as `alert rm` takes it. Its path can be secret.
impl fmt::Display for AlertTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ntfy(address) => write!(f, "ntfy:{address}"),
            Self::Webhook(address) => address.fmt(f),
            Self::Mail { to, .. } => write!(f, "mail:{to}"),
            Self::Executable(path) => write!(f, "run:{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_people_type_them() {
        for (typed, read) in [
            (" NTFY: my-pis\r\n", Ok("ntfy:https://ntfy.sh/my-pis")),
            ("https://ntfy.sh/my-pis", Ok("ntfy:https://ntfy.sh/my-pis")),
            (
                "ntfy:http://me:pw@192.0.2.1:81/a",
                Ok("ntfy:http://me:***@192.0.2.1:81/a"),
            ),
            (
                "\u{feff}https://example.org/a?b=c",
                Ok("https://example.org/a?b=c"),
            ),
            ("mailto:<me+pi@example.org>", Ok("mail:me+pi@example.org")),
            ("run:/opt/my tools/notify", Ok("run:/opt/my tools/notify")),
            (" “HTTPS://Ntfy.sh/Pis” ", Ok("ntfy:https://ntfy.sh/Pis")),
            ("Run : '/opt/a#b'", Ok("run:/opt/a#b")),
            ("http://[fd00::1]/a@b", Ok("http://[fd00::1]/a@b")),
            ("ntfy:https://me:a#b@example.org/a", Err(TargetError::Login)),
            ("ntfy:https://me:a@b@example.org/a", Err(TargetError::Login)),
            ("ntfy:https://me:a/b@example.org/a", Err(TargetError::Login)),
            ("ntfy:https://me:a^b@example.org/a", Err(TargetError::Login)),
            ("ntfy:my pis", Err(TargetError::Topic)),
            ("ntfy:file:///etc/passwd", Err(TargetError::Web)),
            ("https://example.org/a b", Err(TargetError::Web)),
            ("mail:a@b,c@d", Err(TargetError::Mailbox("a@b,c@d".into()))),
            ("run:notify", Err(TargetError::Executable)),
            ("me@example.org", Err(TargetError::Kind)),
        ] {
            let target = typed.parse::<AlertTarget>().map(|target| target.to_string());
            assert_eq!(target, read.map(String::from), "{typed}");
        }
    }

    #[test]
    fn the_port_decides_how_mail_is_encrypted() {
        for (typed, server) in [
            ("example.org", Ok("smtp://example.org:587")),
            ("example.org:465", Ok("smtps://example.org:465")),
            (" 'SMTPS://Example.org:2465'", Ok("smtps://example.org:2465")),
            ("smtp://me:pw@example.org", Err(TargetError::MailServer)),
            ("https://example.org", Err(TargetError::MailServer)),
        ] {
            let account = MailAccount::new(Some(typed), Some(("me".into(), "pw".into())), None);
            assert_eq!(account.map(|account| account.server), server.map(String::from));
        }
    }

    #[test]
    fn fuzz_addresses() {
        let samples = ["ntfy:https://example.org/a".into(), "mail:<a@example.org>".into()];
        bramble_fuzz::run("an address for alerts", &samples, &|bytes| {
            String::from_utf8_lossy(bytes).parse::<AlertTarget>().is_ok()
        });
    }
}

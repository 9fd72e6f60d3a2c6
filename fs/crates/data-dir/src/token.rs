//! Join tokens, with which an administrator admits a new node (the joiner) to the cluster.
//!
//! A token is `BRAMBLE-1-<SHA-256 of the CA certificate>-<secret>`, both in lower-case hex. The first part
//! lets the joiner recognise the cluster before it trusts anything. The second proves to the cluster that an
//! administrator asked for this joiner. The cluster keeps only the secret's SHA-256.

use std::fmt;
use std::str::FromStr;

use bramble_base::human::parse;
use rand::TryRng;
use sha2::{Digest, Sha256};

/// The validity, in seconds, that marks the token of a spare card: an SD card that replaces a dead node,
/// perhaps years later. A deadline computed from it saturates, so no node shortens or expires the token.
pub const CARD_VALID_S: u64 = u64::MAX;
const SECRET_BYTES: usize = 20;
/// Starts every token; the number is the format's version.
const PREFIX: &str = "BRAMBLE-1-";

#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the cluster CA's certificate (DER).
    pub ca_fingerprint: [u8; 32],
    /// The secret, as text.
    pub secret: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is not a join token: copy the whole line that starts with BRAMBLE-1- (make one with `bramble token`)"
)]
pub struct TokenSyntax;

impl JoinToken {
    /// Makes a token with a fresh secret from the operating system's random numbers.
    pub fn generate(ca_fingerprint: [u8; 32]) -> Result<Self, rand::rngs::SysError> {
        let mut secret = [0; SECRET_BYTES];
        rand::rngs::SysRng.try_fill_bytes(&mut secret)?;
        Ok(Self {
            ca_fingerprint,
            secret: hex(&secret),
        })
    }

    /// The hash that the cluster keeps instead of the secret.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        hash_secret(&self.secret)
    }
}

/// SHA-256 of a token's secret.
#[must_use]
pub fn hash_secret(secret: &str) -> [u8; 32] {
    Sha256::digest(secret.as_bytes()).into()
}

/// The name of a token in `bramble token ls`: the start of its hash. It does not reveal the secret.
#[must_use]
pub fn token_id(hash: &[u8; 32]) -> String {
    hex(&hash[..6])
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-{}", hex(&self.ca_fingerprint), self.secret)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The secret stays out of logs.
        write!(f, "JoinToken({}...)", hex(&self.ca_fingerprint[..4]))
    }
}

impl FromStr for JoinToken {
    type Err = TokenSyntax;

    fn from_str(text: &str) -> Result<Self, TokenSyntax> {
        // Terminals and mail clients break the long line. So join the lines, in lower case, and drop spaces
        // and quotes.
        let text: String = parse::content_lines(text)
            .map(|(_, line)| parse::keyword(line))
            .collect();
        let text = text.replace(|c: char| c.is_whitespace() || parse::QUOTES.contains(&c), "");

        let rest = text.strip_prefix(&PREFIX.to_lowercase()).ok_or(TokenSyntax)?;
        let (fingerprint, secret) = rest.split_once('-').ok_or(TokenSyntax)?;
        let ca_fingerprint = unhex(fingerprint)
            .and_then(|b| b.try_into().ok())
            .ok_or(TokenSyntax)?;
        let secret_ok = unhex(secret).is_some_and(|bytes| bytes.len() == SECRET_BYTES);
        if !secret_ok {
            return Err(TokenSyntax);
        }
        Ok(Self {
            ca_fingerprint,
            secret: secret.to_owned(),
        })
    }
}

/// Lower-case hex.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The inverse of [`hex`]. `None` for any other text.
fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = text
        .bytes()
        .map(|b| match b {
            b'0'..=b'9' => Some(b - b'0'),
            b'a'..=b'f' => Some(b - b'a' + 10),
            _ => None,
        })
        .collect::<Option<_>>()?;
    digits
        .len()
        .is_multiple_of(2)
        .then(|| digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survives_a_round_trip() {
        let token = JoinToken::generate([0xa5; 32]).unwrap();
        let read: JoinToken = format!("  {token}\n").parse().unwrap();
        assert!(read == token);
        assert_eq!(read.hash(), hash_secret(&token.secret));
    }

    #[test]
    fn secrets_differ_and_stay_out_of_debug_output() {
        let (a, b) = (
            JoinToken::generate([1; 32]).unwrap(),
            JoinToken::generate([1; 32]).unwrap(),
        );
        assert_ne!(a.secret, b.secret);
        assert!(!format!("{a:?}").contains(&a.secret));
    }

    #[test]
    fn garbage_is_refused() {
        let good = JoinToken::generate([7; 32]).unwrap().to_string();
        for text in [
            "",
            "BRAMBLE-1-",
            "BRAMBLE-2-00-00",
            &good[..good.len() - 1],
            &good[1..],
        ] {
            assert_eq!(text.parse::<JoinToken>().unwrap_err(), TokenSyntax, "{text}");
        }
        assert!(format!("{good}00").parse::<JoinToken>().is_err());
    }
}

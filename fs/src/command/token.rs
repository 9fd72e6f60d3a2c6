//! Join tokens, the secrets that each admit one new node: reads one from the command's options, and lists and
//! removes those of the cluster. `read_secret` also reads the files with passwords and keys for other
//! commands.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use bramble_base::human::parse;
use bramble_data_dir::token::JoinToken;
use bramble_proto::{ListTokensRequest, ListedToken, RemoveTokenRequest};
use clap::Args;

use super::CommandResult;
use super::admin::{TIMEOUT, ask};

/// [`read_secret`] refuses a file of this size, which is far more than a token or a password takes.
const SECRET_FILE_BYTES_MAX: u64 = 4096;

#[derive(Debug, Args)]
pub(crate) struct TokenSource {
    /// Join token. `bramble token` prints one on any node that runs. It admits one node. Other users of this machine can
    /// see this option, but not --token-file or the variable [default: the variable BRAMBLE_TOKEN].
    #[arg(long, requires = "peer")]
    token: Option<String>,
    /// File that contains the join token, or - for the standard input.
    #[arg(long, value_name = "FILE", requires = "peer", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

impl TokenSource {
    /// Takes the token from `--token`, from `--token-file`, or else from the variable `BRAMBLE_TOKEN`.
    pub(crate) fn read(&self) -> Result<JoinToken> {
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => token.clone(),
            (None, Some(path)) => read_secret(path)
                .map_err(|error| anyhow!("cannot read the token from {}: {error}", path.display()))?,
            (None, None) => std::env::var("BRAMBLE_TOKEN").map_err(|_| {
                anyhow!("a join token is needed: add --token or --token-file, or set BRAMBLE_TOKEN")
            })?,
        };
        Ok(token.parse()?)
    }
}

/// Reads a short file, or the standard input if `path` is `-`. Also decodes the byte order mark and the
/// UTF-16 that some editors write.
#[expect(clippy::disallowed_methods, reason = "the user's file, which can be a pipe")]
pub(crate) fn read_secret(path: &Path) -> std::io::Result<String> {
    let source: Box<dyn std::io::Read> = if path == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(path)?)
    };

    let mut bytes = Vec::new();
    source.take(SECRET_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    // Check before decoding, which can shorten the text and so hide that its end is missing.
    if bytes.len() as u64 >= SECRET_FILE_BYTES_MAX {
        return Err(std::io::Error::new(
            std::io::ErrorKind::FileTooLarge,
            format!("it must be shorter than {SECRET_FILE_BYTES_MAX} bytes"),
        ));
    }

    Ok(String::from_utf8_lossy(&parse::edited_file(&bytes)).into_owned())
}

/// The tokens that can still admit a node.
pub(crate) fn list(store: &Path) -> Result<Vec<ListedToken>> {
    let listed = ask(store, TIMEOUT, async |mut client| {
        client.list_tokens(ListTokensRequest {}).await
    })?;
    Ok(listed.into_inner().tokens)
}

pub(crate) fn remove(store: &Path, id: &str) -> CommandResult {
    let request = RemoveTokenRequest { id: id.to_owned() };
    ask(store, TIMEOUT, async |mut client| {
        client.remove_token(request).await
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_secret_is_refused_in_each_encoding() {
        use bramble_data_dir::files::replace_file;
        use raftstore::disk::RealDisk;

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let read = |mark: &[u8], letter: &[u8], count: usize| {
            let bytes = [mark.to_vec(), letter.repeat(count)].concat();
            replace_file(&RealDisk, &path, &bytes, 0o600).unwrap();
            read_secret(&path)
        };

        assert!(read(b"\xff\xfe", b"k\0", 3000).is_err());
        assert!(read(b"\xef\xbb\xbf", b"k", 5000).is_err());
        assert!(read(b"", b"k", 4096).is_err());
        assert_eq!(read(b"", b"k", 4095).unwrap().len(), 4095);
        assert_eq!(read(b"\xff\xfe", b"k\0", 2).unwrap(), "kk");
    }
}

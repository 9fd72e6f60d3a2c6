//! Join tokens on the command line: where `join` and `bootstrap` find one, and `bramble token ls` and `rm`.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use bramble_proto::{ListTokensRequest, ListedToken, RemoveTokenRequest};
use clap::{Args, Subcommand};

use super::admin::{TIMEOUT, ask};
use super::args::StoreArg;
use super::{CommandResult, text};
use crate::data_dir::token::{CARD_VALID_S, JoinToken, token_id};
use crate::human::{human_time, parse};

/// Far more than a token or a password takes.
pub(super) const SECRET_FILE_BYTES_MAX: u64 = 4096;

#[derive(Debug, Args)]
pub(super) struct TokenSource {
    /// Join token. `bramble token` prints one on any node that runs. It admits one node. Other users of this machine can
    /// see this option, but not --token-file or the variable [default: the variable BRAMBLE_TOKEN].
    #[arg(long, requires = "peer")]
    token: Option<String>,
    /// File that contains the join token, or - for the standard input.
    #[arg(long, value_name = "FILE", requires = "peer", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

impl TokenSource {
    pub(super) fn read(&self) -> Result<JoinToken, String> {
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => token.clone(),
            (None, Some(path)) => read_secret(path)
                .map_err(|error| format!("cannot read the token from {}: {error}", path.display()))?,
            (None, None) => std::env::var("BRAMBLE_TOKEN")
                .map_err(|_| "a join token is needed: add --token or --token-file, or set BRAMBLE_TOKEN")?,
        };
        token.parse().map_err(text)
    }
}

#[expect(clippy::disallowed_methods, reason = "the user's file, which can be a pipe")]
pub(super) fn read_secret(path: &Path) -> std::io::Result<String> {
    let source: Box<dyn std::io::Read> = if path == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(path)?)
    };
    let mut bytes = Vec::new();
    source.take(SECRET_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&parse::edited_file(&bytes)).into_owned())
}

#[derive(Debug, Subcommand)]
pub(super) enum TokenCommand {
    /// List the tokens that can still admit a node.
    Ls {
        #[command(flatten)]
        store: StoreArg,
    },
    /// Make a token invalid.
    Rm {
        #[command(flatten)]
        store: StoreArg,
        /// The token, or its id from `bramble token ls`.
        token: String,
    },
}

pub(super) fn run(command: TokenCommand) -> CommandResult {
    match command {
        TokenCommand::Ls { store } => {
            let tokens = list(&store)?;
            println!("{:<14}EXPIRES WITHIN", "ID");
            for token in tokens {
                let expiry = match token.valid_s {
                    CARD_VALID_S => "never (spare card)".into(),
                    valid_s => human_time(valid_s),
                };
                println!("{:<14}{expiry}", token.id);
            }
        }
        TokenCommand::Rm { store, token } => {
            let id = match token.parse::<JoinToken>() {
                Ok(token) => token_id(&token.hash()),
                Err(_) => parse::trim(&token).to_owned(),
            };
            remove(&store, &id)?;
            println!("the token {id} was removed");
        }
    }
    Ok(())
}

pub(super) fn list(store: &Path) -> Result<Vec<ListedToken>, String> {
    let listed = ask(store, TIMEOUT, async |mut client| {
        client.list_tokens(ListTokensRequest {}).await
    })?;
    Ok(listed.into_inner().tokens)
}

pub(super) fn remove(store: &Path, id: &str) -> CommandResult {
    let request = RemoveTokenRequest { id: id.to_owned() };
    ask(store, TIMEOUT, async |mut client| {
        client.remove_token(request).await
    })?;
    Ok(())
}

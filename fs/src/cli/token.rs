//! `bramble token ls` and `bramble token rm`: list and remove join tokens, the secrets that each admit one
//! new node. Plain `bramble token`, which creates one, is in `node.rs`.

use bramble_base::human::{human_time, parse};
use bramble_data_dir::token::{CARD_VALID_S, JoinToken, token_id};
use clap::Subcommand;

use crate::command::CommandResult;
use crate::command::store_arg::StoreArg;
use crate::command::token::{list, remove};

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
                    // This value marks the token of a spare card, which does not expire.
                    CARD_VALID_S => "never (spare card)".into(),
                    valid_s => human_time(valid_s),
                };
                println!("{:<14}{expiry}", token.id);
            }
        }
        TokenCommand::Rm { store, token } => {
            // The argument is a whole token, or else the id that `ls` shows.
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

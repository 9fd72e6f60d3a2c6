//! The step of `bramble bootstrap` that creates a store by joining an existing cluster.
//!
//! Before the join, the cluster gives a forecast of its space and safety with the new node, which is printed
//! once. If the new device is much smaller than the other two, the forecast proposes that the node becomes a
//! witness: a node that votes, but keeps no file data.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_base::human::parse;
use bramble_daemon::offline::create::{CreateError, JoinAttempt};
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::config::Config;
use bramble_data_dir::token::JoinToken;
use raftstore::disk::RealDisk;

use super::machine::Machine;
use super::say;
use crate::command::CommandResult;
use crate::command::runtime::Runtime;

/// How often to try to join. To replace a dead node, this one must wait until the cluster knows that the old
/// one is dead, and until the others have copied its data.
const JOINS_MAX: u32 = 90;
/// Between two attempts.
const JOIN_INTERVAL: Duration = Duration::from_secs(2);

/// Joins the cluster of `peer`, and creates `store`. Tries again while the cluster still has to give up a
/// dead node of the same name. `keeps_data` is the option `--data`, and `None` if the administrator has not
/// given it.
pub(super) fn join(
    machine: &dyn Machine,
    store: &Path,
    config: &Config,
    peer: &NodeAddress,
    token: &JoinToken,
    mut keeps_data: Option<bool>,
) -> CommandResult {
    let runtime = Runtime::new()?;
    let mut last_reason = String::new();
    let mut attempts = 0;
    let mut has_forecast = false;

    loop {
        attempts += 1;
        let attempt = JoinAttempt::begin(Arc::new(RealDisk), store, config, peer, token);
        let attempt = runtime.block_on(attempt)?;

        if !has_forecast && let Some(forecast) = runtime.block_on(attempt.forecast(keeps_data)) {
            has_forecast = true;
            eprintln!("{}", forecast.message);
            if forecast.proposes_witness && keeps_data.is_none() {
                let wants_witness = propose_witness(machine, &config.name)?;
                keeps_data = wants_witness.map(|is_witness| !is_witness);
            }
        }

        match runtime.block_on(attempt.join(keeps_data)) {
            Ok(node) => {
                say(&format!("{} joined the cluster as node {node}", config.name));
                return Ok(());
            }
            Err(CreateError::NotYet(why)) if attempts < JOINS_MAX => {
                if why != last_reason {
                    say(&format!("waiting: {why}"));
                    last_reason = why;
                }
                std::thread::sleep(JOIN_INTERVAL);
            }
            Err(error) => bail!(error),
        }
    }
}

/// Asks whether the node shall be a witness, and returns the answer. `None` if there is no terminal to ask
/// on.
fn propose_witness(machine: &dyn Machine, name: &str) -> Result<Option<bool>> {
    say(&format!(
        "note: the device of {name} is much smaller than the other two. The cluster protects more data if {name} is their \
         witness, which votes but keeps no data"
    ));

    let Some(answer) = machine.ask("Join as the witness? (yes/no)") else {
        say(&format!(
            "note: {name} joins with data. `bramble node set {name} --data none` makes it the witness"
        ));
        return Ok(None);
    };

    let unclear = |_| anyhow!("{name} has not joined: answer yes or no, or add --data none or --data all");
    parse::boolean(&answer).map(Some).map_err(unclear)
}

//! Runs other programs, and waits for their effects.

use std::process::Command;
use std::time::Duration;

pub use bramble_hosts::command::{output, run_line};

use crate::clock::{Clock as _, SystemClock};
use crate::{Error, Result};

/// Returns the standard output of a program that must succeed.
pub fn run(command: &mut Command) -> Result<String> {
    Ok(bramble_hosts::command::run(command)?)
}

/// Calls `check` until it returns true. Fails after `limit`, or if `check` fails.
pub fn wait_for(what: &str, limit: Duration, mut check: impl FnMut() -> Result<bool>) -> Result<()> {
    let start = SystemClock.now();
    while !check()? {
        if SystemClock.now().saturating_sub(start) > limit {
            return Err(Error::Usage(format!(
                "timed out after {} s while waiting for {what}",
                limit.as_secs()
            )));
        }
        SystemClock.sleep(Duration::from_millis(200));
    }
    Ok(())
}

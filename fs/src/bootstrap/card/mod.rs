//! Spare cards: SD cards with which a new Raspberry Pi replaces a dead node, without an administrator.
//!
//! A card is used in two steps, which can be years apart:
//!
//! 1. On a working node, `bramble card` adds Bramble's package, a join token and the node's setup to a
//!    freshly flashed card (`prepare`, `boot_partition`).
//! 2. A machine boots from the card, and runs `bramble card-boot` (`boot`). That command waits until a node
//!    is dead (`dead_node`), joins under its name, and installs what else the node needs (`packages`).
//!
//! This file has what both steps share: the files on the card. The administrator can edit one of them
//! (`settings`). A card can upgrade Bramble before it joins, so later binaries must read the files that this
//! one writes.

pub(crate) mod boot;
mod boot_partition;
mod dead_node;
mod packages;
pub(crate) mod prepare;
mod settings;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use anyhow::Result;
use bramble_data_dir::files;
use bramble_data_dir::token::{JoinToken, token_id};
use raftstore::disk::RealDisk;
use serde::{Deserialize, Serialize};

use crate::command::Explain as _;
use crate::command::{CommandResult, token};
use crate::vip::SharedVip;

// Paths below the card's root directory. scripts/card/ uses them too.
const CARD_DIR: &str = "var/lib/bramble-card";
const TOKEN_FILE: &str = "var/lib/bramble-card/token";
const SETUP_FILE: &str = "var/lib/bramble-card/setup.json";
const BOOT_DIR: &str = "boot/firmware";
/// In the boot partition, which Windows and macOS can open.
const SETTINGS_FILE: &str = "bramble-card.txt";

/// What a card takes over from the node that has prepared it.
#[derive(Serialize, Deserialize)]
struct NodeSetup {
    /// Where the filesystem is mounted.
    mount: PathBuf,
    /// Debian packages to install.
    packages: Vec<String>,
    /// Whether the new machine joins Docker Swarm.
    swarm: bool,
    /// keepalived's settings, if the node has a virtual address.
    vip: Option<SharedVip>,
}

fn read(path: &Path) -> Result<Vec<u8>> {
    files::read(&RealDisk, path).cannot("read", path)
}

fn write(path: &Path, contents: &str, mode: u32) -> CommandResult {
    files::replace_file(&RealDisk, path, contents.as_bytes(), mode).cannot("write", path)
}

/// Reads the join token of the card whose root partition is mounted at `root`.
fn read_token(root: &Path) -> Result<JoinToken> {
    Ok(String::from_utf8_lossy(&read(&root.join(TOKEN_FILE))?).parse()?)
}

/// Revokes the token of the card at `root`, if it has one, and then deletes it. A card's token never expires,
/// so deleting the file alone would leave it valid. `store` identifies the daemon to ask.
fn discard_token(store: &Path, root: &Path) -> CommandResult {
    let path = root.join(TOKEN_FILE);
    if !path.exists() {
        return Ok(());
    }

    let id = token_id(&read_token(root)?.hash());
    if token::list(store)?.iter().any(|listed| listed.id == id) {
        token::remove(store, &id)?;
    }
    std::fs::remove_file(&path).cannot("delete", &path)
}

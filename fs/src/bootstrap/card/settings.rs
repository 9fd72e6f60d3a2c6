//! The file `bramble-card.txt` of a spare card, an SD card with which a new machine replaces a dead node.
//!
//! The file lies in the card's boot partition, so the administrator can edit it on any computer. It has lines
//! of the form `NAME = VALUE`. `Display` writes it, and `parse` tolerates what editors and people add: byte
//! order marks, quotes, comments and capitals.

use std::fmt;
use std::time::Duration;

use anyhow::{Error, Result, anyhow, bail};
use bramble_base::human::parse;
use bramble_cluster::server::spare_cards::SILENCE_MIN;
use bramble_data_dir::address::NodeAddress;

use super::SETTINGS_FILE;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct CardSettings {
    /// The nodes that the card asks which node is dead. One that answers is enough.
    pub(super) peers: Vec<NodeAddress>,
    /// A node counts as dead after this time without contact.
    pub(super) wait: Duration,
    /// Whether the new node keeps its store on a USB disk, instead of the card.
    pub(super) separate_disk: bool,
}

impl CardSettings {
    /// All three settings are required. If one appears twice, the last line counts.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self> {
        let mut peers = None;
        let mut wait = None;
        let mut separate_disk = None;
        let contents = String::from_utf8_lossy(&parse::edited_file(bytes)).into_owned();

        for (number, line) in parse::content_lines(&contents) {
            let (name, value) = line.split_once('=').unwrap_or_default();
            let value = parse::bare(value);
            let parsed = match parse::keyword(name).replace('_', "-").as_str() {
                "peers" => addresses(value).map(|value| peers = Some(value)),
                "wait" => wait_time(value).map(|value| wait = Some(value)),
                "separate-disk" => parse::boolean(value)
                    .map(|value| separate_disk = Some(value))
                    .map_err(Error::from),
                _ => Err(anyhow!(
                    "write NAME = VALUE, where NAME is peers, wait or separate-disk"
                )),
            };
            parsed.map_err(|why| anyhow!("{SETTINGS_FILE}, line {number}: {why}"))?;
        }

        let missing = |example: &str| anyhow!("{SETTINGS_FILE} needs a line such as: {example}");
        Ok(Self {
            peers: peers.ok_or_else(|| missing("peers = 192.168.1.11"))?,
            wait: wait.ok_or_else(|| missing("wait = 10m"))?,
            separate_disk: separate_disk.ok_or_else(|| missing("separate-disk = no"))?,
        })
    }
}

impl fmt::Display for CardSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers: Vec<String> = self.peers.iter().map(ToString::to_string).collect();
        write!(
            f,
            "# This card replaces a dead Bramble node. bramble-card.log shows its progress.\n\n\
             # Addresses of nodes. One that answers is enough.\npeers = {}\n\n\
             # A node counts as dead after this time without contact.\nwait = {}s\n\n\
             # yes: the store is on a USB stick or disk. no: it is on this card.\nseparate-disk = {}\n",
            peers.join(" "),
            self.wait.as_secs(),
            if self.separate_disk { "yes" } else { "no" }
        )
    }
}

fn addresses(value: &str) -> Result<Vec<NodeAddress>> {
    let value = value.replace([',', ';'], " ").replace(parse::QUOTES, "");
    if value.trim().is_empty() {
        bail!("give the address of at least one node");
    }
    value.split_whitespace().map(|word| Ok(word.parse()?)).collect()
}

/// Parses the setting `wait`, which is also the option `--wait` of `bramble card`.
pub(super) fn wait_time(value: &str) -> Result<Duration> {
    let wait = parse::duration(value)?;
    // The unit is required. Someone who writes 30 means minutes, but would get seconds, and the card would
    // then replace a node that only reboots.
    if wait < SILENCE_MIN || !parse::bare(value).contains(char::is_alphabetic) {
        bail!(
            "give a time of at least {}s with its unit, such as 10m",
            SILENCE_MIN.as_secs()
        );
    }
    Ok(wait)
}

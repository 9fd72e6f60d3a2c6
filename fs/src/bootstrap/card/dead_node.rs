//! Finds the dead node that a machine with a spare card replaces.
//!
//! No administrator confirms the choice, and the replacement removes the old node from the cluster. So a node
//! counts as dead only if both of these hold:
//!
//! - The leader has not heard from it for the time that the card's settings give (`ask`).
//! - No machine answers at its address, not even with a refused connection (`is_running`). This test is left
//!   out if the new machine has that address itself.
//!
//! The machine is no member yet. It recognises the cluster, and proves its right to ask, with the card's
//! token.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_base::human::human_time;
use bramble_cluster::client::joiner;
use bramble_cluster::client::wire::WireError;
use bramble_data_dir::address::{NodeAddress, SystemResolver};
use bramble_data_dir::tls::{self, TlsError};
use bramble_data_dir::token::JoinToken;
use bramble_proto::{SilentNode, SilentNodesResponse};

use super::SETTINGS_FILE;
use crate::command::runtime::Runtime;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the first of `peers` that answers, and the leader's list of silent nodes.
pub(super) fn ask(peers: &[NodeAddress], token: &JoinToken) -> Result<(SocketAddr, SilentNodesResponse)> {
    let runtime = Runtime::new()?;
    let mut reasons = Vec::new();
    for peer in peers {
        match runtime.block_on(ask_one(peer, token)) {
            Ok(answer) => return Ok(answer),
            Err(why) => reasons.push(format!("{peer}: {why}")),
        }
    }
    Err(anyhow!(
        "no peer in {SETTINGS_FILE} can admit this machine. {}",
        reasons.join("; ")
    ))
}

/// Checks that `peer` belongs to the token's cluster, and only then sends it the token's secret.
async fn ask_one(peer: &NodeAddress, token: &JoinToken) -> Result<(SocketAddr, SilentNodesResponse)> {
    let peer = peer.resolve(&SystemResolver)?;
    let authority = match tls::fetch_authority(peer, token.ca_fingerprint, CONNECT_TIMEOUT).await {
        Err(TlsError::Unreachable(..)) => bail!("it cannot be reached"),
        Err(TlsError::OtherCluster(_)) => {
            bail!("it belongs to another cluster, or this card is older than `bramble rekey`");
        }
        fetched => fetched?,
    };

    match joiner::silent_nodes(peer, tls::joiner_config(&authority), token.secret.clone()).await {
        Ok(answer) => Ok((peer, answer)),
        Err(WireError::Refused(why)) => bail!(why),
        Err(error) => Err(anyhow!("the cluster may have no majority ({error})")),
    }
}

/// Chooses the first dead node among `silent`. `own` is this machine's address, and `wait` the silence after
/// which a node counts as dead. The error says what the card still waits for.
pub(super) fn choose(
    silent: &[SilentNode],
    wait: Duration,
    own: IpAddr,
    is_running: impl Fn(SocketAddr) -> bool,
) -> Result<&SilentNode> {
    let address = |node: &SilentNode| {
        node.listen
            .parse::<NodeAddress>()
            .ok()?
            .resolve(&SystemResolver)
            .ok()
    };

    // If this machine has the address of a silent node, only that node is a candidate: the cluster refuses a
    // node with the address of another member.
    let at_own_address = silent
        .iter()
        .find(|node| address(node).is_some_and(|address| address.ip() == own));
    let candidates = at_own_address.map_or(silent, std::slice::from_ref);

    let mut reason = "no node is dead".to_owned();
    for node in candidates {
        let SilentNode {
            name,
            listen,
            silent_s,
        } = node;
        if *silent_s < wait.as_secs() {
            reason = format!(
                "{name} is silent, and counts as dead after {}",
                human_time(wait.as_secs())
            );
        } else if at_own_address.is_none() && address(node).is_some_and(&is_running) {
            reason = format!(
                "{name} is silent, but a machine still answers at {listen}. To replace it, switch it off"
            );
        } else {
            return Ok(node);
        }
    }
    bail!(reason)
}

/// Whether a machine runs at this address. If only its daemon is stopped, its kernel refuses the connection.
pub(super) fn is_running(address: SocketAddr) -> bool {
    let failure = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).err();
    failure.is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused)
}

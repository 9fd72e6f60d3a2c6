//! Asks the daemons of all nodes, over mutual TLS with this node's certificate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use bramble_cluster::client::calls::{CallError, PeerRequest};
use bramble_cluster::client::peers::Peers;
use bramble_cluster::client::wire::WireError;
use bramble_data_dir::memory_dir::served_layout;
use bramble_data_dir::tls::Credentials;
use bramble_processes::RestoreForecast;
use bramble_proto::PathUsersRequest;
use bramble_status::MemberStatus;
use bramble_swarm::{KnownStack, PathUser};
use serde::de::DeserializeOwned;

use super::admin;
use super::runtime::Runtime;

/// Long enough for the other daemon to ask its Docker first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct NodeAnswers<T> {
    /// Each with the name of its node.
    pub(crate) given: Vec<(String, T)>,
    /// The other nodes, as `NAME (REASON)`.
    pub(crate) missing: Vec<String>,
}

pub(crate) fn connect(store: &Path) -> Result<Peers> {
    let credentials = Credentials::load(&served_layout(store))?;
    Ok(Peers::new(credentials.client_config()))
}

/// `parse` converts each answer.
pub(crate) fn ask<R: PeerRequest, T>(
    store: &Path,
    request: R,
    parse: impl Fn(R::Answer) -> Result<T, WireError>,
) -> Result<NodeAnswers<T>> {
    let nodes = admin::parsed_status(store)?.cluster.nodes;
    let peers = connect(store)?;
    let ask_node = async |node: &MemberStatus| {
        let call = peers.call(&node.listen, ANSWER_TIMEOUT, request.clone());
        Some((node.reachable || node.lacks_device).then_some(call)?.await)
    };
    let answers = Runtime::new()?.block_on(futures::future::join_all(nodes.iter().map(ask_node)));
    let (mut given, mut missing) = (Vec::new(), Vec::new());
    for (MemberStatus { name, .. }, answer) in nodes.into_iter().zip(answers) {
        match answer.map(|answer| Ok(parse(answer?)?)) {
            Some(Ok(answer)) => given.push((name, answer)),
            Some(Err(CallError::TimedOut)) => missing.push(format!("{name} (it does not answer)")),
            Some(Err(error)) => missing.push(format!("{name} ({error})")),
            None => missing.push(format!("{name} (it is away)")),
        }
    }
    Ok(NodeAnswers { given, missing })
}

#[derive(Default)]
pub(crate) struct MachinePaths {
    /// The node's mount point.
    pub(crate) mount: PathBuf,
    pub(crate) users: Vec<PathUser>,
    /// `None` unless the request has replaced paths, and the node can tell.
    pub(crate) forecast: Option<RestoreForecast>,
    pub(crate) stacks: Vec<KnownStack>,
}

/// The containers, services and local volumes of all machines.
pub(crate) fn path_users(store: &Path, request: PathUsersRequest) -> Result<NodeAnswers<MachinePaths>> {
    ask(store, request, |answer| {
        Ok(MachinePaths {
            mount: answer.mount.into(),
            users: parse_field(&answer.json)?,
            forecast: parse_field(&answer.forecast_json)?,
            stacks: parse_field(&answer.stacks_json)?,
        })
    })
}

fn parse_field<T: DeserializeOwned + Default>(json: &str) -> Result<T, WireError> {
    if json.is_empty() {
        return Ok(T::default());
    }
    serde_json::from_str(json).map_err(|error| WireError::Malformed(error.to_string()))
}

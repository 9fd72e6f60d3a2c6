//! Sends one request to the daemons of all nodes at once, over mutual TLS with this node's certificate.
//!
//! Commands use this for facts that only each machine knows, such as which of its containers mount a path. A
//! node that does not answer is no error here: the result lists it, and the command decides what that means.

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
    /// The answers, each with the name of its node.
    pub(crate) given: Vec<(String, T)>,
    /// The nodes without a usable answer, as `NAME (REASON)` for a message.
    pub(crate) missing: Vec<String>,
}

/// A client that can call the other nodes with the certificate in `store`.
pub(crate) fn connect(store: &Path) -> Result<Peers> {
    let credentials = Credentials::load(&served_layout(store))?;
    Ok(Peers::new(credentials.client_config()))
}

/// Sends `request` to each node that runs, including this one, and converts each answer with `parse`.
pub(crate) fn ask<R: PeerRequest, T>(
    store: &Path,
    request: R,
    parse: impl Fn(R::Answer) -> Result<T, WireError>,
) -> Result<NodeAnswers<T>> {
    let nodes = admin::parsed_status(store)?.cluster.nodes;
    let peers = connect(store)?;

    let ask_node = async |node: &MemberStatus| {
        let call = peers.call(&node.listen, ANSWER_TIMEOUT, request.clone());
        // A node whose device has failed counts as unreachable, but its daemon and its applications still run.
        if node.reachable || node.lacks_device {
            Some(call.await)
        } else {
            None
        }
    };
    let answers = Runtime::new()?.block_on(futures::future::join_all(nodes.iter().map(ask_node)));

    let mut given = Vec::new();
    let mut missing = Vec::new();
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

/// One machine's answer to the question of who uses which paths there.
#[derive(Default)]
pub(crate) struct MachinePaths {
    /// The node's mount point.
    pub(crate) mount: PathBuf,
    /// One entry for each mount of a container or of a Swarm service, and for each local volume of Docker.
    pub(crate) users: Vec<PathUser>,
    /// What a restore of the request's `replaced` paths would do to the machine's applications. `None` if the
    /// request names no such paths, or if the node cannot tell.
    pub(crate) forecast: Option<RestoreForecast>,
    /// The stacks that the node remembers, also removed ones. The request asks for them with `wants_stacks`.
    pub(crate) stacks: Vec<KnownStack>,
}

/// Asks all machines for the mounts of their containers and services, and for their local volumes.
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

/// Parses a field of an answer that holds JSON. A field that the node has not filled gives the default.
fn parse_field<T: DeserializeOwned + Default>(json: &str) -> Result<T, WireError> {
    if json.is_empty() {
        return Ok(T::default());
    }
    serde_json::from_str(json).map_err(|error| WireError::Malformed(error.to_string()))
}

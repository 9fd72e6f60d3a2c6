//! Asks the daemons of all nodes, over mutual TLS with this node's certificate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_cluster::client::peers::{Lane, Peers};
use bramble_cluster::client::wire::WireError;
use bramble_data_dir::memory_dir::served_layout;
use bramble_data_dir::tls::Credentials;
use bramble_proto::PathUsersRequest;
use bramble_proto::cluster_client::ClusterClient;
use bramble_status::MemberStatus;
use bramble_swarm::PathUser;
use tonic::transport::Channel;

use super::runtime::Runtime;
use super::{admin, text};

/// Long enough for the other daemon to ask its Docker first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct NodeAnswers<T> {
    /// Each with the name of its node.
    pub(crate) given: Vec<(String, T)>,
    /// The other nodes, as `NAME (REASON)`.
    pub(crate) missing: Vec<String>,
}

pub(crate) fn ask<T>(
    store: &Path,
    call: impl AsyncFn(ClusterClient<Channel>) -> Result<T, tonic::Status>,
) -> Result<NodeAnswers<T>, String> {
    let nodes = admin::parsed_status(store)?.cluster.nodes;
    let peers = Peers::new(
        Credentials::load(&served_layout(store))
            .map_err(text)?
            .client_config(),
    );
    let ask_one = async |node: &MemberStatus| {
        if !node.reachable && !node.lacks_device {
            return Err("it is away".to_owned());
        }
        let client = ClusterClient::new(peers.channel(&node.listen, Lane::Urgent).map_err(text)?);
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, call(client)).await;
        answer
            .map_err(|_| "it does not answer")?
            .map_err(|status| match status.code() {
                tonic::Code::Unimplemented => "it runs an older version".to_owned(),
                _ => WireError::from(status).to_string(),
            })
    };
    let results = Runtime::new()?.block_on(futures::future::join_all(nodes.iter().map(ask_one)));
    let (mut given, mut missing) = (Vec::new(), Vec::new());
    for (node, result) in nodes.into_iter().zip(results) {
        match result {
            Ok(answer) => given.push((node.name, answer)),
            Err(why) => missing.push(format!("{} ({why})", node.name)),
        }
    }
    Ok(NodeAnswers { given, missing })
}

pub(crate) struct MachinePaths {
    /// The node's mount point.
    pub(crate) mount: PathBuf,
    pub(crate) users: Vec<PathUser>,
}

/// The containers, services and local volumes of all machines.
pub(crate) fn path_users(store: &Path) -> Result<NodeAnswers<MachinePaths>, String> {
    ask(store, async |mut client| {
        let answer = client.path_users(PathUsersRequest {}).await?.into_inner();
        Ok(MachinePaths {
            mount: answer.mount.into(),
            users: serde_json::from_str(&answer.json)
                .map_err(|error| WireError::Malformed(error.to_string()))?,
        })
    })
}

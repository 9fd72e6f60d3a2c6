//! The calls of a machine that is not a member yet. `peer` is any node of the cluster, which forwards them to
//! the leader.
//!
//! A join has two steps, so that a failed one leaves no node behind:
//!
//! 1. [`join`] exchanges a one-use token for a node id and a certificate. The cluster registers a pending
//!    node.
//! 2. The machine writes its store, and [`finish`] tells the cluster whether that has worked.
//!
//! Both steps can be repeated after a lost answer. The cluster recognises a repeated join by its token and
//! its certificate request, and answers with the same pending node. A repeated `finish` does nothing, because
//! the node is no longer pending. If the machine dies between the steps, the leader undoes the join after a
//! timeout. The other two calls only ask, and do not use the token up.

use std::net::SocketAddr;
use std::time::Duration;

use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::{
    FinishJoinRequest, ForecastRequest, ForecastResponse, JoinRequest, JoinResponse, SilentNodesRequest,
    SilentNodesResponse,
};
use tokio::time::Instant;
use tonic::transport::{Channel, ClientTlsConfig};
use tonic::{Response, Status};

use super::peers;
use super::wire::WireError;

/// Limit for one attempt.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A failed attempt is repeated until this long after the first one began.
const REPEAT_FOR: Duration = CALL_TIMEOUT;
/// Time between two attempts.
const REPEAT_PAUSE: Duration = Duration::from_millis(300);

/// Exchanges the token for a node id and a certificate.
///
/// # Errors
/// [`WireError::Unknown`] if the outcome is unknown: the cluster may have used the token up, and registered
/// the node. After any other error, it has certainly not registered the node.
pub async fn join(
    peer: SocketAddr,
    tls: ClientTlsConfig,
    request: JoinRequest,
) -> Result<JoinResponse, WireError> {
    let mut client = connect(peer, tls)?;
    let begun = Instant::now();

    // Stays true after one attempt with an unknown outcome, whatever the later attempts say.
    let mut may_be_registered = false;
    loop {
        let error = match answer(client.join(request.clone())).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        may_be_registered |= !error.nothing_done();

        // The cluster has answered, and no attempt has had an effect. So this error is the result.
        if !may_be_registered && !matches!(error, WireError::Unreachable(_)) {
            return Err(error);
        }

        // Either the peer is unreachable, or the outcome of an attempt is unknown. Repeat the request until
        // the cluster refuses it or the time is over.
        if matches!(error, WireError::Refused(_)) || begun.elapsed() >= REPEAT_FOR {
            return Err(if may_be_registered && !matches!(error, WireError::Unknown(_)) {
                WireError::Unknown(format!(
                    "an answer was lost, and the next attempt failed ({error})"
                ))
            } else {
                error
            });
        }
        tokio::time::sleep(REPEAT_PAUSE).await;
    }
}

/// Tells the cluster whether this machine has stored its certificate, which `tls` contains. The cluster then
/// keeps or removes the pending node.
///
/// The call is repeated after each error except [`WireError::Removed`], which is final: the pending node is
/// gone.
pub async fn finish(
    peer: SocketAddr,
    tls: ClientTlsConfig,
    request: FinishJoinRequest,
) -> Result<(), WireError> {
    let mut client = connect(peer, tls)?;
    let begun = Instant::now();

    loop {
        match answer(client.finish_join(request)).await {
            Err(error) if error != WireError::Removed && begun.elapsed() < REPEAT_FOR => {
                tokio::time::sleep(REPEAT_PAUSE).await
            }
            outcome => return outcome.map(drop),
        }
    }
}

/// Asks which nodes are silent, and so could be replaced by a spare card. That is a prepared SD card: a
/// machine that boots from it joins under the name of a dead node.
pub async fn silent_nodes(
    peer: SocketAddr,
    tls: ClientTlsConfig,
    token_secret: String,
) -> Result<SilentNodesResponse, WireError> {
    answer(connect(peer, tls)?.silent_nodes(SilentNodesRequest { token_secret })).await
}

/// Asks how the join would change the cluster's space, and the failures that it survives.
pub async fn forecast(
    peer: SocketAddr,
    tls: ClientTlsConfig,
    request: ForecastRequest,
) -> Result<ForecastResponse, WireError> {
    answer(connect(peer, tls)?.forecast(request)).await
}

fn connect(peer: SocketAddr, tls: ClientTlsConfig) -> Result<ClusterClient<Channel>, WireError> {
    Ok(ClusterClient::new(
        peers::endpoint(&peer.to_string(), tls)?.connect_lazy(),
    ))
}

/// Awaits one attempt. After the timeout, its outcome is unknown.
async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, WireError> {
    let answer = tokio::time::timeout(CALL_TIMEOUT, call).await;
    Ok(answer
        .map_err(|_| WireError::Unknown("no answer in time".into()))??
        .into_inner())
}

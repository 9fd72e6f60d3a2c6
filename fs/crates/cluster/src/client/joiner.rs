//! The calls of a machine that joins. The cluster recognises a repeated call, so a lost answer does no harm.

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

/// Limit for one call. A failed call is repeated for as long.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const REPEAT_PAUSE: Duration = Duration::from_millis(300);

/// Exchanges the token for a certificate. Fails with [`WireError::Unknown`] if the node may be registered.
pub async fn join(
    peer: SocketAddr,
    tls: ClientTlsConfig,
    request: JoinRequest,
) -> Result<JoinResponse, WireError> {
    let (mut client, begun) = (connect(peer, tls)?, Instant::now());
    let mut may_be_registered = false;
    loop {
        let error = match answer(client.join(request.clone())).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        may_be_registered |= !error.nothing_done();
        if !may_be_registered && !matches!(error, WireError::Unreachable(_)) {
            return Err(error);
        }
        if matches!(error, WireError::Refused(_)) || begun.elapsed() >= CALL_TIMEOUT {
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

/// Reports whether this machine has stored its certificate. `tls` contains that certificate.
pub async fn finish(
    peer: SocketAddr,
    tls: ClientTlsConfig,
    request: FinishJoinRequest,
) -> Result<(), WireError> {
    let (mut client, begun) = (connect(peer, tls)?, Instant::now());
    loop {
        match answer(client.finish_join(request)).await {
            Err(error) if error != WireError::Removed && begun.elapsed() < CALL_TIMEOUT => {
                tokio::time::sleep(REPEAT_PAUSE).await
            }
            outcome => return outcome.map(drop),
        }
    }
}

/// Asks which nodes a spare card could replace.
pub async fn silent_nodes(
    peer: SocketAddr,
    tls: ClientTlsConfig,
    token_secret: String,
) -> Result<SilentNodesResponse, WireError> {
    answer(connect(peer, tls)?.silent_nodes(SilentNodesRequest { token_secret })).await
}

/// Asks what a join would change.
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

async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, WireError> {
    let answer = tokio::time::timeout(CALL_TIMEOUT, call).await;
    Ok(answer
        .map_err(|_| WireError::Unknown("no answer in time".into()))??
        .into_inner())
}

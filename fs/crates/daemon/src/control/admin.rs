//! Answers the requests that the command line sends to its own node.
//!
//! Each method unpacks a gRPC request, and passes it to the component that does the work. After a success, a
//! change is recorded for `bramble events`. Complex requests and answers travel as JSON inside the messages.
//!
//! Some requests first call `check_minimum_level`. It refuses them at once while the cluster's feature level
//! is too low for this binary, that is, until the other nodes are upgraded.

use std::sync::Arc;

use bramble_backup::BackupService;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::server::meta::MountChanges as _;
use bramble_cluster::session::SessionKeeper;
use bramble_data_dir::token::{CARD_VALID_S, token_id};
use bramble_proto::admin_server::Admin;
use bramble_proto::{
    AlertRequest, AlertResponse, BackupRequest, BackupResponse, CommitChangesRequest, CommitChangesResponse,
    CreateTokenRequest, CreateTokenResponse, DrainRequest, DrainResponse, ForecastRequest, ForecastResponse,
    HealthRequest, HealthResponse, KeepNodeRequest, KeepNodeResponse, ListTokensRequest, ListTokensResponse,
    ListedToken, PresenceRequest, PresenceResponse, ReloadAddressesRequest, ReloadAddressesResponse,
    RemoveNodeRequest, RemoveNodeResponse, RemoveTokenRequest, RemoveTokenResponse, ScrubRequest,
    ScrubResponse, SetNodeDataRequest, SetNodeDataResponse, StatusRequest, StatusResponse, VolumeRequest,
    VolumeResponse,
};
use bramble_status::Inspector;
use bramble_status::alerts::{AlertCommands, AlertError};
use bramble_status::events::EventKind;
use tonic::{Request, Response, Status};

use super::changes;
use super::commands::AdminCommands;
use super::volumes::VolumesSlot;

/// The Admin service. It checks no permissions, because only root can open its socket.
pub struct AdminService {
    pub inspector: Arc<Inspector>,
    pub commands: Arc<AdminCommands>,
    pub alerts: Arc<AlertCommands>,
    pub backups: Arc<BackupService>,
    pub volumes: Arc<VolumesSlot>,
    pub session: Arc<SessionKeeper>,
}

impl AdminService {
    /// Adds an event, if the command has changed something.
    fn record(&self, change: Option<&str>) {
        if let Some(text) = change {
            self.commands.events.record(EventKind::Command, text);
        }
    }
}

/// Longest validity of a join token, seconds.
const TOKEN_VALID_S_MAX: u64 = 30 * 24 * 3600;

#[tonic::async_trait]
impl Admin for AdminService {
    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let details = request.into_inner().details.unwrap_or_default();
        let status = self.inspector.status_with(details).await;
        let json = status
            .to_json()
            .map_err(|error| WireError::NotNow(error.to_string()))?;
        Ok(Response::new(StatusResponse { json }))
    }

    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenResponse>, Status> {
        self.session.check_minimum_level()?;
        let CreateTokenRequest { valid_s, for_card } = request.into_inner();
        // The token of a spare card never expires, and can only replace a dead node.
        let valid_s = if for_card { CARD_VALID_S } else { valid_s };
        if !for_card && !(1..=TOKEN_VALID_S_MAX).contains(&valid_s) {
            return Err(WireError::Refused("a token can be valid for one second to 30 days".into()).into());
        }

        let token = self.commands.create_token(valid_s).await?;
        Ok(Response::new(CreateTokenResponse {
            token: token.to_string(),
            valid_s,
        }))
    }

    async fn list_tokens(
        &self,
        _request: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensResponse>, Status> {
        let tokens = self.commands.tokens().await?.into_iter();
        let mut tokens: Vec<_> = tokens
            .map(|(hash, valid_s)| ListedToken {
                id: token_id(&hash),
                valid_s,
            })
            .collect();
        tokens.sort_by_key(|token| token.valid_s);
        Ok(Response::new(ListTokensResponse { tokens }))
    }

    async fn remove_token(
        &self,
        request: Request<RemoveTokenRequest>,
    ) -> Result<Response<RemoveTokenResponse>, Status> {
        self.commands.remove_token(&request.into_inner().id).await?;
        Ok(Response::new(RemoveTokenResponse {}))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        Ok(Response::new(
            self.commands.remove_node(request.into_inner()).await?,
        ))
    }

    async fn forecast(
        &self,
        request: Request<ForecastRequest>,
    ) -> Result<Response<ForecastResponse>, Status> {
        Ok(Response::new(self.commands.forecast(request.into_inner()).await?))
    }

    async fn set_node_data(
        &self,
        request: Request<SetNodeDataRequest>,
    ) -> Result<Response<SetNodeDataResponse>, Status> {
        Ok(Response::new(
            self.commands.set_node_data(request.into_inner()).await?,
        ))
    }

    async fn keep_node(
        &self,
        request: Request<KeepNodeRequest>,
    ) -> Result<Response<KeepNodeResponse>, Status> {
        let message = self.commands.keep_node(&request.into_inner().node).await?;
        Ok(Response::new(KeepNodeResponse { message }))
    }

    async fn reload_addresses(
        &self,
        _request: Request<ReloadAddressesRequest>,
    ) -> Result<Response<ReloadAddressesResponse>, Status> {
        let commands = Arc::clone(&self.commands);
        let reloaded = tokio::task::spawn_blocking(move || commands.reload_addresses()).await;
        reloaded.map_err(|error| WireError::NotNow(error.to_string()))?;
        Ok(Response::new(ReloadAddressesResponse {}))
    }

    async fn volume(&self, request: Request<VolumeRequest>) -> Result<Response<VolumeResponse>, Status> {
        self.session.check_minimum_level()?;
        let action = request.into_inner().action;
        let action = action.ok_or_else(|| WireError::Malformed("a request for volumes is empty".into()))?;

        let change = changes::of_volume(&action);
        let json = self.volumes.run(action).await?;
        if let Some((kind, text)) = change {
            self.commands.events.record(kind, &text);
        }
        Ok(Response::new(VolumeResponse { json }))
    }

    async fn health(&self, _request: Request<HealthRequest>) -> Result<Response<HealthResponse>, Status> {
        let problem = self.inspector.health().await.err();
        let refusal = self.inspector.vip_refusal();
        Ok(Response::new(HealthResponse {
            healthy: problem.is_none(),
            // The field is set for any reason to refuse the virtual address, not only for a drain. The
            // address's check gives it up for this field in all versions.
            draining: refusal.is_some(),
            removed: Some(problem == Some(WireError::Removed)),
            reason: problem
                .map(|error| error.to_string())
                .or(refusal)
                .unwrap_or_default(),
        }))
    }

    async fn presence(
        &self,
        _request: Request<PresenceRequest>,
    ) -> Result<Response<PresenceResponse>, Status> {
        Ok(Response::new(self.inspector.presence()?))
    }

    async fn alert(&self, request: Request<AlertRequest>) -> Result<Response<AlertResponse>, Status> {
        self.session.check_minimum_level()?;
        let command = serde_json::from_str(&request.get_ref().json)
            .map_err(|error| WireError::Malformed(error.to_string()))?;

        let change = changes::of_alerts(&command);
        let done = self.alerts.run(command, &self.inspector.status().await).await;
        let text = done.map_err(|error| match error {
            AlertError::Cluster(error) => error,
            error => WireError::Refused(error.to_string()),
        })?;
        self.record(change.as_deref());
        Ok(Response::new(AlertResponse { text }))
    }

    async fn backup(&self, request: Request<BackupRequest>) -> Result<Response<BackupResponse>, Status> {
        self.session.check_minimum_level()?;
        let malformed = |error: serde_json::Error| WireError::Malformed(error.to_string());
        let call = serde_json::from_str(&request.get_ref().json).map_err(malformed)?;

        let change = changes::of_backups(&call);
        let json = serde_json::to_string(&self.backups.answer(call).await?).map_err(malformed)?;
        self.record(change);
        Ok(Response::new(BackupResponse { json }))
    }

    async fn scrub(&self, _request: Request<ScrubRequest>) -> Result<Response<ScrubResponse>, Status> {
        let under_way = !self.commands.maintenance.scrub_now();
        Ok(Response::new(ScrubResponse { under_way }))
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<DrainResponse>, Status> {
        let drain = Arc::clone(&self.commands.drain);
        let on = !request.into_inner().undo;
        let change = (drain.is_on() != on).then_some(if on { "was drained" } else { "ended its drain" });

        let set = tokio::task::spawn_blocking(move || drain.set(on)).await;
        let set = set.map_err(|error| WireError::NotNow(error.to_string()))?;
        set.map_err(|error| WireError::Refused(error.to_string()))?;
        self.record(change);
        Ok(Response::new(DrainResponse {}))
    }

    /// Commits the changes that this node's mount has only in memory.
    async fn commit_changes(
        &self,
        _request: Request<CommitChangesRequest>,
    ) -> Result<Response<CommitChangesResponse>, Status> {
        self.volumes.commit(CommitChangesRequest::default()).await?;
        Ok(Response::new(CommitChangesResponse {}))
    }
}

//! Answers other nodes' questions about Docker on this machine, and removes dead machines from its Swarm.
//!
//! A command runs on one machine, but often needs Docker on another: to join the Swarm through a manager, or
//! to find the containers that use a volume before it is removed or restored. Docker listens only on a local
//! socket. So the command asks that machine's node over the cluster's own connections, and [`SwarmHost`]
//! passes the question on. [`parse_swarm_report`] is the asking side of one such answer.
//!
//! Only `remove` changes anything. It checks with this machine's own view of the Swarm that the other machine
//! is gone, and can be repeated.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::server::local_docker::LocalDocker;
use bramble_processes::RestoreForecaster;
use bramble_proto as proto;
use bramble_swarm::{
    Container, Docker, DockerError, JoinTokens, SwarmNode, SwarmReport, SwarmRole, SwarmState,
    find_bind_mount, rules,
};

use super::stack_notes::StackNotes;

/// Attempts to remove a machine. A manager that was just demoted leaves the managers' own consensus in the
/// background, and Docker refuses its removal until then.
const REMOVALS_MAX: u32 = 20;
/// Time between two attempts.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);

/// Most running containers in one answer, and most stopped ones.
const CONTAINERS_MAX: usize = 64;
/// Docker has this time to name the container of a bind mount. The asking node waits longer.
const NAMING_TIMEOUT: Duration = Duration::from_secs(2);

/// Represents Docker on this machine.
pub(crate) struct SwarmHost {
    docker: Option<Arc<dyn Docker>>,
    /// This node's mount point.
    mount: PathBuf,
    /// The file with the settings of the virtual address.
    vip_settings: PathBuf,
    /// The stacks that Docker has or had on this machine.
    stacks: Option<Arc<StackNotes>>,
    /// Predicts which applications here a restore would end. Empty until the filesystem is mounted.
    forecaster: Arc<OnceLock<RestoreForecaster>>,
}

fn to_json(value: &impl serde::Serialize) -> Result<String, WireError> {
    serde_json::to_string(value).map_err(|error| WireError::NotNow(error.to_string()))
}

impl SwarmHost {
    /// Without `docker`, this machine is in no Swarm.
    pub(crate) fn new(docker: Option<Arc<dyn Docker>>, mount: PathBuf, vip_settings: PathBuf) -> Self {
        Self {
            docker,
            mount,
            vip_settings,
            stacks: None,
            forecaster: Arc::default(),
        }
    }

    /// Adds what the plan of a restore asks for.
    pub(crate) fn for_restores(
        self,
        stacks: Option<Arc<StackNotes>>,
        forecaster: Arc<OnceLock<RestoreForecaster>>,
    ) -> Self {
        Self {
            stacks,
            forecaster,
            ..self
        }
    }

    /// The names of the running and of the stopped containers for which `is_user` holds.
    async fn containers_where(
        &self,
        is_user: impl Fn(&Container) -> bool,
    ) -> Result<proto::VolumeContainersResponse, WireError> {
        let listed = match &self.docker {
            Some(docker) => docker.containers().await,
            None => Err(DockerError::Absent),
        };
        let containers = listed.map_err(|error| WireError::NotNow(error.to_string()))?;

        let names = |is_active: bool| {
            let users = containers
                .iter()
                .filter(|container| is_user(container) && container.is_active() == is_active);
            users.take(CONTAINERS_MAX).map(Container::name).collect()
        };
        Ok(proto::VolumeContainersResponse {
            active: names(true),
            stopped: names(false),
        })
    }
}

#[async_trait]
impl LocalDocker for SwarmHost {
    /// Describes this machine's place in the Swarm. A manager adds all machines and, if `tokens` is set,
    /// Swarm's join tokens. An empty answer means that there is no Docker. Errors go into the field
    /// `trouble`.
    async fn report(&self, tokens: bool) -> proto::SwarmLookResponse {
        let own = match &self.docker {
            None => return proto::SwarmLookResponse::default(),
            Some(docker) => docker.own().await.map(|own| (docker, own)),
        };
        let (docker, own) = match own {
            Ok(own) => own,
            Err(DockerError::Absent) => return proto::SwarmLookResponse::default(),
            Err(error) => {
                return proto::SwarmLookResponse {
                    trouble: error.to_string(),
                    ..proto::SwarmLookResponse::default()
                };
            }
        };

        let manages = own.swarm_id.is_some() && own.state == SwarmState::Active;
        let mut response = proto::SwarmLookResponse {
            state: own.state.word().to_owned(),
            trouble: own.error,
            node_id: own.node_id,
            managers: own.managers,
            swarm_id: own.swarm_id.unwrap_or_default(),
            ..proto::SwarmLookResponse::default()
        };
        if !manages {
            return response;
        }

        match docker.nodes().await {
            Ok(nodes) => response.nodes = nodes.into_iter().map(to_wire).collect(),
            Err(error) => response.trouble = error.to_string(),
        }
        if tokens {
            match docker.tokens().await {
                Ok(tokens) => {
                    response.manager_token = tokens.manager;
                    response.worker_token = tokens.worker;
                }
                Err(error) => response.trouble = error.to_string(),
            }
        }
        response
    }

    /// Lists the containers that use a volume by its name or, if the request has its directory, by a bind
    /// mount.
    async fn volume_containers(
        &self,
        request: &proto::VolumeContainersRequest,
    ) -> Result<proto::VolumeContainersResponse, WireError> {
        if request.directory.is_empty() {
            return self
                .containers_where(|found| found.has_volume(&request.volume))
                .await;
        }

        let directory = self.mount.join(&request.directory);
        let listed = self
            .containers_where(|found| found.has_volume(&request.volume) || found.has_directory(&directory));
        let Some(bind_mount) = find_bind_mount(&self.mount, &request.directory).await else {
            return listed.await;
        };

        // The kernel shows a bind mount, so the directory is in use whatever Docker says. Docker only
        // supplies a better name, if it answers in time.
        let listed = tokio::time::timeout(NAMING_TIMEOUT, listed).await;
        let mut users = listed.ok().and_then(Result::ok).unwrap_or_default();
        if users.active.is_empty() {
            users.active.push(bind_mount);
        }
        Ok(users)
    }

    /// Lists what Docker mounts on this machine. For the plan of a restore, it adds the known stacks, and a
    /// forecast of the applications that would lose the paths in `request.replaced`.
    async fn path_users(
        &self,
        request: &proto::PathUsersRequest,
    ) -> Result<proto::PathUsersResponse, WireError> {
        let listed = match &self.docker {
            Some(docker) => docker.path_users().await,
            None => Err(DockerError::Absent),
        };
        let users = match listed {
            Err(DockerError::Absent) => Vec::new(),
            // A failure of Docker must not suppress the forecast. That finds containers without Docker's
            // help, and also other sandboxes.
            Err(_) if !request.replaced.is_empty() => Vec::new(),
            listed => listed.map_err(|error| WireError::NotNow(error.to_string()))?,
        };

        let mut response = proto::PathUsersResponse {
            json: to_json(&users)?,
            mount: self.mount.display().to_string(),
            ..proto::PathUsersResponse::default()
        };

        if request.wants_stacks
            && let Some(stacks) = &self.stacks
        {
            response.stacks_json = to_json(&stacks.known().await)?;
        }
        if !request.replaced.is_empty()
            && let Some(forecaster) = self.forecaster.get()
        {
            response.forecast_json = to_json(&forecaster.forecast(&request.replaced).await)?;
        }
        Ok(response)
    }

    /// The settings of the virtual address on this machine. They are empty if it has none.
    async fn virtual_address(&self) -> Result<proto::VirtualAddressResponse, WireError> {
        let json = match tokio::fs::read_to_string(&self.vip_settings).await {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| WireError::NotNow(error.to_string()))?,
        };
        Ok(proto::VirtualAddressResponse { json })
    }

    /// Removes a dead machine from the Swarm. `node_id` is Swarm's id, and not Bramble's.
    async fn remove(&self, node_id: &str) -> Result<(), WireError> {
        let refused = |error: DockerError| WireError::Refused(error.to_string());
        let docker = self.docker.as_ref();
        let docker = docker.ok_or_else(|| WireError::Refused("this machine manages no Swarm".into()))?;
        let nodes = docker.nodes().await.map_err(refused)?;
        let Some(node) = nodes.iter().find(|node| node.id == node_id) else {
            // An earlier request has removed it.
            return Ok(());
        };
        rules::may_remove(&nodes, node).map_err(|why| WireError::Refused(why.to_string()))?;

        tracing::info!(
            node = node.id,
            name = node.hostname,
            "removing a dead machine from Docker Swarm"
        );
        if node.is_manager {
            // Docker removes no manager, so it becomes a worker first.
            docker
                .set_role(&node.id, SwarmRole::Worker)
                .await
                .map_err(refused)?;
        }

        let mut removed = docker.remove(&node.id).await;
        for _ in 1..REMOVALS_MAX {
            if removed.is_ok() {
                break;
            }
            tokio::time::sleep(ATTEMPT_INTERVAL).await;
            removed = docker.remove(&node.id).await;
        }
        removed.map_err(refused)
    }
}

fn to_wire(node: SwarmNode) -> proto::SwarmNode {
    proto::SwarmNode {
        id: node.id,
        hostname: node.hostname,
        address: node.address,
        manager: node.is_manager,
        reachable: node.is_reachable,
        down: node.is_down,
    }
}

/// Parses another node's answer to `report`. In the message, an empty string stands for a missing value.
///
/// # Errors
/// If the node's version knows a state that this one does not know.
pub fn parse_swarm_report(response: proto::SwarmLookResponse) -> Result<SwarmReport, WireError> {
    let state = SwarmState::parse(&response.state)
        .ok_or_else(|| WireError::Malformed(format!("unknown Swarm state {:?}", response.state)))?;
    let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    let tokens = non_empty(response.manager_token).zip(non_empty(response.worker_token));
    let nodes = response.nodes.into_iter().map(|node| SwarmNode {
        id: node.id,
        hostname: node.hostname,
        address: node.address,
        is_manager: node.manager,
        is_reachable: node.reachable,
        is_down: node.down,
        ..SwarmNode::default()
    });

    Ok(SwarmReport {
        has_docker: !response.state.is_empty(),
        state,
        trouble: response.trouble,
        swarm_id: non_empty(response.swarm_id),
        managers: response.managers,
        nodes: nodes.collect(),
        tokens: tokens.map(|(manager, worker)| JoinTokens { manager, worker }),
    })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use parking_lot::Mutex;

    use super::*;
    use bramble_swarm::docker::OwnSwarm;

    /// A manager's Docker, which records its commands.
    #[derive(Default)]
    struct Manager {
        nodes: Vec<SwarmNode>,
        commands: Mutex<Vec<String>>,
        /// Removals that it still refuses, because a demoted machine has not left the managers yet.
        refuses: Mutex<u32>,
    }

    impl Manager {
        fn record(&self, what: &str, node_id: &str) {
            self.commands.lock().push(format!("{what} {node_id}"));
        }
    }

    #[async_trait]
    impl Docker for Manager {
        async fn path_users(&self) -> Result<Vec<bramble_swarm::PathUser>, DockerError> {
            unreachable!("not asked")
        }

        async fn containers(&self) -> Result<Vec<Container>, DockerError> {
            Ok(Vec::new())
        }

        async fn own(&self) -> Result<OwnSwarm, DockerError> {
            unreachable!("not asked")
        }
        async fn nodes(&self) -> Result<Vec<SwarmNode>, DockerError> {
            Ok(self.nodes.clone())
        }
        async fn tokens(&self) -> Result<JoinTokens, DockerError> {
            unreachable!("not asked")
        }
        async fn init(&self, _: IpAddr) -> Result<(), DockerError> {
            unreachable!("it is in a Swarm")
        }
        async fn join(&self, _: IpAddr, _: &[String], _: &str) -> Result<(), DockerError> {
            unreachable!("it is in a Swarm")
        }
        async fn leave(&self) -> Result<(), DockerError> {
            unreachable!("it stays")
        }
        async fn set_role(&self, node_id: &str, role: SwarmRole) -> Result<(), DockerError> {
            self.record(
                if role == SwarmRole::Manager {
                    "promote"
                } else {
                    "demote"
                },
                node_id,
            );
            Ok(())
        }
        async fn remove(&self, node_id: &str) -> Result<(), DockerError> {
            self.record("remove", node_id);
            let mut refuses = self.refuses.lock();
            if *refuses > 0 {
                *refuses -= 1;
                return Err(DockerError::Refused("it is a manager".into()));
            }
            Ok(())
        }
    }

    fn node(id: &str, is_manager: bool, is_down: bool) -> SwarmNode {
        SwarmNode {
            id: id.into(),
            hostname: id.into(),
            is_manager,
            is_reachable: is_manager && !is_down,
            is_down,
            ..SwarmNode::default()
        }
    }

    /// Returns the result of a removal, and the commands that Docker received.
    async fn removed(nodes: &[SwarmNode], node_id: &str, refuses: u32) -> (Result<(), String>, Vec<String>) {
        let docker = Arc::new(Manager {
            nodes: nodes.to_vec(),
            refuses: Mutex::new(refuses),
            ..Manager::default()
        });
        let host = SwarmHost::new(Some(docker.clone()), PathBuf::new(), PathBuf::new());
        let outcome = host.remove(node_id).await.map_err(|error| error.to_string());
        let commands = docker.commands.lock().clone();
        (outcome, commands)
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_worker_is_removed_and_a_dead_manager_demoted_first() {
        let nodes = [
            node("m1", true, false),
            node("m2", true, false),
            node("m3", true, true),
            node("w1", false, true),
            node("w2", false, false),
        ];
        let (outcome, commands) = removed(&nodes, "w1", 0).await;
        assert_eq!((outcome, commands), (Ok(()), vec!["remove w1".to_owned()]));
        let (outcome, commands) = removed(&nodes, "m3", 2).await;
        let again = ["demote m3", "remove m3", "remove m3", "remove m3"].map(str::to_owned);
        assert_eq!((outcome, commands), (Ok(()), again.to_vec()));
        // Docker's last error is passed on.
        let (outcome, commands) = removed(&nodes, "w1", u32::MAX).await;
        assert!(outcome.unwrap_err().contains("it is a manager"));
        assert_eq!(commands.len(), REMOVALS_MAX as usize);
    }

    #[tokio::test]
    async fn what_runs_stays_and_what_is_gone_is_no_error() {
        let nodes = [node("m1", true, false), node("w1", false, false)];
        for living in ["m1", "w1"] {
            let (outcome, commands) = removed(&nodes, living, 0).await;
            assert!(outcome.unwrap_err().contains("it is running"));
            assert!(commands.is_empty(), "{commands:?}");
        }
        assert_eq!(removed(&nodes, "w9", 0).await, (Ok(()), Vec::new()));
        let none = SwarmHost::new(None, PathBuf::new(), PathBuf::new())
            .remove("w1")
            .await;
        assert!(none.unwrap_err().to_string().contains("manages no Swarm"));
    }

    #[test]
    fn fuzz_reports() {
        bramble_fuzz::protobuf(|response| parse_swarm_report(response).is_ok());
    }
}

//! Finds the containers that keep a volume from being removed.
//!
//! A *hold* is the record in the replicated state that a node has mounted the volume for a container or a
//! pod. Holds alone cannot answer the question. They miss stopped containers and bind mounts, and they stay
//! if Docker crashes. So before a removal, each node is also asked for its containers:
//!
//! - If the node names containers, the volume is in use.
//! - If it names none, the holds of its Docker are stale, and are released.
//! - If it gives no answer, its holds decide.
//!
//! Docker does not know the pods of Kubernetes. Their holds count for as long as their node has a session.

use raftstore::meta::{Reader, Volume, VolumeHold, VolumeOp};

use super::holders::is_of_docker;
use super::{Volumes, VolumesError};

/// Names of the containers on one machine that have a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeContainers {
    pub active: Vec<String>,
    pub stopped: Vec<String>,
}

/// What a command does to a volume. It decides which containers count as users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VolumeDisruption {
    /// The volume goes and its directory stays, so bind mounts keep working.
    Unregister,
    /// The files go too, so a bind mount of the directory also counts as a use.
    Delete,
}

impl Volumes {
    /// Fails if a container on any node uses the volume. Ends the holds of containers that do not exist.
    pub(super) async fn check_no_containers(
        &self,
        reader: &Reader,
        volume: &Volume,
        disruption: VolumeDisruption,
    ) -> Result<(), VolumesError> {
        let path = volume.options.path_for(&volume.name);
        let volume = volume.name.as_str();
        let directory = (disruption != VolumeDisruption::Unregister).then_some(path.as_str());

        // Read the holds before asking. Docker's answer then contains the container of each live hold, so a
        // container that starts in between does not lose its hold.
        let holds = reader.holds(volume)?;
        let nodes = reader.nodes()?;
        let asked = nodes
            .iter()
            .map(|node| self.parts.nodes.containers(node.id, volume, directory));
        let answers = futures::future::join_all(asked).await;

        let mut users = Vec::new();
        for (node, answer) in nodes.iter().zip(answers) {
            let own_holds = holds.iter().filter(|hold| hold.node == node.id);
            let (held, of_pods): (Vec<_>, Vec<_>) = own_holds.partition(|hold| is_of_docker(&hold.id));
            for hold in of_pods {
                // A node without a session has no mount. Its client repeats the hold if the pod still exists
                // then.
                if reader.sessions()?.iter().any(|session| session.node == node.id) {
                    users.push(format!("{} by {}", node.name, hold.id));
                } else {
                    self.release_abandoned(volume, hold).await?;
                }
            }

            // Docker has answered that it has no such container.
            if answer == Some(VolumeContainers::default()) {
                for hold in held {
                    self.release_abandoned(volume, hold).await?;
                }
                continue;
            }

            let found = answer.unwrap_or_default();
            let mut names = found.active;
            names.extend(found.stopped.iter().map(|name| format!("{name} (stopped)")));
            if !names.is_empty() {
                users.push(format!("{} by {}", node.name, names.join(", ")));
            } else if !held.is_empty() {
                users.push(format!("{}, whose Docker cannot be asked now", node.name));
            }
        }

        if users.is_empty() {
            return Ok(());
        }
        Err(VolumesError::InUse {
            volume: volume.to_owned(),
            users: users.join(", and on "),
        })
    }

    /// The holds of this node's Docker, each with the name of its volume. Needs no quorum.
    pub fn own_holds(&self) -> Result<Vec<(String, VolumeHold)>, VolumesError> {
        let reader = self.parts.cluster.reader();
        let mut found = Vec::new();
        for volume in reader.volumes()? {
            let own = reader
                .holds(&volume.name)?
                .into_iter()
                .filter(|hold| hold.node == self.parts.node && is_of_docker(&hold.id));
            found.extend(own.map(|hold| (volume.name.clone(), hold)));
        }
        Ok(found)
    }

    /// Ends as many uses as `hold` counts. A use that has begun since the caller read `hold` stays.
    pub async fn release_abandoned(&self, volume: &str, hold: &VolumeHold) -> Result<(), VolumesError> {
        tracing::info!(
            volume,
            node = hold.node,
            "releasing a volume that its user has not unmounted"
        );
        for _ in 0..hold.count {
            let op = VolumeOp::Release {
                volume: volume.to_owned(),
                node: hold.node,
                id: hold.id.clone(),
                all: false,
            };
            self.submit_without_result(op).await?;
        }
        Ok(())
    }
}

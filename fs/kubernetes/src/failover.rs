//! Moves the pods of a silent node: one that Bramble's leader no longer hears, because it is off, frozen or
//! cut off.
//!
//! Kubernetes waits long for such a node, because it cannot know that the old pods have stopped writing.
//! Bramble can make sure of that. So each service with an account watches how long each node has been silent,
//! which its daemon reports each second. After the `FailoverDelay`, a *round* taints the node, so that it
//! gets no new pods, and deletes its pods with Bramble's volumes, so that their controllers create
//! successors. The taint goes when the node is heard again.
//!
//! These rules make that safe:
//!
//! - A wrong verdict costs a restart, but no data of an exclusive volume. A successor on another node takes
//!   the volume's lock, which ends the old node's mount. One on the same node waits for the old pod
//!   ([`evictions`]).
//! - Silence counts only while this node is in contact with a leader. So after a restart of the network's
//!   switch, the last node to return keeps its pods.
//! - All services act, without a lock, so any node that reaches both Bramble and Kubernetes is enough. Each
//!   step can be repeated: a taint is patched with the node's version, and a pod is deleted with its uid.
//!
//! A round also runs each minute without a fault. After two failed rounds in a row, the reason stands in
//! `FAILOVER_PATH`, and the daemon reports it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::Result;
use bramble_proto::PresenceResponse;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod, Taint};
use k8s_openapi::api::storage::v1::CSIDriver;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::api::{DRIVER, MEMBER_LABEL, ask, list_all, registered_name, volume_of};
use crate::daemon::{Daemon, DaemonError};
use crate::settings::{FAILOVER_PATH, announce};
use crate::{FailureLog, evictions};

/// The annotation of the CSIDriver object that has the [`FailoverDelay`] for all nodes.
pub const DELAY_ANNOTATION: &str = "bramble/failover-after";
pub const SILENT_TAINT: &str = "bramble/silent";
/// Bramble takes no lock from a silent node sooner, so a successor would have to wait in any case.
const DELAY_MIN: Duration = Duration::from_secs(6);
const DEFAULT_DELAY: FailoverDelay = FailoverDelay(Duration::from_secs(10));
/// A node that works sends several keep-alives in this time.
const HEARD_WITHIN: Duration = Duration::from_secs(3);
/// The pause between two rounds starts at this time whenever a node's [`Contact`] changes, and doubles with
/// each round, up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Limit for recording an eviction. After a longer wait for the daemon, the verdict is too old for a
/// deletion.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// The silence after which a node's pods move. `Duration::MAX` stands for `never`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailoverDelay(Duration);

#[derive(Debug, thiserror::Error)]
#[error("give a time of at least {DELAY_MIN:?}, such as 30s or 2m, or `never`")]
pub struct InvalidDelay;

impl FromStr for FailoverDelay {
    type Err = InvalidDelay;

    fn from_str(text: &str) -> Result<Self, InvalidDelay> {
        match humantime::parse_duration(text.trim()) {
            _ if text.trim().eq_ignore_ascii_case("never") => Ok(Self(Duration::MAX)),
            Ok(delay) if delay >= DELAY_MIN => Ok(Self(delay)),
            _ => Err(InvalidDelay),
        }
    }
}

impl fmt::Display for FailoverDelay {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Duration::MAX => out.write_str("never"),
            delay => humantime::format_duration(delay).fmt(out),
        }
    }
}

impl FailoverDelay {
    /// Reads the cluster's setting from Kubernetes.
    pub async fn read(client: &Client) -> Result<Self> {
        let driver = ask(Api::<CSIDriver>::all(client.clone()).get(DRIVER)).await?;
        let text = driver.annotations().get(DELAY_ANNOTATION);
        let delay = text.map(|text| {
            text.parse()
                .map_err(|advice| anyhow::anyhow!("{DELAY_ANNOTATION}: {advice}"))
        });
        delay.unwrap_or(Ok(DEFAULT_DELAY))
    }
}

/// The verdict on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    /// It works, and loses its taint.
    Heard,
    /// It has not been silent for long enough. Nothing changes.
    Doubtful,
    /// Its pods move.
    Silent,
}

/// Judges each node, by its name in Bramble. `watched` is the time for which this node has been in contact
/// with a leader without a break.
fn contacts(
    presence: &PresenceResponse,
    watched: Duration,
    delay: FailoverDelay,
) -> BTreeMap<String, Contact> {
    let contact = |silence: Duration| match silence {
        _ if silence < HEARD_WITHIN => Contact::Heard,
        // Count only the silence that this node has watched. After an outage of the network, all nodes have
        // been silent for long, and one is the last to return.
        _ if silence.min(watched) < delay.0 => Contact::Doubtful,
        _ => Contact::Silent,
    };
    let nodes = presence.silent_ms.iter();
    nodes
        .map(|(name, ms)| (name.clone(), contact(Duration::from_millis(*ms))))
        .collect()
}

/// Runs the failover. With each presence, it starts a round if a verdict has changed, or if the pause is
/// over.
pub async fn watch(client: Client, daemon: Daemon, mut presence: watch::Receiver<PresenceResponse>) {
    let mut majority_since = Instant::now();
    let mut delay = DEFAULT_DELAY;
    let mut log = FailureLog::default();
    let mut known = BTreeMap::new();
    let mut pause = PAUSE_MIN;
    let mut due_at = Instant::now();

    while presence.changed().await.is_ok() {
        let seen = presence.borrow_and_update().clone();
        // The daemon is away, or has no recent word from a leader.
        if seen.silent_ms.is_empty() {
            majority_since = Instant::now();
            continue;
        }

        let watched = majority_since.elapsed();
        let present = contacts(&seen, watched, delay);
        if present != known {
            known = present;
            pause = PAUSE_MIN;
        } else if Instant::now() < due_at {
            continue;
        }

        let round = async {
            delay = FailoverDelay::read(&client).await?;
            // Judge again: the request may have waited, and the node may be back.
            let present = contacts(&presence.borrow(), watched, delay);
            act(&client, &daemon, &present).await
        };
        let had_failed = log.failure().is_some();
        let has_worked = log.note("move the pods of silent nodes", round.await).is_some();

        // Report only the second failure in a row. A single round also fails if another node has just changed
        // the same taint.
        let lasting_failure = if had_failed { log.failure() } else { None };
        announce(FAILOVER_PATH, lasting_failure.unwrap_or_default());

        // Rounds also follow a successful one. They find a pod that the scheduler has placed on the silent
        // node before it knew of the taint.
        pause = if has_worked {
            PAUSE_MAX.min(2 * pause)
        } else {
            HEARD_WITHIN
        };
        due_at = Instant::now() + pause;
    }
}

/// One round: applies the verdicts to all nodes of Kubernetes that have the service.
async fn act(client: &Client, daemon: &Daemon, contacts: &BTreeMap<String, Contact>) -> Result<()> {
    let nodes = Api::<Node>::all(client.clone());
    for node in ask(nodes.list(&ListParams::default().labels(MEMBER_LABEL))).await? {
        let member = registered_name(&node).unwrap_or_else(|| node.name_any());
        match contacts.get(&member) {
            Some(Contact::Heard) => set_taint(client, &node, SilentTaint::Absent).await?,
            Some(Contact::Silent) => {
                // Taint first. The scheduler takes the node for ready for another half minute, and could
                // place the successors there.
                set_taint(client, &node, SilentTaint::Present).await?;
                delete_pods(client, daemon, &node.name_any(), &member).await?;
            }
            Some(Contact::Doubtful) | None => {}
        }
    }
    Ok(())
}

/// Whether a node should have the taint that keeps new pods away from it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SilentTaint {
    Present,
    Absent,
}

/// Adds or removes the taint, unless `node` is as wanted. Fails if the node has changed since it was read.
pub async fn set_taint(client: &Client, node: &Node, wanted: SilentTaint) -> Result<()> {
    let is_wanted = wanted == SilentTaint::Present;
    let mut taints = node
        .spec
        .as_ref()
        .and_then(|spec| spec.taints.clone())
        .unwrap_or_default();
    if taints.iter().any(|taint| taint.key == SILENT_TAINT) == is_wanted {
        return Ok(());
    }

    taints.retain(|taint| taint.key != SILENT_TAINT);
    if is_wanted {
        taints.push(Taint {
            key: SILENT_TAINT.into(),
            effect: "NoSchedule".into(),
            ..Taint::default()
        });
    }

    // The patch replaces all taints. With the version, it fails if somebody has changed the node meanwhile,
    // instead of dropping that change.
    let patch =
        json!({ "metadata": { "resourceVersion": node.resource_version() }, "spec": { "taints": taints } });
    let nodes = Api::<Node>::all(client.clone());
    let name = node.name_any();
    ask(nodes.patch(&name, &PatchParams::default(), &Patch::Merge(patch))).await?;
    tracing::info!(
        node = name,
        is_silent = is_wanted,
        "changed the taint {SILENT_TAINT}"
    );
    Ok(())
}

/// Records the eviction of each pod of `node` that must move, and then deletes these pods without a grace
/// period. `member` is the name of `node` in Bramble.
async fn delete_pods(client: &Client, daemon: &Daemon, node: &str, member: &str) -> Result<()> {
    let persistent = list_all::<PersistentVolume>(client).await?.items;
    let claims: ClaimedVolumes<'_> = persistent
        .iter()
        .filter_map(|own| {
            let claim = own.spec.as_ref()?.claim_ref.clone()?;
            Some((claim.namespace.zip(claim.name)?, volume_of(own)?))
        })
        .collect();
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let pods = ask(Api::<Pod>::all(client.clone()).list(&on_node)).await?;
    let moving: Vec<&Pod> = pods.iter().filter(|pod| must_move(pod, &claims)).collect();

    let mut pods_by_volume = BTreeMap::<_, BTreeSet<_>>::new();
    for pod in &moving {
        for volume in volumes_of(pod, &claims) {
            pods_by_volume
                .entry(volume)
                .or_default()
                .extend(pod.metadata.uid.as_deref());
        }
    }
    for (volume, pod_uids) in pods_by_volume {
        let recording = evictions::record(daemon, volume, member, &pod_uids);
        let recorded = tokio::time::timeout(RECORD_TIMEOUT, recording).await;
        match recorded.map_err(|late| DaemonError::Silent(late.to_string()))? {
            // The volume is gone, or the daemon is too old for the label. Go on, because pods must also move
            // during an update of Bramble.
            Err(DaemonError::Refused(why)) => tracing::warn!(volume, "cannot record an eviction: {why}"),
            recorded => recorded?,
        }
    }

    for pod in moving {
        let namespace = pod.namespace().unwrap_or_default();
        let name = pod.name_any();
        // Delete only the pod with this uid. Another node may have deleted it already, and a StatefulSet
        // gives the successor the same name.
        let same = Preconditions {
            uid: pod.uid(),
            resource_version: None,
        };
        let api = Api::<Pod>::namespaced(client.clone(), &namespace);
        let params = DeleteParams::default().grace_period(0).preconditions(same);
        let deletion = async {
            match api.delete_opt(&name, &params).await {
                Err(kube::Error::Api(status)) if status.is_conflict() => Ok(None),
                other => other,
            }
        };
        if ask(deletion).await?.is_some() {
            tracing::warn!(
                node,
                "deleted the pod {namespace}/{name}, because its node is silent"
            );
        }
    }
    Ok(())
}

/// Our volumes, by the namespace and the name of their claims.
type ClaimedVolumes<'v> = BTreeMap<(String, String), &'v str>;

/// The names of the Bramble volumes that `pod` uses.
fn volumes_of<'v>(pod: &Pod, claims: &ClaimedVolumes<'v>) -> impl Iterator<Item = &'v str> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        let name = match &volume.persistent_volume_claim {
            Some(source) => source.claim_name.clone(),
            // Kubernetes names the claim of an ephemeral volume after the pod and the volume.
            None => volume
                .ephemeral
                .as_ref()
                .map(|_| format!("{}-{}", pod.name_any(), volume.name))?,
        };
        claims.get(&(pod.namespace()?, name)).copied()
    })
}

/// Whether deleting the pod helps: it uses Bramble, has not ended, and its controller will create a successor
/// on another node.
fn must_move(pod: &Pod, claims: &ClaimedVolumes<'_>) -> bool {
    let Some(spec) = &pod.spec else { return false };

    let mut owners = pod.owner_references().iter();
    let gets_successor =
        owners.any(|owner| owner.controller == Some(true) && !matches!(&*owner.kind, "DaemonSet" | "Node"));
    let has_ended = matches!(
        pod.status.as_ref().and_then(|status| status.phase.as_deref()),
        Some("Succeeded" | "Failed")
    );
    // If the pod tolerates the taint, its successor could land on the silent node again and again.
    let ignores_taint = spec.tolerations.iter().flatten().any(|toleration| {
        matches!(toleration.key.as_deref(), None | Some("" | SILENT_TAINT))
            && matches!(toleration.effect.as_deref(), None | Some("" | "NoSchedule"))
    });

    let uses_bramble = volumes_of(pod, claims).next().is_some();
    uses_bramble && gets_successor && !has_ended && !ignores_taint
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_only_while_this_node_has_a_majority() {
        for (silent_s, watched_s, delay, contact) in [
            (1, 0, "10s", Contact::Heard),
            (9, 99, "10s", Contact::Doubtful),
            (10, 99, "10s", Contact::Silent),
            (99, 9, "10s", Contact::Doubtful),
            (99, 99, "Never", Contact::Doubtful),
        ] {
            let silent_ms = [("pi".into(), 1000 * silent_s)].into();
            let presence = PresenceResponse {
                silent_ms,
                ..PresenceResponse::default()
            };
            assert_eq!(
                contacts(&presence, Duration::from_secs(watched_s), delay.parse().unwrap())["pi"],
                contact
            );
        }
        assert!(
            ["", "10", "5s", "soon"]
                .iter()
                .all(|wrong| wrong.parse::<FailoverDelay>().is_err())
        );
    }

    #[test]
    fn only_a_pod_with_our_claim_and_a_successor_moves() {
        let claims = ["data", "db-0-scratch"]
            .map(|name| (("shop".into(), name.into()), "volume"))
            .into();
        for (pointer, value, moves) in [
            ("/status/phase", json!("Pending"), true),
            ("/status/phase", json!("Succeeded"), false),
            ("/metadata/namespace", json!("other"), false),
            ("/metadata/ownerReferences", json!([]), false),
            ("/metadata/ownerReferences/0/kind", json!("DaemonSet"), false),
            (
                "/spec/volumes/0",
                json!({ "name": "scratch", "ephemeral": {} }),
                true,
            ),
            (
                "/spec/volumes/0",
                json!({ "name": "scratch", "emptyDir": {} }),
                false,
            ),
            ("/spec/tolerations/0", json!({ "operator": "Exists" }), false),
        ] {
            let owner = json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "1", "controller": true });
            let mut pod = json!({
                "metadata": { "name": "db-0", "namespace": "shop", "ownerReferences": [owner] },
                "spec": {
                    "containers": [],
                    "tolerations": [{ "key": "node.kubernetes.io/not-ready", "effect": "NoExecute" }],
                    "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": "data" } }],
                },
                "status": { "phase": "Running" },
            });
            *pod.pointer_mut(pointer).unwrap() = value;
            assert_eq!(
                must_move(&serde_json::from_value(pod).unwrap(), &claims),
                moves,
                "{pointer}"
            );
        }
    }
}

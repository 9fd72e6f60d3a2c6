//! Moves the pods of a silent node.
//!
//! Kubernetes waits for a dead node, because it cannot know that the old pods have stopped writing. Here their successors
//! fence that node, or wait there for the old pods ([`evictions`]). All nodes with an account do the same
//! steps, and each step can be repeated.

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

/// On the CSIDriver: a [`FailoverDelay`].
pub const DELAY_ANNOTATION: &str = "bramble/failover-after";
pub const SILENT_TAINT: &str = "bramble/silent";
/// No session ends sooner, so a successor would have to wait in any case.
const DELAY_MIN: Duration = Duration::from_secs(6);
const DEFAULT_DELAY: FailoverDelay = FailoverDelay(Duration::from_secs(10));
/// A node that works sends several keep-alives in this time.
const HEARD_WITHIN: Duration = Duration::from_secs(3);
/// After each change, the pause between two rounds doubles from the first time to the second.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// After a longer wait for the daemon, the verdict is too old for a deletion.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// The silence after which a node's pods move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailoverDelay(Duration);

impl FromStr for FailoverDelay {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match humantime::parse_duration(text.trim()) {
            _ if text.trim().eq_ignore_ascii_case("never") => Ok(Self(Duration::MAX)),
            Ok(delay) if delay >= DELAY_MIN => Ok(Self(delay)),
            _ => Err(format!(
                "give a time of at least {DELAY_MIN:?}, such as 30s or 2m, or `never`"
            )),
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    Heard,
    Doubtful,
    Silent,
}

/// By the names in Bramble. `watched` is the time for which this node has had a majority.
fn contacts(
    presence: &PresenceResponse,
    watched: Duration,
    delay: FailoverDelay,
) -> BTreeMap<String, Contact> {
    let contact = |silence: Duration| match silence {
        _ if silence < HEARD_WITHIN => Contact::Heard,
        // After an outage of the network, all nodes have been silent, and one is the last to return.
        _ if silence.min(watched) < delay.0 => Contact::Doubtful,
        _ => Contact::Silent,
    };
    let nodes = presence.silent_ms.iter();
    nodes
        .map(|(name, ms)| (name.clone(), contact(Duration::from_millis(*ms))))
        .collect()
}

pub async fn watch(client: Client, daemon: Daemon, mut presence: watch::Receiver<PresenceResponse>) {
    let (mut majority_since, mut delay, mut log) = (Instant::now(), DEFAULT_DELAY, FailureLog::default());
    let (mut known, mut pause, mut due_at) = (BTreeMap::new(), PAUSE_MIN, Instant::now());
    while presence.changed().await.is_ok() {
        let seen = presence.borrow_and_update().clone();
        if seen.silent_ms.is_empty() {
            majority_since = Instant::now();
            continue;
        }
        let watched = majority_since.elapsed();
        let present = contacts(&seen, watched, delay);
        if present != known {
            (known, pause) = (present, PAUSE_MIN);
        } else if Instant::now() < due_at {
            continue;
        }
        let round = async {
            delay = FailoverDelay::read(&client).await?;
            // The request may have waited, and the node may be back.
            let present = contacts(&presence.borrow(), watched, delay);
            act(&client, &daemon, &present).await
        };
        let had_failed = log.failure().is_some();
        // Further rounds find a pod that the scheduler has placed before it knew of the taint.
        let has_worked = log.note("move the pods of silent nodes", round.await).is_some();
        // A single round also fails if another node has just changed the same taint.
        announce(
            FAILOVER_PATH,
            log.failure().filter(|_| had_failed).unwrap_or_default(),
        );
        pause = if has_worked {
            PAUSE_MAX.min(2 * pause)
        } else {
            HEARD_WITHIN
        };
        due_at = Instant::now() + pause;
    }
}

async fn act(client: &Client, daemon: &Daemon, contacts: &BTreeMap<String, Contact>) -> Result<()> {
    let nodes = Api::<Node>::all(client.clone());
    for node in ask(nodes.list(&ListParams::default().labels(MEMBER_LABEL))).await? {
        let member = registered_name(&node).unwrap_or_else(|| node.name_any());
        match contacts.get(&member) {
            Some(Contact::Heard) => set_taint(client, &node, false).await?,
            Some(Contact::Silent) => {
                // The scheduler takes the node for ready for another half minute.
                set_taint(client, &node, true).await?;
                delete_pods(client, daemon, &node.name_any(), &member).await?;
            }
            Some(Contact::Doubtful) | None => {}
        }
    }
    Ok(())
}

pub async fn set_taint(client: &Client, node: &Node, is_wanted: bool) -> Result<()> {
    let mut taints = node
        .spec
        .as_ref()
        .and_then(|spec| spec.taints.clone())
        .unwrap_or_default();
    if taints.iter().any(|taint| taint.key == SILENT_TAINT) == is_wanted {
        return Ok(());
    }
    taints.retain(|taint| taint.key != SILENT_TAINT);
    taints.extend(is_wanted.then(|| Taint {
        key: SILENT_TAINT.into(),
        effect: "NoSchedule".into(),
        ..Taint::default()
    }));
    // The patch replaces all taints, so the version must protect those of others.
    let patch =
        json!({ "metadata": { "resourceVersion": node.resource_version() }, "spec": { "taints": taints } });
    let (nodes, name) = (Api::<Node>::all(client.clone()), node.name_any());
    ask(nodes.patch(&name, &PatchParams::default(), &Patch::Merge(patch))).await?;
    tracing::info!(
        node = name,
        is_silent = is_wanted,
        "changed the taint {SILENT_TAINT}"
    );
    Ok(())
}

/// `member` is the name of `node` in Bramble.
async fn delete_pods(client: &Client, daemon: &Daemon, node: &str, member: &str) -> Result<()> {
    let persistent = list_all::<PersistentVolume>(client).await?.items;
    let claims = BTreeMap::from_iter(persistent.iter().filter_map(|own| {
        let claim = own.spec.as_ref()?.claim_ref.clone()?;
        Some((claim.namespace.zip(claim.name)?, volume_of(own)?))
    }));
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let pods = ask(Api::<Pod>::all(client.clone()).list(&on_node)).await?;
    let moving = Vec::from_iter(pods.iter().filter(|pod| must_move(pod, &claims)));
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
            // The volume is gone, or the daemon is too old for the label. Pods must also move during an update.
            Err(DaemonError::Refused(why)) => tracing::warn!(volume, "cannot record an eviction: {why}"),
            recorded => recorded?,
        }
    }
    for pod in moving {
        let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
        // A StatefulSet gives the successor the same name, and another node may have deleted this pod already.
        let same = Preconditions {
            uid: pod.uid(),
            resource_version: None,
        };
        let (api, params) = (
            Api::<Pod>::namespaced(client.clone(), &namespace),
            DeleteParams::default().grace_period(0).preconditions(same),
        );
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

fn volumes_of<'v>(pod: &Pod, claims: &ClaimedVolumes<'v>) -> impl Iterator<Item = &'v str> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        let name = match &volume.persistent_volume_claim {
            Some(source) => source.claim_name.clone(),
            None => volume
                .ephemeral
                .as_ref()
                .map(|_| format!("{}-{}", pod.name_any(), volume.name))?,
        };
        claims.get(&(pod.namespace()?, name)).copied()
    })
}

fn must_move(pod: &Pod, claims: &ClaimedVolumes<'_>) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let mut owners = pod.owner_references().iter();
    let gets_successor =
        owners.any(|owner| owner.controller == Some(true) && !matches!(&*owner.kind, "DaemonSet" | "Node"));
    let has_ended = matches!(
        pod.status.as_ref().and_then(|status| status.phase.as_deref()),
        Some("Succeeded" | "Failed")
    );
    // The successor of such a pod could land on the silent node again and again.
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

//! Keeps the successor of an evicted pod from writing beside that pod, on the same node.
//!
//! The failover deletes the pods of a silent node without waiting for their end, and Kubernetes creates
//! successors. On another node, a successor is safe, because only one node at a time holds an exclusive
//! volume. But the silent node may return with the old pod still running, and get the successor too. The
//! volume's lock belongs to the node, so it does not separate these two. The failover's taint does not
//! either: it does not bind a pod with `nodeName`, or one that the scheduler has just placed.
//!
//! So before it deletes pods, the failover writes their uids into the volume's label `bramble.evicted.NODE`
//! (`record`). While one of them still holds the volume (`lingering`), that node publishes the volume to no
//! other writer. The label is in Bramble, because the node may have no account in Kubernetes, and could not
//! otherwise tell a successor from a pod that rightly shares the volume.
//!
//! If a service fails between the label and the deletion, and the node returns, new writers there wait until
//! the labelled pod ends. Their events say so.

use std::collections::BTreeSet;

use crate::daemon::{Daemon, DaemonError, ListedVolume};

/// The key of the label. Each node has its own, so that the evictions from two nodes cannot overwrite each
/// other.
fn label(node: &str) -> String {
    format!("bramble.evicted.{node}")
}

/// The uids in the label for `node`.
fn recorded<'v>(volume: &'v ListedVolume, node: &str) -> BTreeSet<&'v str> {
    let uids = volume.labels.get(&label(node));
    uids.into_iter().flat_map(|uids| uids.split(' ')).collect()
}

/// The uids of the evicted pods that still hold `volume` on `node`.
pub fn lingering<'v>(volume: &'v ListedVolume, node: &str) -> BTreeSet<&'v str> {
    &recorded(volume, node) & &volume.pods_on(node)
}

/// The label's new value with `pod_uids`. `None` if it has them all, or if the volume is not exclusive, and
/// so allows several writers. Drops the pods that have ended, because labels have a limited size.
fn new_record(volume: &ListedVolume, node: &str, pod_uids: &BTreeSet<&str>) -> Option<String> {
    let is_needed = volume.exclusive && !pod_uids.is_subset(&recorded(volume, node));
    if !is_needed {
        return None;
    }

    let still_holding = lingering(volume, node);
    let uids: Vec<&str> = still_holding.union(pod_uids).copied().collect();
    Some(uids.join(" "))
}

/// Records that these pods of `node` are evicted. Call it before their deletion, which creates their
/// successors.
pub async fn record(
    daemon: &Daemon,
    volume: &str,
    node: &str,
    pod_uids: &BTreeSet<&str>,
) -> Result<(), DaemonError> {
    if let Some(uids) = new_record(&daemon.volume(volume).await?, node, pod_uids) {
        daemon.set(volume, &label(node), &uids).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::ListedUser;

    fn volume() -> ListedVolume {
        let users =
            [("pi-1", "old"), ("pi-1", "neighbour"), ("pi-2", "ended")].map(|(node, uid)| ListedUser {
                node: node.into(),
                id: format!("pod {uid} (writes)"),
            });
        ListedVolume {
            exclusive: true,
            labels: [(label("pi-1"), "ended old".into())].into(),
            users: users.into(),
            ..ListedVolume::default()
        }
    }

    #[test]
    fn only_an_evicted_pod_with_a_hold_lingers() {
        assert_eq!(lingering(&volume(), "pi-1"), ["old"].into());
        assert_eq!(lingering(&volume(), "pi-2"), [].into());
    }

    #[test]
    fn a_record_keeps_the_pods_that_linger() {
        let mut volume = volume();
        assert_eq!(new_record(&volume, "pi-1", &["new"].into()).unwrap(), "new old");
        assert_eq!(new_record(&volume, "pi-1", &["old"].into()), None);
        volume.exclusive = false;
        assert_eq!(new_record(&volume, "pi-1", &["new"].into()), None);
    }
}

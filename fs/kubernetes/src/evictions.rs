//! Records in Bramble which pods the failover deletes.
//!
//! The lock of a volume belongs to a node. So it does not keep a successor from a deleted pod that still runs on the same
//! node. That node may have no account, and then only this record tells a successor from a neighbour.

use std::collections::BTreeSet;

use crate::daemon::{Daemon, DaemonError, ListedVolume};

/// Each node has a label of its own, so that the verdicts on two nodes cannot overwrite each other.
fn label(node: &str) -> String {
    format!("bramble.evicted.{node}")
}

fn recorded<'v>(volume: &'v ListedVolume, node: &str) -> BTreeSet<&'v str> {
    let uids = volume.labels.get(&label(node));
    uids.into_iter().flat_map(|uids| uids.split(' ')).collect()
}

/// The uids of the evicted pods that still hold `volume` on `node`.
pub fn lingering<'v>(volume: &'v ListedVolume, node: &str) -> BTreeSet<&'v str> {
    &recorded(volume, node) & &volume.pods_on(node)
}

/// `None` if the label has all of `pod_uids`. Drops the pods that have ended, because labels have a limit.
fn new_record(volume: &ListedVolume, node: &str, pod_uids: &BTreeSet<&str>) -> Option<String> {
    let is_needed = volume.exclusive && !pod_uids.is_subset(&recorded(volume, node));
    is_needed.then(|| Vec::from_iter(&lingering(volume, node) | pod_uids).join(" "))
}

/// Must precede the deletion of the pods, which creates their successors.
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

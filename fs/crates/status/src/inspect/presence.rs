//! Tells a local caller for how long each machine has been silent. The service for Kubernetes uses that to
//! move pods away from a dead machine.

use std::collections::HashMap;

use bramble_base::timing::SILENT_AFTER;
use bramble_cluster::client::wire::WireError;
use bramble_proto::PresenceResponse;

use super::Inspector;

impl Inspector {
    /// Answers from the leader's last reply to a keep-alive, and asks no other node. If that reply is old,
    /// this node may be the one that is cut off, so the answer then has no silences.
    pub fn presence(&self) -> Result<PresenceResponse, WireError> {
        let parts = &self.parts;
        let mut silent_ms = HashMap::new();
        let view = parts.session.view().borrow().clone();

        if view
            .at
            .is_some_and(|at| parts.clock.monotonic() < at + SILENT_AFTER)
        {
            for node in parts.meta.reader().nodes()? {
                let report = view.nodes.iter().find(|report| report.node_id == node.id);
                if let Some(silence) = report.and_then(|report| view.silence(report)) {
                    // A machine whose device has failed goes on as a temporary node. It then has two records,
                    // and the shorter silence counts.
                    let name = node.original().unwrap_or(&node.name).to_owned();
                    let shortest_ms = silent_ms.entry(name).or_insert(u64::MAX);
                    *shortest_ms =
                        u64::try_from(silence.as_millis()).map_or(*shortest_ms, |ms| ms.min(*shortest_ms));
                }
            }
        }

        Ok(PresenceResponse {
            node: parts.config.name.clone(),
            mount: parts.config.mount.to_string_lossy().into_owned(),
            session: self.node(true).session,
            silent_ms,
        })
    }
}

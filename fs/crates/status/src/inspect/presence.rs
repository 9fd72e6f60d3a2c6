//! For how long each machine has been silent.

use std::collections::HashMap;

use bramble_base::timing::SILENT_AFTER;
use bramble_cluster::client::wire::WireError;
use bramble_proto::PresenceResponse;

use super::Inspector;

impl Inspector {
    /// Asks no other node.
    pub fn presence(&self) -> Result<PresenceResponse, WireError> {
        let (parts, mut silent_ms) = (&self.parts, HashMap::new());
        let view = parts.session.view().borrow().clone();
        if view
            .at
            .is_some_and(|at| parts.clock.monotonic() < at + SILENT_AFTER)
        {
            for node in parts.meta.reader().nodes()? {
                let report = view.nodes.iter().find(|report| report.node_id == node.id);
                if let Some(silence) = report.and_then(|report| view.silence(report)) {
                    // A machine whose device has failed goes on as a temporary node.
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

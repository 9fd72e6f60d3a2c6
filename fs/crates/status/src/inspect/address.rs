//! Decides whether this node may have the virtual address: the one IP address under which visitors reach the
//! sites. keepalived moves it between the machines, and asks each node with `bramble health --vip`.

use bramble_proto::MemberState;

use super::Inspector;

impl Inspector {
    /// Why this node must not have the virtual address even if it is healthy. `None` if it may have it.
    #[must_use]
    pub fn vip_refusal(&self) -> Option<String> {
        match self.parts.directory.split_nodes().first() {
            Some(node) => Some(format!(
                "a second cluster runs on {node}: `bramble status` says what to do"
            )),
            None if self.parts.daemon.is_draining() => Some("this node is draining".into()),
            None => self
                .has_better_peers()
                .then(|| "this node is slow: `bramble status` says why".into()),
        }
    }

    /// Whether this node lags behind the log, while most nodes answer and are neither fail-slow nor draining.
    /// Without the second condition, all nodes could refuse the address, and no site would answer.
    fn has_better_peers(&self) -> bool {
        let view = self.parts.session.view().borrow().clone();
        let is_better = |node: &&MemberState| {
            view.is_heard(node)
                && !view.fail_slow.slow_nodes.contains_key(&node.node_id)
                && node.stats.is_some_and(|stats| !stats.draining)
        };

        // Only a real lag counts, not a slow probe alone, because a move of the address breaks each download.
        let own = view.nodes.iter().find(|node| node.node_id == self.parts.id);
        own.and_then(|own| own.progress.as_ref())
            .is_some_and(|progress| progress.lags)
            && view.nodes.iter().filter(is_better).count() > view.nodes.len() / 2
    }
}

//! Restarts the containers that have started while nothing was mounted. They have the bare mount point, and no dead copy.

use std::collections::BTreeSet;

use bramble_base::mount::mount_point::MOUNT_TYPE;
use bramble_base::mount::mount_table;
use raftstore::clock::Moment;

use crate::owner::Supervised;
use crate::processes::{self, SeenProcess, read_text};
use crate::runtimes::{briefly, reaches_tree};
use crate::sweep::Sweep;

fn has_tree(process: &SeenProcess) -> bool {
    mount_table::entries(&read_text(process.stat.key.path("mountinfo"))).any(|mount| mount.kind == MOUNT_TYPE)
}

impl Sweep<'_> {
    /// Only the runtime knows whether a container should have the tree, so a new start decides that. Returns the names of
    /// the jobs that stay without it, or `None` if a runtime does not answer.
    pub(crate) async fn end_bare_containers(&self, mounted_at: Moment) -> Option<BTreeSet<String>> {
        let (table, mut jobs) = (mount_table::read_own().ok()?, BTreeSet::new());
        for runtime in self.rescue.running_runtimes() {
            let mut users = briefly(runtime.list_containers()).await?.ok()?;
            users.retain(|user| {
                user.is_active() && reaches_tree(user, &table, &self.rescue.settings.mount_point)
            });
            if users.is_empty() {
                continue;
            }
            let all = tokio::task::spawn_blocking(|| processes::scan(&[])).await.ok()?;
            for user in users {
                let owner = Supervised::Container(user.id.clone());
                let members = Vec::from_iter(
                    all.iter()
                        .filter(|process| process.owner.as_ref() == Some(&owner)),
                );
                let first = members.iter().min_by_key(|member| member.stat.key.start_ticks);
                // A process that has just ended shows no table, so it must still exist afterwards.
                let is_bare = first.is_some_and(|first| {
                    first.stat.key.started_at() <= mounted_at
                        && !has_tree(first)
                        && first.stat.key.path("exe").read_link().is_ok()
                });
                if !is_bare {
                    continue;
                }
                let details = briefly(runtime.inspect_container(&user.id)).await?.ok()?;
                if details.last_run().is_job {
                    jobs.insert(user.name());
                } else {
                    tracing::warn!(
                        container = user.name(),
                        "ending a container that has started without the filesystem"
                    );
                    self.end(&[&owner].into(), &members).await;
                }
            }
        }
        Some(jobs)
    }
}

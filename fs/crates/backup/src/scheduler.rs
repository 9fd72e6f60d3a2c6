//! Decides when a backup runs, and on which node. Each daemon runs this task.
//!
//! The leader opens the nightly *run* in a record that all nodes share, and `bramble backup now` opens the
//! same kind of run. Nobody assigns it. Each node waits for a time that depends on how well it suits
//! ([`claim_delay`]), and then claims the run with a conditional write, so that only one succeeds. That node
//! starts a worker process, which runs restic.
//!
//! A node whose worker fails gives the run back, and the others try. So a repository on one node's USB disk
//! needs no setting that names the node. If the working node goes silent, another one takes the run over.
//!
//! - Each claim makes the earlier ones invalid, and a node stops its worker when it sees that.
//! - A node whose worker has failed does not claim that run again. When no node is left to try, the run ends
//!   with an error.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_cluster::client::wire::WireError;
use raftstore::clock::Moment;

use super::results::{BackupRun, RunClaim};
use super::service::BackupService;
use super::worker_process::{self, WorkerLimits};

/// Time between two checks. While a run is vacant or this node works, it is [`RUN_INTERVAL`].
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const RUN_INTERVAL: Duration = Duration::from_millis(500);
/// A node waits this long for each rank of nodes that suit better. It must exceed [`IDLE_INTERVAL`], so that
/// these have seen the run by then.
const RANK_DELAY: Duration = Duration::from_secs(3);
/// A daemon that restarts within this time keeps its run.
const TAKEOVER_DELAY: Duration = Duration::from_secs(10);
/// A node that has failed ends a run that has been vacant for this long, even if some live nodes have not
/// tried it.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);

/// What the scheduler must know of this node and the cluster.
#[derive(Debug, Clone, Default)]
pub struct HostCondition {
    pub is_mounted: bool,
    pub leads: bool,
    /// Whether this node is drained or short of space.
    pub is_last_choice: bool,
    /// The names of the nodes that the leader hears.
    pub live_nodes: Vec<String>,
}

/// The daemon implements this.
pub trait BackupHost: Send + Sync + 'static {
    fn condition(&self) -> HostCondition;
}

pub struct BackupScheduler {
    service: Arc<BackupService>,
    host: Box<dyn BackupHost>,
    store: PathBuf,
    /// The claim of a run on which no live node works, and since when that is so.
    vacant: Option<(RunClaim, Moment)>,
}

impl BackupScheduler {
    #[must_use]
    pub fn new(service: Arc<BackupService>, host: Box<dyn BackupHost>, store: &Path) -> Self {
        Self {
            service,
            host,
            store: store.to_owned(),
            vacant: None,
        }
    }

    pub async fn run(mut self) {
        loop {
            let interval = if self.vacant.is_some() {
                RUN_INTERVAL
            } else {
                IDLE_INTERVAL
            };
            task::next_round(interval).await;
            if let Err(error) = self.check().await {
                tracing::debug!(%error, "cannot schedule the backups; the next check tries again");
            }
        }
    }

    /// Opens a run that is due, or claims a vacant one and does it.
    async fn check(&mut self) -> Result<(), WireError> {
        let service = Arc::clone(&self.service);
        let vacant = self.vacant.take();
        let settings = service.settings()?.value;
        if !settings.is_on {
            return Ok(());
        }

        let results = service.results()?.value;
        let host = self.host.condition();
        let Some(run) = &results.run else {
            // Only the leader's clock decides. Two clocks that disagree would begin runs in turn without end.
            if host.leads && results.due(&settings, service.clock.wall().sec).is_some() {
                let volumes = service.names_to_save()?;
                let opened = service.update(|results, now_s| {
                    if let Some(task) = results.due(&settings, now_s) {
                        results.open(task, &volumes, now_s);
                    }
                });
                opened.await?;
            }
            return Ok(());
        };

        // No worker runs here during a check. So a run that names this node has lost its worker, as in a
        // restart of the daemon, and is claimed again at once.
        let is_own = run.node.as_ref() == Some(&service.node);
        let has_live_node = run
            .node
            .as_ref()
            .is_some_and(|node| host.live_nodes.contains(node));
        if !host.is_mounted || (!is_own && has_live_node) {
            return Ok(());
        }

        let seen = run.claim;
        let now = service.clock.monotonic();
        let since = vacant
            .filter(|(claim, _)| *claim == seen)
            .map_or(now, |(_, since)| since);
        self.vacant = Some((seen, since));
        let waited = now.since(since);

        let has_failed = |node: &String| run.failures.iter().any(|(failed, _)| failed == node);
        if has_failed(&service.node) {
            let is_hopeless = run.node.is_none() && host.live_nodes.iter().all(has_failed);
            if is_hopeless || waited >= CLAIM_TIMEOUT {
                service
                    .update(|results, now_s| results.abandon(seen, now_s))
                    .await?;
            }
            return Ok(());
        }

        let was_last = results.last_node == service.node;
        if is_own || waited >= claim_delay(run, &host, was_last, settings.local_path().is_some()) {
            let taken = service.update(|results, now_s| results.take(seen, &service.node, now_s));
            if let Some(claim) = taken.await? {
                let limits = WorkerLimits {
                    is_idle: run.task.is_scheduled(),
                    restic_bytes_max: settings.memory_bytes_max,
                };
                self.work(claim, limits).await?;
            }
        }
        Ok(())
    }

    /// Runs the worker until it ends, or until the claim is no longer valid. Dropping the worker's future
    /// stops it.
    async fn work(&self, claim: RunClaim, limits: WorkerLimits) -> Result<(), WireError> {
        tracing::info!(run = claim.run, "this node makes the backup");
        let is_lost = async {
            let is_own = || Ok::<_, WireError>(self.service.results()?.value.run_of(claim).is_some());
            // This node's copy of the record may not have the claim yet.
            let _ = self.service.records.refresh().await;
            while is_own().unwrap_or(true) {
                task::next_round(RUN_INTERVAL).await;
            }
        };
        let error = tokio::select! {
            ended = worker_process::run(&self.store, claim, limits) => {
                ended.unwrap_or_else(|error| format!("cannot start the worker: {error}"))
            }
            () = is_lost => return Ok(()),
        };

        // A worker that has succeeded has ended the run itself. If the run is still open, give it back.
        let gave_up = self.service.update(|results, _| {
            let is_open = results.run_of(claim).is_some();
            results.give_up(claim, &error);
            is_open
        });
        if gave_up.await? {
            tracing::warn!(%error, "this node cannot make the backup");
        }
        Ok(())
    }
}

/// How long this node leaves a vacant run to the others. The node that has made the last backup (`was_last`)
/// comes first, because it has restic's cache. The leader and nodes that are drained or short of space come
/// last. `is_local` says that the repository is a directory on one node.
pub(super) fn claim_delay(run: &BackupRun, host: &HostCondition, was_last: bool, is_local: bool) -> Duration {
    let rank = match (was_last, host.leads || host.is_last_choice) {
        _ if host.live_nodes.len() == 1 => 0,
        // The disk is probably still on this node.
        (true, _) if is_local => 0,
        (true, false) => 0,
        (false, false) => 1,
        (_, true) => 2,
    };
    match run.node {
        // The run's node is silent, and may only be restarting.
        Some(_) => TAKEOVER_DELAY + RANK_DELAY * rank,
        // The best node has had its turn and has failed, so the others move up.
        None if !run.failures.is_empty() => RANK_DELAY * rank.saturating_sub(1),
        None => RANK_DELAY * rank,
    }
}

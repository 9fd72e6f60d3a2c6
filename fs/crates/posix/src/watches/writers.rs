//! Asks other nodes about their writes, for the inotify watchers on this node. The *announcer*, the thread
//! that makes their events, calls it.
//!
//! The announcer learns of changes from Raft's log, which is not enough for two reasons. First, a node keeps
//! its changes in memory under a *lease*, the leader's permission to use an inode, and commits them only
//! after some seconds. So while this node has watches, a task *polls* each other node for its uncommitted
//! inodes, and the announcer *recalls* the watched ones: it asks for their leases, which the writer's node
//! returns only after a commit.
//!
//! Second, the log has no closes. So before IN_CLOSE_WRITE, the announcer asks the writer's node whether the
//! file is *unfinished*: still open for writing, or uncommitted. If that node does not answer, the file
//! counts as unfinished until it does, or until its *session*, its connection to the cluster, ends. An answer
//! that the file is finished returns only after this node has applied the changes of that file. So a watcher
//! that reads the file at the event finds all its bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bramble_backend::ReadSet;
use bramble_base::task;
use raftstore::kv::KvError;
use raftstore::meta::{Ino, NodeId, SessionId};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::RemoteChanges;
use crate::Vfs;

/// Inodes in one question.
const QUESTION_INODES_MAX: usize = 4096;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The calls to another node. Both return `None` if it does not answer.
#[async_trait]
pub trait RemoteWriters: Send + Sync + 'static {
    /// Waits some time until the node has uncommitted changes, and returns its [`Vfs::uncommitted_inodes`].
    async fn uncommitted(&self, node: NodeId) -> Option<Vec<(Ino, bool)>>;

    /// The node's [`Vfs::unfinished_among`]. When this returns, this node has applied that node's changes of
    /// the finished files.
    async fn unfinished(&self, node: NodeId, inodes: &[Ino]) -> Option<Vec<Ino>>;
}

pub(super) struct WriterQuestions {
    vfs: Arc<Vfs>,
    writers: Arc<dyn RemoteWriters>,
    runtime: Handle,
    polls: BTreeMap<SessionId, AbortOnDropHandle<()>>,
    /// The last recall. Only one runs at a time.
    recall: Option<AbortOnDropHandle<()>>,
}

impl WriterQuestions {
    pub(super) fn new(vfs: Arc<Vfs>, writers: Arc<dyn RemoteWriters>, runtime: Handle) -> Self {
        Self {
            vfs,
            writers,
            runtime,
            polls: BTreeMap::new(),
            recall: None,
        }
    }

    fn other_sessions(&self) -> Result<BTreeMap<SessionId, NodeId>, KvError> {
        let sessions = self.vfs.backend.reader().sessions()?.into_iter();
        let others = sessions.filter(|session| session.id != self.vfs.backend.session());
        Ok(others.map(|session| (session.id, session.node)).collect())
    }

    /// Keeps one task for each other session, which reports that node's uncommitted inodes to `changes`.
    pub(super) fn poll(&mut self, changes: &Arc<RemoteChanges>) -> Result<(), KvError> {
        let sessions = self.other_sessions()?;
        self.polls.retain(|session, _| sessions.contains_key(session));
        let _context = self.runtime.enter();
        for (session, node) in sessions {
            let start = || task::spawn(poll_node(Arc::clone(&self.writers), node, Arc::clone(changes)));
            self.polls
                .entry(session)
                .or_insert_with(|| AbortOnDropHandle::new(start()));
        }
        Ok(())
    }

    pub(super) fn stop_polls(&mut self) {
        self.polls.clear();
    }

    /// Makes other nodes commit their changes of these inodes, as a stat would. Does not wait, and does
    /// nothing while the last recall still runs. That only delays events: the polls report an inode again for
    /// as long as it is uncommitted, and its writer commits it by itself in the end.
    pub(super) fn recall(&mut self, inodes: Vec<Ino>) {
        if !inodes.is_empty() && self.recall.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            let vfs = Arc::clone(&self.vfs);
            let _context = self.runtime.enter();
            // After a failure, the nodes report the inodes again.
            let recall = async move { drop(vfs.refresh(ReadSet::attributes(&inodes)).await) };
            self.recall = Some(AbortOnDropHandle::new(task::spawn(recall)));
        }
    }

    /// Returns the files that their writers may not have closed. Each file comes with its writer's session.
    /// For [`SessionId::SYSTEM`], the writer is unknown, and all nodes are asked. Blocks.
    pub(super) fn unfinished(&self, files: &BTreeSet<(Ino, SessionId)>) -> Result<BTreeSet<Ino>, KvError> {
        let mut unfinished = BTreeSet::new();
        if files.is_empty() {
            return Ok(unfinished);
        }

        // Only existing sessions are asked. The files of an ended one take no more writes.
        for (session, node) in self.other_sessions()? {
            let written = files
                .iter()
                .filter(|(_, by)| [session, SessionId::SYSTEM].contains(by));
            let inodes: Vec<Ino> = written.map(|(ino, _)| *ino).collect();
            for part in inodes.chunks(QUESTION_INODES_MAX) {
                let writers = Arc::clone(&self.writers);
                let asked = part.to_vec();
                let answer = wait_on(
                    &self.runtime,
                    async move { writers.unfinished(node, &asked).await },
                );
                // Without an answer, all files of the question count as unfinished.
                unfinished.extend(answer.flatten().unwrap_or_else(|| part.to_vec()));
            }
        }
        Ok(unfinished)
    }
}

async fn poll_node(writers: Arc<dyn RemoteWriters>, node: NodeId, changes: Arc<RemoteChanges>) {
    loop {
        match writers.uncommitted(node).await {
            Some(inodes) => changes.wake_with(|queue| {
                // A dropped answer loses no event, because each change still arrives through the log.
                if queue.uncommitted.len() <= QUESTION_INODES_MAX {
                    queue.uncommitted.extend(inodes);
                }
            }),
            None => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}

/// Blocks until `work` has run as a task. `None` if the runtime ends first.
pub(super) fn wait_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (sender, outcome) = oneshot::channel();
    let context = runtime.enter();
    task::spawn(async move { drop(sender.send(work.await)) });
    drop(context);
    outcome.blocking_recv().ok()
}

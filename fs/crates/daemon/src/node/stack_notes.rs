//! Remembers which volumes and directories each of Docker's stacks mounts.
//!
//! An administrator can restore a whole stack by its name. But Docker forgets a stack as soon as it is
//! removed, which may be just the accident to undo. So each node asks its Docker once a minute, and keeps the
//! answers in a file in its store. [`StackMemory`] decides what is kept, and this module does the polling and
//! the I/O.
//!
//! The notes are a convenience. If Docker or the file cannot be read, the node goes on with what it has.

use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use bramble_swarm::{DockerSocket, KnownStack, StackMemory, StackMounts};
use parking_lot::Mutex;

const ROUND_INTERVAL: Duration = Duration::from_mins(1);

pub(crate) struct StackNotes {
    docker: Arc<DockerSocket>,
    layout: Layout,
    /// `None` until the first use, which reads the store.
    memory: Mutex<Option<StackMemory>>,
}

impl StackNotes {
    pub(super) fn new(docker: Arc<DockerSocket>, layout: Layout) -> Self {
        Self {
            docker,
            layout,
            memory: Mutex::default(),
        }
    }

    /// Notes Docker's stacks regularly, until it is dropped.
    pub(super) async fn watch(self: Arc<Self>) {
        loop {
            task::next_round(ROUND_INTERVAL).await;
            if let Some(seen) = self.read_mounts().await {
                self.change(|memory| memory.note_round(seen)).await;
            }
        }
    }

    /// The stacks that Docker has now, and those that it had.
    pub(super) async fn known(self: &Arc<Self>) -> Vec<KnownStack> {
        let seen = self.read_mounts().await.unwrap_or_default();
        self.change(move |memory| memory.add(&seen)).await
    }

    /// `None` if Docker does not run, or does not answer.
    async fn read_mounts(&self) -> Option<StackMounts> {
        // systemd starts a stopped Docker as soon as a process connects to its socket. So check first.
        if !self.docker.is_running() {
            return None;
        }

        let listed = self.docker.stack_mounts().await;
        listed
            .inspect_err(|error| tracing::debug!(%error, "Docker does not list its stacks"))
            .ok()
    }

    /// Applies `change` on a blocking thread, and saves the stacks if they differ. Returns them.
    async fn change(
        self: &Arc<Self>,
        change: impl FnOnce(&mut StackMemory) + Send + 'static,
    ) -> Vec<KnownStack> {
        let notes = Arc::clone(self);
        let changed = tokio::task::spawn_blocking(move || {
            let disk = &**notes.layout.disk();
            let path = notes.layout.known_stacks();
            let mut memory = notes.memory.lock();
            let memory = memory
                .get_or_insert_with(|| StackMemory::new(files::read_json(disk, &path).unwrap_or_default()));

            let before = memory.known().to_vec();
            change(memory);
            if memory.known() != before
                && let Err(error) = files::replace_json(disk, &path, &memory.known())
            {
                tracing::debug!(%error, "cannot note the stacks");
            }
            memory.known().to_vec()
        });
        changed.await.unwrap_or_default()
    }
}

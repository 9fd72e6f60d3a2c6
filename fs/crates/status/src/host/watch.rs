//! Asks this machine's Docker in the background, and keeps the last *reading* for the node report.
//!
//! Docker can hang for a long time, and other nodes wait less than a second for a node report. If the report
//! asked Docker itself, a hanging Docker would make its node look absent. So [`HostWatch::run`] reads
//! periodically and on request, and `report` returns the last reading with its age.
//!
//! When Docker does not answer, it cannot say whether anything depends on it. So the watch keeps a *note* in
//! the store while Docker has a part in the cluster, which means that it is in a Swarm, or has containers
//! that use the mount. On a manager, the note lists the services. After a boot or a blackout, it tells a
//! broken Docker from one that nobody needs, and names the services that should run.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::space::is_restore_undo;
use bramble_base::task;
use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use bramble_swarm::{Docker as _, DockerError, DockerMount, DockerSocket, SwarmNode, SwarmState};
use parking_lot::Mutex;
use raftstore::blocking;
use raftstore::clock::{Clock, Moment};
use raftstore::meta::MetaStore;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::network::{has_address, runs_keepalived};
use super::report::{AddressReport, DockerReport, HostReport, SwarmView};

const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// For the main questions. Without their answers, the reading reports an error.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// For the questions that a reading can do without.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const IMAGE_NAMES_MAX: usize = 1024;
const VOLUME_NAMES_MAX: usize = 256;
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct HostReading {
    began_at: Moment,
    docker: Option<DockerReport>,
    /// Since when systemd has been starting Docker.
    starting_at: Option<Moment>,
    ip: Option<IpAddr>,
}

pub struct HostWatch {
    /// `None` if this daemon does not use Docker.
    docker: Option<Arc<DockerSocket>>,
    layout: Layout,
    mount: PathBuf,
    meta: Arc<MetaStore>,
    clock: Arc<dyn Clock>,
    /// Starts a reading before its time.
    wanted: Notify,
    last: watch::Sender<Option<HostReading>>,
    /// When the open question about Swarm was sent. Other nodes ignore this manager's view if that is long
    /// ago.
    asked_at: Mutex<Option<Moment>>,
    known_services: Mutex<Vec<String>>,
}

impl HostWatch {
    #[must_use]
    pub fn new(
        docker: Option<Arc<DockerSocket>>,
        layout: Layout,
        mount: PathBuf,
        meta: Arc<MetaStore>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            docker,
            layout,
            mount,
            meta,
            clock,
            wanted: Notify::new(),
            last: watch::Sender::default(),
            asked_at: Mutex::default(),
            known_services: Mutex::default(),
        }
    }

    /// `None` until the first reading.
    pub(crate) fn report(&self) -> Option<HostReport> {
        let reading = self.last.borrow().clone()?;
        let since = |time| self.clock.monotonic().since(time);
        Some(HostReport {
            age_ms: since(reading.began_at).as_millis() as u64,
            waiting_ms: self
                .asked_at
                .lock()
                .map_or(0, |time| since(time).as_millis() as u64),
            starting_s: reading.starting_at.map(|time| since(time).as_secs()),
            is_docker_stopping: self
                .docker
                .as_ref()
                .is_some_and(|docker| docker.is_stop_announced()),
            docker: reading.docker,
            shutdown: self.docker.as_ref().and_then(|docker| docker.shutdown_step()),
            // Read now, and not in the background: the address moves within seconds, so readings of different
            // ages could show it on two nodes or on none.
            address: reading.ip.map(|ip| AddressReport {
                ip,
                is_held: has_address(ip),
                runs_keepalived: runs_keepalived(),
            }),
        })
    }

    /// The services of this manager's last view, also from before a boot.
    pub(crate) fn known_services(&self) -> Vec<String> {
        self.known_services.lock().clone()
    }

    /// Returns once a new reading shows a machine that a shutdown has drained. Only a manager sees one.
    pub async fn await_shutdown_drain(&self) {
        let mut last = self.last.subscribe();
        while last.changed().await.is_ok() {
            let reading = last.borrow();
            let swarm = reading
                .as_ref()
                .and_then(|reading| reading.docker.as_ref()?.swarm.as_ref());
            if swarm.is_some_and(|swarm| swarm.machines.iter().any(SwarmNode::is_drained_for_shutdown)) {
                return;
            }
        }
    }

    pub(crate) fn request_reading(&self) {
        self.wanted.notify_one();
    }

    /// Waits briefly for a new reading.
    pub(crate) async fn refresh(&self) {
        let now = self.clock.monotonic();
        let mut last = self.last.subscribe();
        self.request_reading();
        let is_new = |last: &Option<HostReading>| last.as_ref().is_some_and(|last| last.began_at >= now);
        let _ = timeout(REFRESH_TIMEOUT, last.wait_for(is_new)).await;
    }

    /// Takes readings until the node stops.
    pub async fn run(self: Arc<Self>) {
        if self.docker.is_some() {
            let noted = self.on_store(noted_services).await;
            *self.known_services.lock() = noted.unwrap_or_default();
        }

        loop {
            let began_at = self.clock.monotonic();
            let docker = self.read_docker().await;
            let starting_at = self.read_start(docker.as_ref(), began_at).await;
            let ip = self.on_store(configured_ip).await;
            self.last.send_replace(Some(HostReading {
                began_at,
                docker,
                starting_at,
                ip,
            }));
            *self.asked_at.lock() = None;

            tokio::select! {
                () = task::next_round(CHECK_INTERVAL) => {}
                () = self.wanted.notified() => {}
            }
        }
    }

    /// Runs `work` on a blocking thread, because it waits for the device.
    async fn on_store<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&Layout) -> T + Send + 'static,
    ) -> T {
        let layout = self.layout.clone();
        tokio::task::spawn_blocking(move || work(&layout))
            .await
            .unwrap_or_default()
    }

    /// Since when systemd has had a job that starts Docker. The time since the boot would not do: it would
    /// miss a restart of Docker, and would hide a Docker that has failed at once.
    ///
    /// Asks systemd only if Docker has trouble that a start could explain, because each question starts a
    /// process.
    async fn read_start(&self, report: Option<&DockerReport>, now: Moment) -> Option<Moment> {
        let docker = self.docker.as_ref()?;
        let report = report?;
        let mut machines = report.swarm.iter().flat_map(|swarm| &swarm.machines);
        let own = machines.find(|machine| Some(&machine.id) == report.swarm_node_id.as_ref());
        let has_trouble = report.error.is_some()
            || report.swarm_error.is_some()
            || own.is_some_and(|own| !own.takes_tasks());

        let is_starting = has_trouble && timeout(LIST_TIMEOUT, docker.is_starting()).await == Ok(true);
        let earlier = self.last.borrow().as_ref().and_then(|last| last.starting_at);
        is_starting.then(|| earlier.unwrap_or(now))
    }

    /// Updates the note, in memory and in the store. `services` is `None` if Docker has no part in the
    /// cluster.
    async fn note_use(&self, services: Option<Vec<String>>) {
        *self.known_services.lock() = services.clone().unwrap_or_default();
        self.on_store(move |layout| note_docker_use(layout, services))
            .await;
    }

    /// `None` if there is no Docker, or if it does not answer and has no part in the cluster.
    async fn read_docker(&self) -> Option<DockerReport> {
        let docker = self.docker.as_ref()?;
        let mut report = DockerReport {
            socket: docker.path().to_owned(),
            ..DockerReport::default()
        };

        // First ask Docker for its own state in the Swarm.
        *self.asked_at.lock() = Some(self.clock.monotonic());
        let asked = in_time(docker, async {
            docker.check_running()?;
            docker.own().await
        });
        let own = match asked.await {
            Ok(own) => own,
            Err(DockerError::Absent) => {
                self.known_services.lock().clear();
                return None;
            }

            // Docker lives, but waits for Swarm's leader, for 20 s during an election. Blame Swarm, because
            // the advice to restart Docker would stop a good manager.
            Err(_) if answers_ping(docker).await => {
                let last = self.last.borrow().clone().and_then(|last| last.docker);

                // Keep the id of the last reading. Without a good one, an empty id says that it is unknown.
                report.swarm_node_id = last
                    .filter(|last| last.error.is_none())
                    .map_or(Some(String::new()), |last| last.swarm_node_id);
                report.swarm_error = report
                    .swarm_node_id
                    .as_ref()
                    .map(|_| "Swarm's leader does not answer".into());
                return Some(report);
            }
            Err(error) => {
                report.error = Some(error.to_string());

                // A dead Docker is reported only if there is a note. The administrator deletes the note if he
                // has switched Docker off for good.
                let noted = self.on_store(noted_services).await;
                *self.known_services.lock() = noted.clone().unwrap_or_default();
                return noted.map(|_| report);
            }
        };

        if own.state == SwarmState::Inactive
            && let Ok(all) = in_time(docker, docker.containers()).await
        {
            let is_used = all.iter().any(|found| found.uses_filesystem(&self.mount));
            self.note_use(is_used.then(Vec::new)).await;
        }

        // Only a manager knows the Swarm's id, and can list the Swarm.
        report.swarm_error = match own.state {
            SwarmState::Inactive => return Some(report),
            _ if !own.error.is_empty() => Some(own.error),
            SwarmState::Active if own.swarm_id.is_none() => None,
            SwarmState::Active => {
                let read = in_time(docker, self.read_swarm(docker, &mut report));
                read.await.err().map(|error| error.to_string())
            }
            state => Some(format!("its state is {}", state.word())),
        };
        report.swarm_node_id = Some(own.node_id);

        let mut services = match &report.swarm {
            Some(swarm) => swarm
                .services
                .iter()
                .map(|service| service.name.clone())
                .collect(),
            None if report.swarm_error.is_some() => self.known_services(),
            // A worker of Swarm remembers no services, because it would never learn that one was removed.
            None => Vec::new(),
        };
        services.sort_unstable();
        self.note_use(Some(services)).await;

        let (images, volumes, device_volumes) = tokio::join!(
            timeout(LIST_TIMEOUT, docker.image_names()),
            timeout(LIST_TIMEOUT, docker.own_disk_volumes()),
            timeout(LIST_TIMEOUT, docker.device_volumes(&self.mount))
        );

        // If Docker does not list its volumes in time, keep the last lists. Empty ones would say that the
        // services have their volumes on Bramble.
        let last = self
            .last
            .borrow()
            .clone()
            .and_then(|last| last.docker)
            .unwrap_or_default();
        let volumes = volumes.ok().and_then(Result::ok).unwrap_or(last.own_disk_volumes);
        report.own_disk_volumes = volumes.into_iter().take(VOLUME_NAMES_MAX).collect();
        report.device_volumes = device_volumes
            .ok()
            .and_then(Result::ok)
            .unwrap_or(last.device_volumes);
        report.device_volumes.truncate(VOLUME_NAMES_MAX);
        report.images = images
            .ok()
            .and_then(Result::ok)
            .filter(|names| names.len() <= IMAGE_NAMES_MAX);
        Some(report)
    }

    /// The time of the last restore, from the snapshot that can undo it. Crashes of a service before a
    /// restore no longer count.
    fn last_restore_s(&self) -> Option<i64> {
        let snapshots = blocking::in_place(|| self.meta.reader().snapshots(None)).ok()?;
        let undos = snapshots
            .iter()
            .filter(|snapshot| is_restore_undo(&snapshot.name));
        undos.map(|snapshot| snapshot.created.sec).max()
    }

    /// Adds a manager's view of the Swarm, and the outdated volumes, to `report`.
    async fn read_swarm(&self, docker: &DockerSocket, report: &mut DockerReport) -> Result<(), DockerError> {
        let (machines, services, mut tasks) =
            tokio::try_join!(docker.nodes(), docker.services(), docker.tasks())?;

        // Swarm has answered. The next question can wait long for a volume plugin, which says nothing about
        // Swarm.
        *self.asked_at.lock() = None;
        let volumes = timeout(LIST_TIMEOUT, docker.local_volumes()).await;
        let volumes = volumes.ok().and_then(Result::ok).unwrap_or_default();

        let is_outdated = |volume: &&DockerMount| {
            let mut wanted = services.iter().flat_map(|service| &service.mounts);
            wanted.any(|wanted| {
                let differs = wanted.source != volume.source || wanted.driver != volume.driver;
                wanted.name == volume.name && wanted.source.starts_with(&self.mount) && differs
            })
        };
        report.outdated_volumes = volumes
            .iter()
            .filter(is_outdated)
            .map(|volume| volume.name.clone())
            .collect();

        if let Some(restored_s) = self.last_restore_s() {
            for service in &services {
                service.note_restore(&mut tasks, &self.mount, restored_s);
            }
        }

        report.swarm = Some(SwarmView::new(
            machines,
            &services,
            &tasks,
            &self.mount,
            self.clock.wall().sec,
        ));
        Ok(())
    }
}

async fn answers_ping(docker: &DockerSocket) -> bool {
    docker.is_running() && timeout(LIST_TIMEOUT, docker.ping()).await == Ok(Ok(()))
}

async fn in_time<T>(
    docker: &DockerSocket,
    call: impl Future<Output = Result<T, DockerError>>,
) -> Result<T, DockerError> {
    let late = |_| {
        DockerError::Silent(
            docker.path().display().to_string(),
            format!("no answer within {} s", ANSWER_TIMEOUT.as_secs()),
        )
    };
    timeout(ANSWER_TIMEOUT, call).await.map_err(late)?
}

/// The virtual address, from the settings that `bramble vip` has stored.
fn configured_ip(layout: &Layout) -> Option<IpAddr> {
    let settings: serde_json::Value = files::read_json(&**layout.disk(), &layout.vip())?;
    settings["address"]["ip"].as_str()?.parse().ok()
}

/// Reads the note. `None` without one, which means that Docker has no part in the cluster. An older binary
/// leaves the note empty.
fn noted_services(layout: &Layout) -> Option<Vec<String>> {
    let note = files::read(&**layout.disk(), &layout.docker_used()).ok()?;
    Some(String::from_utf8_lossy(&note).lines().map(String::from).collect())
}

/// Writes the note, or removes it for `None`. Touches the device only if the note changes.
fn note_docker_use(layout: &Layout, services: Option<Vec<String>>) {
    let disk = &**layout.disk();
    let path = layout.docker_used();
    let noted = match services {
        _ if services == noted_services(layout) => Ok(()),
        Some(names) => files::replace_file(disk, &path, names.join("\n").as_bytes(), 0o600),
        None => disk.remove(&path),
    };
    if let Err(error) = noted {
        tracing::debug!(%error, "cannot note whether Docker is in use");
    }
}

#[cfg(test)]
mod tests {
    use raftstore::clock::SystemClock;
    use raftstore::disk::RealDisk;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_docker_that_waits_for_an_election_is_not_down() {
        let dir = tempfile::tempdir().unwrap();
        let docker = DockerSocket::new(&dir.path().join("docker.sock"));
        files::replace_file(&RealDisk, &bramble_swarm::pid_file(docker.path()), b"1", 0o600).unwrap();
        let listener = tokio::net::UnixListener::bind(docker.path()).unwrap();
        tokio::spawn(async move {
            let (mut request, mut waiting) = ([0; 1024], Vec::new());
            while let Ok((mut stream, _)) = listener.accept().await {
                let len = stream.read(&mut request).await.unwrap();
                if request[..len].starts_with(b"GET /_ping ") {
                    stream
                        .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
                        .await
                        .unwrap();
                } else {
                    tokio::time::pause();
                    tokio::time::advance(ANSWER_TIMEOUT).await;
                    tokio::time::resume();
                }
                waiting.push(stream);
            }
        });
        let layout = Layout::new(Arc::new(RealDisk), dir.path());
        note_docker_use(&layout, Some(vec!["db".into()]));
        let watch = HostWatch::new(
            Some(Arc::new(docker)),
            layout,
            "/mnt".into(),
            raftstore::meta::testing::LocalMeta::new().unwrap().store(),
            Arc::new(SystemClock),
        );
        let report = watch.read_docker().await.unwrap();
        assert!(
            report.error.is_none() && report.swarm_error.is_some(),
            "{report:?}"
        );
        let waiting = watch.asked_at.lock().is_some();
        assert!(waiting, "the earlier view would still count");
        assert_eq!(noted_services(&watch.layout), Some(vec!["db".into()]));
    }
}

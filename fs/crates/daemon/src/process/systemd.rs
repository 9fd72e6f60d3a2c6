//! Talks to systemd: sends the daemon's state, asks whether a stop is part of a restart, and feeds the
//! watchdog.
//!
//! systemd restarts a daemon that sends no notification for a minute. That helps only against a daemon that
//! has hung. A restart brings back neither a majority nor a slow device, so the [`Watchdog`] checks nothing
//! that depends on these.

use std::path::Path;
use std::time::Duration;

use bramble_base::mount::probe::{MountProbe, ProbeError, ProbeTarget};
use bramble_base::systemctl::systemctl;
use bramble_base::task;
use sd_notify::NotifyState;
use tokio::task::JoinHandle;

/// Notifications that are sent within systemd's watchdog timeout, so that a late one does no harm.
const NOTIFICATIONS_PER_TIMEOUT: u32 = 4;

/// How long the daemon waits for the list of jobs.
const JOBS_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends `state` to systemd. Does nothing if systemd did not start this process.
pub(crate) fn notify(state: &[NotifyState]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}

/// Sets the text that `systemctl status` shows.
pub(crate) fn set_status(what: &str) {
    // In this protocol, a line feed ends the value.
    notify(&[NotifyState::Status(&what.replace('\n', " "))]);
}

/// Whether systemd stops this service only to start it again. False if the process is in no service.
///
/// If systemd does not answer, this assumes a restart. A wrong unmount would take the files away from all
/// applications. And this is asked after SIGTERM, while bramble.service sends SIGINT for a stop.
pub(crate) async fn may_be_restarting() -> bool {
    let Some(unit) = own_unit() else { return false };
    let jobs = systemctl(&["list-jobs", "--no-legend", "--plain"]);
    match tokio::time::timeout(JOBS_TIMEOUT, jobs).await {
        Ok(Ok(jobs)) => has_restart(&jobs, &unit),
        answer => {
            tracing::warn!(?answer, "systemd does not say whether it restarts this service");
            // But without a running systemd there is no restart. A container may see the service of its host.
            sd_notify::booted().unwrap_or(true)
        }
    }
}

/// The service of this process, from the last part of its cgroup's path.
fn own_unit() -> Option<String> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let last = groups.lines().filter_map(|line| line.rsplit('/').next());
    last.filter(|name| name.ends_with(".service"))
        .map(str::to_owned)
        .next()
}

/// Whether the output of `systemctl list-jobs` has a restart of `unit`. Its lines are `ID UNIT TYPE STATE`.
fn has_restart(jobs: &str, unit: &str) -> bool {
    let mut jobs = jobs.lines().map(|line| line.split_whitespace().skip(1));
    jobs.any(|mut job| job.next() == Some(unit) && job.next() == Some("restart"))
}

/// Notifies systemd's watchdog while the daemon works: its tasks are scheduled, and the threads that serve
/// the mount answer. A daemon that waits for a quorum or for a slow device has not hung, so neither is
/// checked.
pub(crate) struct Watchdog {
    every: Duration,
    task: JoinHandle<()>,
}

impl Watchdog {
    /// Notifies as long as the daemon's tasks are scheduled. Returns `None` if systemd has set no watchdog.
    pub(crate) fn start() -> Option<Self> {
        let every = sd_notify::watchdog_enabled()? / NOTIFICATIONS_PER_TIMEOUT;
        let notifications = async move {
            loop {
                notify(&[NotifyState::Watchdog]);
                tokio::time::sleep(every).await;
            }
        };
        Some(Self {
            every,
            task: task::spawn(notifications),
        })
    }

    /// From now on, notifies only if the threads that serve the mount answer, too.
    pub(crate) fn watch_mount(&mut self, mount: &Path) {
        let every = self.every;
        let probe = MountProbe::new(mount, ProbeTarget::Threads);
        let notifications = async move {
            loop {
                match probe.ask(every).await {
                    Err(ProbeError::Late) => {
                        tracing::error!("the threads that serve the mount do not respond")
                    }
                    // `Broken` means that the probe's process failed. The mount itself can still work.
                    Ok(()) | Err(ProbeError::Broken(_)) => notify(&[NotifyState::Watchdog]),
                }
                tokio::time::sleep(every).await;
            }
        };

        self.task.abort();
        self.task = task::spawn(notifications);
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::has_restart;

    #[test]
    fn a_restart_is_told_from_a_stop() {
        let jobs = "  12 bramble.service restart running\n 14 docker.service stop waiting\n";
        assert!(has_restart(jobs, "bramble.service"));
        assert!(!has_restart(jobs, "docker.service") && !has_restart("", "bramble.service"));
    }
}

//! Decides when the containers that used restored files count as running again.
//!
//! After a restore, each node restarts these containers. The command should report success only if they work
//! with the restored files, and a container that has just started can still fail. So `SiteRestore` polls all
//! nodes, and gives each answer to a [`RestartWatch`]. This module does no I/O.
//!
//! An *application* is a service of Swarm or a single container. A *run* is one start of a container. An
//! application is back when
//!
//! - none of its runs from before the restore is left, and
//! - it has as many *steady* runs as it had runs before, and at least one. A run is steady if it has passed
//!   its health check or has ended with status 0. Without a health check, it must have stayed up for
//!   `STEADY_TIME`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bramble_base::human::{human_list, human_time};
use bramble_swarm::{PathUser, PathUserKind};

/// A container without a health check must stay up for this time. An image that migrates its files can fail after seconds.
const STEADY_TIME: Duration = Duration::from_secs(15);
/// How long the command waits for the applications. A database on a slow device can take minutes to recover.
const RESTART_WAIT_MAX: Duration = Duration::from_mins(3);

/// One start of a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ContainerRun {
    node: String,
    name: String,
    /// By the clock of its node. It only tells one run from another, and is never compared with the present
    /// time.
    started_ms: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RunHealth {
    /// It runs, and has passed its health check.
    Healthy,
    /// It runs, and has no health check.
    Up,
    /// It has not passed its health check, or has crashed.
    NotReady,
    /// It has ended with status 0, as a job does.
    Finished,
}

/// A service of Swarm, or a single container.
#[derive(Debug, Default)]
pub(super) struct SiteApplication {
    /// Whether it runs again after the restore.
    pub(super) is_supervised: bool,
    /// It comes from `docker compose run` or `docker run --rm`, so the site does not need it back.
    pub(super) is_one_off: bool,
    /// How often Swarm restarts a task of the service, if that has a limit.
    pub(super) attempts_max: Option<u64>,
    /// See [`PathUser::needs_update`].
    pub(super) needs_update: bool,
    runs: BTreeMap<ContainerRun, RunHealth>,
}

impl SiteApplication {
    /// Whether all its runs have ended with status 0. A restore leaves such an application stopped.
    pub(super) fn has_finished(&self) -> bool {
        !self.runs.is_empty() && self.runs.values().all(|health| *health == RunHealth::Finished)
    }
}

/// The applications, by the names that messages show: that of a service, or `CONTAINER on NODE`.
pub(super) type SiteApplications = BTreeMap<String, SiteApplication>;

/// Groups the mounts of containers and services into applications. Each of `users` comes with the name of its
/// node. A task of Swarm becomes a run of its service. Containers that a person has stopped are left out.
pub(super) fn applications_of<'a>(users: impl Iterator<Item = (&'a str, &'a PathUser)>) -> SiteApplications {
    let mut applications = SiteApplications::new();
    for (node, user) in users {
        match user.kind {
            PathUserKind::Service if user.is_supervised => {
                let application = applications.entry(user.name.clone()).or_default();
                application.is_supervised = true;
                application.attempts_max = user.attempts_max;
                application.needs_update = user.needs_update;
            }
            kind if kind == PathUserKind::RunningContainer || user.has_finished || user.has_crashed => {
                let name = user
                    .service
                    .clone()
                    .unwrap_or_else(|| format!("{} on {node}", user.name));
                let run = ContainerRun {
                    node: node.to_owned(),
                    name: user.name.clone(),
                    started_ms: user.started_ms,
                };
                let health = match (user.is_ready, user.has_health_check) {
                    (true, true) => RunHealth::Healthy,
                    (true, false) => RunHealth::Up,
                    (false, _) if user.has_finished => RunHealth::Finished,
                    (false, _) => RunHealth::NotReady,
                };

                let application = applications.entry(name).or_default();
                application.is_supervised |= user.is_supervised;
                application.is_one_off |= user.is_one_off;
                application.runs.insert(run, health);
            }
            _ => {}
        }
    }
    applications
}

/// Follows the applications after a restore. It uses no time of another machine, whose clock may be wrong.
pub(super) struct RestartWatch<'a> {
    /// The applications as they were right before the restore.
    before: &'a SiteApplications,
    /// For each run without a health check that is up now: the time after the restore at which the watch
    /// first saw it up.
    first_seen: BTreeMap<ContainerRun, Duration>,
}

impl<'a> RestartWatch<'a> {
    pub(super) fn new(before: &'a SiteApplications) -> Self {
        Self {
            before,
            first_seen: BTreeMap::new(),
        }
    }

    /// The names of the applications that do not run steadily with the restored files, `elapsed` after the restore.
    pub(super) fn lacking(&mut self, now: &SiteApplications, elapsed: Duration) -> BTreeSet<&'a String> {
        // The map is built anew each time, so a run that was not up in between starts from zero.
        let mut first_seen = BTreeMap::new();
        let mut lacking = BTreeSet::new();
        for (name, before) in self.before {
            let mut steady_runs = 0;
            let mut has_old_run = false;
            for (run, health) in now
                .get(name)
                .into_iter()
                .flat_map(|application| &application.runs)
            {
                has_old_run |= before.runs.contains_key(run);
                let seen_at = self.first_seen.get(run).copied().unwrap_or(elapsed);
                if *health == RunHealth::Up {
                    first_seen.insert(run.clone(), seen_at);
                }
                if matches!(health, RunHealth::Healthy | RunHealth::Finished)
                    || *health == RunHealth::Up && elapsed >= seen_at + STEADY_TIME
                {
                    steady_runs += 1;
                }
            }

            if has_old_run || steady_runs < before.runs.len().max(1) {
                lacking.insert(name);
            }
        }
        self.first_seen = first_seen;
        lacking
    }

    /// Those of the `lacking` applications that may still come back: something restarts them, and the time is
    /// not up.
    pub(super) fn awaited(&self, lacking: &BTreeSet<&'a String>, elapsed: Duration) -> Vec<&'a String> {
        let may_return = |name: &&String| self.before[*name].is_supervised && elapsed < RESTART_WAIT_MAX;
        lacking.iter().copied().filter(may_return).collect()
    }
}

/// The error text for the `lacking` applications at the end of the wait. `None` if the site needs none of
/// them.
pub(super) fn failure(applications: &SiteApplications, mut lacking: BTreeSet<&String>) -> Option<String> {
    lacking.retain(|name| !applications[*name].is_one_off);
    let (late, left): (Vec<_>, Vec<_>) = lacking
        .into_iter()
        .partition(|name| applications[*name].is_supervised);

    let mut problems = Vec::new();
    if !late.is_empty() {
        problems.push(format!(
            "these do not stay up with them after {}: {}. `bramble status` says more",
            human_time(RESTART_WAIT_MAX.as_secs()),
            human_list(late)
        ));
    }
    if !left.is_empty() {
        problems.push(format!(
            "these lack them until you restart them: {}",
            human_list(left)
        ));
    }
    (!problems.is_empty()).then(|| problems.join(". And "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(started_ms: i64, has_health_check: bool, is_ready: bool) -> SiteApplications {
        let user = PathUser {
            kind: PathUserKind::RunningContainer,
            name: "web".into(),
            started_ms,
            has_health_check,
            is_ready,
            is_supervised: true,
            ..PathUser::default()
        };
        applications_of([("pi", &user)].into_iter())
    }

    #[test]
    fn the_wait_for_a_container_that_stays_unhealthy_ends_with_a_failure() {
        let before = web(1, true, true);
        let mut watch = RestartWatch::new(&before);
        let lacking = watch.lacking(&web(2, true, false), RESTART_WAIT_MAX);

        let just_before = RESTART_WAIT_MAX - Duration::from_millis(1);
        assert_eq!(watch.awaited(&lacking, just_before), ["web on pi"]);
        assert!(watch.awaited(&lacking, RESTART_WAIT_MAX).is_empty());
        assert!(
            failure(&before, lacking)
                .unwrap()
                .contains("after 3 minutes: web on pi")
        );
        assert_eq!(failure(&before, BTreeSet::new()), None);
    }

    #[test]
    fn a_job_is_back_when_a_new_run_has_finished() {
        let before = web(1, false, true);
        for (started_ms, is_back) in [(1, false), (2, true)] {
            let job = PathUser {
                name: "web".into(),
                has_finished: true,
                started_ms,
                ..PathUser::default()
            };
            let now = applications_of([("pi", &job)].into_iter());
            assert_eq!(
                RestartWatch::new(&before)
                    .lacking(&now, Duration::ZERO)
                    .is_empty(),
                is_back
            );
        }
    }

    #[test]
    fn a_container_is_back_when_it_is_healthy_or_one_run_has_lasted() {
        let before = web(1, false, true);
        let mut watch = RestartWatch::new(&before);
        let mut is_back = |now, seconds| watch.lacking(&now, Duration::from_secs(seconds)).is_empty();

        assert!(!is_back(web(1, true, true), 0), "it has the old files");
        assert!(!is_back(web(2, true, false), 1));
        assert!(!is_back(web(2, true, false), 60));
        assert!(is_back(web(2, true, true), 61));

        assert!(!is_back(web(3, false, true), 100));
        assert!(
            !is_back(web(4, false, true), 106),
            "it has failed after six seconds"
        );
        assert!(!is_back(web(4, false, true), 120));
        assert!(is_back(web(4, false, true), 121));
        assert!(!is_back(SiteApplications::new(), 122));
    }
}

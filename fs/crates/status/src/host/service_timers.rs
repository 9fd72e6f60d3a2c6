//! Measures for how long each service has lacked replicas.

use std::collections::BTreeMap;

use bramble_swarm::ServiceReplicas;

use super::report::ServiceReport;

/// A task counts after this time. Otherwise a service that crashes after each start would restart its timer.
const STEADY_S: u64 = 15;
/// A report has the services that have lacked replicas longest.
const SERVICES_MAX: usize = 512;
const ERROR_CHARS_MAX: usize = 300;

#[derive(Default)]
pub(super) struct ServiceTimers {
    /// By the task's id.
    running_since_s: BTreeMap<String, u64>,
    /// By the service's name.
    lacking_since_s: BTreeMap<String, u64>,
}

impl ServiceTimers {
    /// Takes all services with their names, at `now_s` of the monotonic clock.
    pub(super) fn observe(
        &mut self,
        services: impl IntoIterator<Item = (String, ServiceReplicas)>,
        now_s: u64,
    ) -> Vec<ServiceReport> {
        let (before, mut reports) = (std::mem::take(self), Vec::new());
        let carry = |from: &BTreeMap<String, u64>, to: &mut BTreeMap<_, _>, key: &String| {
            let since_s = from.get(key).copied().unwrap_or(now_s);
            to.insert(key.clone(), since_s);
            now_s.saturating_sub(since_s)
        };
        for (name, replicas) in services.into_iter().filter(|(_, replicas)| replicas.wanted > 0) {
            let ages_s = replicas
                .running_task_ids
                .iter()
                .map(|id| carry(&before.running_since_s, &mut self.running_since_s, id));
            let steady = ages_s.filter(|age_s| *age_s >= STEADY_S).count();
            reports.push(ServiceReport {
                lacking_s: (steady < replicas.wanted)
                    .then(|| carry(&before.lacking_since_s, &mut self.lacking_since_s, &name)),
                name,
                wanted: replicas.wanted,
                running: replicas.running_task_ids.len(),
                steady,
                machines: replicas.machines,
                error: replicas
                    .error
                    .replace(char::is_control, " ")
                    .chars()
                    .take(ERROR_CHARS_MAX)
                    .collect(),
            });
        }
        reports.sort_by(|a, b| (b.lacking_s, &a.name).cmp(&(a.lacking_s, &b.name)));
        reports.truncate(SERVICES_MAX);
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_task_that_keeps_running_ends_the_lack() {
        let mut timers = ServiceTimers::default();
        let rounds = [
            ("", Some(0)),
            ("a", Some(20)),
            ("b", Some(40)),
            ("b", None),
            ("", Some(0)),
        ];
        for (round, (tasks, lacking_s)) in (0..).zip(rounds) {
            let replicas = ServiceReplicas {
                wanted: 1,
                running_task_ids: tasks.chars().map(String::from).collect(),
                ..ServiceReplicas::default()
            };
            let reports = timers.observe(
                [
                    ("db".into(), replicas),
                    ("job".into(), ServiceReplicas::default()),
                ],
                round * 20,
            );
            assert_eq!(
                Vec::from_iter(reports.iter().map(|report| report.lacking_s)),
                [lacking_s]
            );
        }
    }
}

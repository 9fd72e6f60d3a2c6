//! What happens to the machines. Each fault proves that it has happened.

use std::thread::{scope, sleep};
use std::time::Duration;

use super::{Trial, others};
use bramble_tests::home::hosts::Host;

/// A cable that is out for this long stays out until all successors have confirmed a row.
pub(crate) const TAKEOVER_S: u64 = 19;

/// The numbers are seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MachineFault {
    Cable(u64),
    StalledDevice(u64),
    FrozenDaemon(u64),
    StoppedDaemon(u64),
    DaemonRestart { crashes: bool },
    PowerCut(u64),
    Reboot,
    RebootOfAll,
}

/// The numbers are seconds.
#[derive(Debug, Clone, Copy)]
pub(super) enum SwarmFault {
    Machine(MachineFault),
    /// The time counts from the start of the successors.
    StalledDocker(u64),
    DockerRestart,
    /// `node rm`. The machine then joins as a new node.
    Removal(u64),
    ServiceUpdate,
}

pub(crate) fn signal(unit: &str, signal: &str) -> String {
    format!("kill -{signal} $(systemctl show --value --property MainPID {unit})")
}

/// Runs `script`, and waits until `unit` has another process.
fn replace(unit: &str, script: &str) -> String {
    format!(
        "main() {{ systemctl show --value --property MainPID {unit}; }}; before=$(main); {script}
         while now=$(main); [ $now = 0 ] || [ $now = $before ]; do sleep 0.2; done"
    )
}

fn last(seconds: u64) {
    sleep(Duration::from_secs(seconds));
}

impl MachineFault {
    pub(crate) fn strike(self, hosts: &[Host<'_>], victim: usize, await_successors: impl Fn()) {
        let (host, other) = (&hosts[victim], &hosts[others(victim)[0]]);
        let set_cable = |is_plugged| host.with(|machine| machine.set_cable(&host.home.switch, is_plugged));
        match self {
            Self::Cable(seconds) => {
                set_cable(false);
                other.run(&format!("! ping -c 1 -W 1 {}", host.address()));
                last(seconds - 1);
                if seconds >= TAKEOVER_S {
                    await_successors();
                }
                set_cable(true);
            }
            Self::StalledDevice(seconds) => {
                host.run(&format!(
                    "cd /var/lib/bramble; trap 'fsfreeze -u .' EXIT; fsfreeze -f .
                     touch probe >/dev/null 2>&1 & sleep {seconds}; kill -0 $!"
                ));
            }
            Self::FrozenDaemon(seconds) => {
                let (stop, go_on) = (signal("bramble", "STOP"), signal("bramble", "CONT"));
                host.run(&format!("{stop}; ! timeout {seconds} bramble health; {go_on}"));
            }
            Self::StoppedDaemon(seconds) => {
                host.run(&format!(
                    "systemctl stop bramble; test -z \"$(ls /mnt/cluster)\"; sleep {seconds}; systemctl start bramble"
                ));
            }
            Self::DaemonRestart { crashes: true } => {
                _ = host.run(&replace("bramble", &signal("bramble", "KILL")))
            }
            Self::DaemonRestart { crashes: false } => {
                _ = host.run(&replace("bramble", "systemctl restart bramble"))
            }
            Self::PowerCut(seconds) => {
                host.cut_power();
                last(seconds);
                host.boot();
            }
            Self::Reboot => {
                host.switch_off().shut_down();
                host.boot();
            }
            Self::RebootOfAll => {
                scope(|scope| {
                    for host in hosts {
                        scope.spawn(|| host.switch_off().shut_down());
                    }
                });
                hosts.iter().for_each(|host| host.boot());
            }
        }
    }
}

impl Trial<'_> {
    pub(super) fn inject(&self, fault: SwarmFault, victim: usize) {
        let (host, other) = (&self.hosts[victim], &self.hosts[others(victim)[0]]);
        let await_successors = || {
            self.services
                .iter()
                .for_each(|service| _ = self.await_row(service, &others(victim)))
        };
        match fault {
            SwarmFault::Machine(fault) => fault.strike(&self.hosts, victim, await_successors),
            SwarmFault::StalledDocker(seconds) => {
                host.run(&signal("docker", "STOP"));
                other.insist(&format!(
                    "docker node ls --filter name={} | grep -q Down",
                    host.name
                ));
                last(seconds);
                host.run(&signal("docker", "CONT"));
            }
            SwarmFault::DockerRestart => _ = host.run(&replace("docker", "systemctl restart docker")),
            SwarmFault::Removal(seconds) => {
                other.run(&format!("bramble node rm {}", host.name));
                // The daemon must end, and stay away. Until the unit has failed, systemd keeps its port.
                host.insist("test $(systemctl show --value --property ExecMainStatus bramble) = 78; systemctl is-failed bramble");
                await_successors();
                last(seconds);
                let name = &host.name;
                other.insist(&format!("docker node demote {name}"));
                host.insist("docker swarm leave");
                other.insist(&format!("docker node rm --force {name}"));
                let (peer, token) = (other.address(), other.run("bramble token"));
                host.run(&format!(
                    "rm -r /var/lib/bramble/store; bramble bootstrap --peer {peer} --token {token}"
                ));
            }
            SwarmFault::ServiceUpdate => {
                let old = [0, 1, 2].map(|host| self.tasks_on(host).unwrap()).concat();
                for service in self.services {
                    other.insist(&format!(
                        "docker service update --force --detach --no-resolve-image {}",
                        service.name
                    ));
                }
                for host in &self.hosts {
                    host.insist(&format!(
                        "all=$(docker ps); ! echo \"$all\" | grep -F -e {}",
                        old.join(" -e ")
                    ));
                }
                // Swarm would pause an update whose tasks the trial kills, and `status` would say so.
                other.insist("! docker service inspect -f '{{.UpdateStatus.State}}' $(docker service ls -q) | grep -v -x completed");
            }
        }
        // A boot and a start of Docker last until systemd has started all units.
        for host in &self.hosts {
            host.insist("test -z \"$(systemctl list-jobs --no-legend)\"");
        }
    }
}

//! What happens to the machines. Each fault proves that it has happened.

use std::thread::{scope, sleep};
use std::time::Duration;

use super::{Trial, others};

/// A cable that is out for this long stays out until all successors have confirmed a row.
pub(super) const TAKEOVER_S: u64 = 19;

/// The numbers are seconds.
#[derive(Debug, Clone, Copy)]
pub(super) enum SwarmFault {
    Cable(u64),
    /// The time counts from the start of the successors.
    StalledDocker(u64),
    StalledDevice(u64),
    FrozenDaemon(u64),
    StoppedDaemon(u64),
    DaemonRestart {
        crashes: bool,
    },
    DockerRestart,
    PowerCut(u64),
    Reboot,
    RebootOfAll,
    /// `node rm`. The machine then joins as a new node.
    Removal(u64),
    ServiceUpdate,
}

pub(super) fn signal(unit: &str, signal: &str) -> String {
    format!("kill -{signal} $(systemctl show --value --property MainPID {unit})")
}

/// Runs `script`, and waits until `unit` has another process.
fn replace(unit: &str, script: &str) -> String {
    format!(
        "main() {{ systemctl show --value --property MainPID {unit}; }}; before=$(main); {script}
         while now=$(main); [ $now = 0 ] || [ $now = $before ]; do sleep 0.2; done"
    )
}

impl Trial<'_> {
    pub(super) fn inject(&self, fault: SwarmFault, victim: usize) {
        let (host, other) = (&self.hosts[victim], &self.hosts[others(victim)[0]]);
        let last = |seconds| sleep(Duration::from_secs(seconds));
        let set_cable = |is_plugged| host.with(|machine| machine.set_cable(&host.home.switch, is_plugged));
        match fault {
            SwarmFault::Cable(seconds) => {
                set_cable(false);
                other.run(&format!("! ping -c 1 -W 1 {}", host.address()));
                last(seconds - 1);
                for service in self.services.iter().filter(|_| seconds >= TAKEOVER_S) {
                    self.await_row(service, &others(victim));
                }
                set_cable(true);
            }
            SwarmFault::StalledDocker(seconds) => {
                host.run(&signal("docker", "STOP"));
                other.insist(&format!(
                    "docker node ls --filter name={} | grep -q Down",
                    host.name
                ));
                last(seconds);
                host.run(&signal("docker", "CONT"));
            }
            SwarmFault::StalledDevice(seconds) => {
                host.run(&format!(
                    "cd /var/lib/bramble; trap 'fsfreeze -u .' EXIT; fsfreeze -f .
                     touch probe >/dev/null 2>&1 & sleep {seconds}; kill -0 $!"
                ));
            }
            SwarmFault::FrozenDaemon(seconds) => {
                let (stop, go_on) = (signal("bramble", "STOP"), signal("bramble", "CONT"));
                host.run(&format!("{stop}; ! timeout {seconds} bramble health; {go_on}"));
            }
            SwarmFault::StoppedDaemon(seconds) => {
                host.run(&format!(
                    "systemctl stop bramble; test -z \"$(ls /mnt/cluster)\"; sleep {seconds}; systemctl start bramble"
                ));
            }
            SwarmFault::DaemonRestart { crashes: true } => {
                _ = host.run(&replace("bramble", &signal("bramble", "KILL")))
            }
            SwarmFault::DaemonRestart { crashes: false } => {
                _ = host.run(&replace("bramble", "systemctl restart bramble"))
            }
            SwarmFault::DockerRestart => _ = host.run(&replace("docker", "systemctl restart docker")),
            SwarmFault::PowerCut(seconds) => {
                set_cable(false);
                host.switch_off().cut_power();
                last(seconds);
                host.boot();
            }
            SwarmFault::Reboot => {
                host.switch_off().shut_down();
                host.boot();
            }
            SwarmFault::RebootOfAll => {
                scope(|scope| {
                    for host in &self.hosts {
                        scope.spawn(|| host.switch_off().shut_down());
                    }
                });
                self.hosts.iter().for_each(|host| host.boot());
            }
            SwarmFault::Removal(seconds) => {
                other.run(&format!("bramble node rm {}", host.name));
                // The daemon must end, and stay away.
                host.insist("test $(systemctl show --value --property ExecMainStatus bramble) = 78");
                self.services
                    .iter()
                    .for_each(|service| _ = self.await_row(service, &others(victim)));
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
            }
        }
        // A boot and a start of Docker last until systemd has started all units.
        for host in &self.hosts {
            host.insist("test -z \"$(systemctl list-jobs --no-legend)\"");
        }
    }
}

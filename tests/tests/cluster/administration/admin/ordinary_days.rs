//! The administrator installs Bramble beside running programs, and does his chores. There is no fault. Each chore must have its
//! effect, and the [bystanders](super::bystanders) on the first machine must get only what the rules allow.

use std::time::{Duration, Instant};

use bramble_tests::{Seed, images, sh, wait_for_ok};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use self::Chore::*;
use super::bystanders::Bystanders;
use super::{PATIENCE, PAUSE, example};
use crate::applications::databases::swarm::judge::findings_on;
use bramble_tests::home::hosts::Host;
use bramble_tests::home::{Home, stack_dir};

const DEPLOY: &str = "docker stack deploy --resolve-image never --compose-file";
const UPDATE: &str = "docker service update --detach --no-resolve-image";
const ASK: &str = "docker exec $(docker ps -q -f name=wordpress_db -f health=healthy) mariadb --no-defaults -N -uroot -S /tmp/socket test -e";

/// The number is that of a machine.
#[derive(Debug, Clone, Copy)]
enum Chore {
    /// The new database must start on another machine.
    Update,
    RollBack,
    /// Swarm rolls it back.
    BadUpdate,
    DeployAndScale,
    Job,
    Drain(usize),
    RestartDaemon(usize),
    UpgradeDaemon(usize),
    Remount,
    UpgradeDocker(usize),
    Reboot(usize),
}

struct Admin<'a, 'm> {
    hosts: &'a [Host<'m>],
    bystanders: Bystanders<'a, 'm>,
    /// The chores so far. Each has added a row to the database.
    chores: usize,
    connections: usize,
    jobs: usize,
}

impl Admin<'_, '_> {
    /// Returns the machine on which the database answers with the expected settings and rows.
    fn await_database(&self) -> usize {
        let expected = format!("{}\t{}\n", self.connections, self.chores);
        wait_for_ok("the database", PATIENCE, || {
            std::thread::sleep(PAUSE);
            let ask = |host: &Host<'_>| {
                host.try_run(&format!("{ASK} 'select @@max_connections, count(*) from chores'"))
            };
            let answers = Vec::from_iter(self.hosts.iter().map(ask));
            answers
                .iter()
                .position(|answer| answer.as_ref() == Ok(&expected))
                .ok_or((&expected, answers))
        })
    }

    fn await_ok(&self) {
        wait_for_ok("the status OK", PATIENCE, || {
            let findings = Vec::from_iter(self.hosts.iter().map(findings_on));
            let is_ok = findings.iter().all(|own| own.as_ref().is_some_and(Vec::is_empty));
            is_ok
                .then_some(())
                .ok_or(findings)
                .inspect_err(|_| std::thread::sleep(PAUSE))
        });
    }

    /// Runs `command` while Swarm gives the database's machine no new task.
    fn change_database(&mut self, command: &str, connections: usize, end_state: &str) {
        let (first, old) = (&self.hosts[0], self.await_database());
        let set = |availability| {
            first.insist(&format!(
                "docker node update --availability {availability} {}",
                self.hosts[old].name
            ))
        };
        set("pause");
        first.insist(command);
        self.connections = connections;
        let state = first.insist(
            "docker service inspect -f '{{.UpdateStatus.State}}' wordpress_db | grep -e completed -e paused",
        );
        assert_eq!(
            state.trim(),
            end_state,
            "{}",
            first.run("docker service ps --no-trunc wordpress_db")
        );
        assert_ne!(self.await_database(), old);
        set("active");
    }

    fn update(&mut self) {
        let connections = 41 + self.chores;
        let command = format!(
            "cd /mnt/cluster/stacks; sed -i -E 's/(max-connections=)[0-9]+/\\1{connections}/' wordpress.yml; {DEPLOY} wordpress.yml wordpress"
        );
        self.change_database(&command, connections, "completed");
    }

    fn deploy_and_scale(&self) {
        let (replicas, version) = (1 + self.chores % 3, self.chores);
        self.hosts[0].insist(&format!(
            "{DEPLOY} - site <<END
services:
  web:
    image: mariadb
    command: sh -c 'echo {version} >/tmp/version; exec sleep 100000'
    stop_signal: KILL
    volumes: [/mnt/cluster/bystanders:/data:ro]
    deploy: {{ replicas: {replicas}, endpoint_mode: dnsrr, update_config: {{ parallelism: 0 }} }}
END"
        ));
        let ask = "for id in $(docker ps -q -f name=site_web); do docker exec $id cat /tmp/version /data/page; done";
        wait_for_ok("the new replicas", PATIENCE, || {
            std::thread::sleep(PAUSE);
            let answers = String::from_iter(self.hosts.iter().filter_map(|host| host.try_run(ask).ok()));
            (answers == format!("{version}\npage\n").repeat(replicas))
                .then_some(())
                .ok_or(answers)
        });
    }

    fn do_chore(&mut self, chore: Chore) {
        let (begun, hosts) = (Instant::now(), self.hosts);
        match chore {
            Update => self.update(),
            RollBack => {
                let connections = self.connections;
                self.update();
                self.change_database(
                    "docker service rollback --detach wordpress_db",
                    connections,
                    "rollback_completed",
                );
            }
            BadUpdate => {
                self.change_database(
                    &format!("{UPDATE} --args=--no-such-option wordpress_db"),
                    self.connections,
                    "rollback_completed",
                );
                hosts[1].insist("bramble status | grep 'rolled the update of wordpress_db back'");
                hosts[1].run("bramble alert ack deployment_failed");
            }
            DeployAndScale => self.deploy_and_scale(),
            Job => {
                self.jobs += 1;
                hosts[0].run(&format!(
                    "docker service create --no-resolve-image --mode replicated-job --name job{} --endpoint-mode dnsrr \
                     --mount type=bind,source=/mnt/cluster,target=/data mariadb sh -c 'echo row >>/data/jobs'",
                    self.jobs
                ));
            }
            Drain(index) => {
                hosts[index].run("bramble drain --swarm");
                assert_ne!(self.await_database(), index);
                hosts[index].run("bramble drain --undo --swarm");
            }
            RestartDaemon(index) => _ = hosts[index].run("systemctl restart bramble"),
            UpgradeDaemon(index) => {
                _ = hosts[index].run("dpkg --install /srv/bramble.deb; systemctl restart bramble")
            }
            Remount => self.bystanders.remount(),
            UpgradeDocker(index) => {
                hosts[index].run("systemctl restart docker");
                if index == 0 {
                    self.bystanders.after_restart_of_docker();
                }
            }
            Reboot(index) => {
                hosts[index].switch_off().shut_down();
                hosts[index].boot();
                if index == 0 {
                    self.bystanders.after_reboot();
                }
            }
        }
        self.await_ok();
        hosts[self.await_database()].run(&format!("{ASK} 'insert into chores values (1)'"));
        self.chores += 1;
        assert_eq!(hosts[2].run("wc -l </mnt/cluster/jobs"), self.jobs.to_string());
        self.bystanders.check_access();
        self.bystanders.expect(&[]);
        eprintln!(
            "chore {}: {chore:?} has passed after {:.0?}",
            self.chores,
            begun.elapsed()
        );
    }
}

fn live_through(chores: &[Chore]) {
    let home = Home::with_image(images::MARIADB, Duration::from_secs(3 * 3600));
    std::fs::copy(
        stack_dir().join("bystanders.sh"),
        home.dir().join("srv/bystanders.sh"),
    )
    .unwrap();
    sh(
        home.dir(),
        "mariadb-install-db --no-defaults --datadir=$PWD/db --innodb-log-file-size=8M --auth-root-authentication-method=normal
         tar -czf srv/site.tar.gz db",
    );
    example::pack_image(&home, "database", images::MARIADB);
    let pis = home.three_pis();
    pis.iter().for_each(|pi| pi.machine.use_only_cgroup_v2());
    let hosts = pis.each_ref().map(|pi| Host::new(&home, pi, home.first_boot(pi)));
    let mut bystanders = Bystanders::start_early_ones(&hosts[0]);
    for (host, pi) in hosts.iter().zip(&pis) {
        let place = match pi.host {
            1 => "--listen 10.77.0.1".to_owned(),
            _ => format!("--peer 10.77.0.1 --token {}", hosts[0].run("bramble token")),
        };
        host.run(&format!(
            "dpkg --install /srv/bramble.deb; bramble bootstrap {place} --disk {0} --yes-erase {0}",
            pi.stick
        ));
        host.with(example::prepare_only_database);
    }
    bystanders.start_late_ones();
    hosts[0].with(|machine| example::deploy(machine, "wordpress.yml"));
    hosts[0].run("touch /mnt/cluster/jobs");
    wait_for_ok("the first start of the database", PATIENCE, || {
        std::thread::sleep(PAUSE);
        let create = |host: &Host<'_>| host.try_run(&format!("{ASK} 'create table chores (n int)'"));
        let answers = hosts.each_ref().map(create);
        answers.iter().any(Result::is_ok).then_some(()).ok_or(answers)
    });
    let mut admin = Admin {
        hosts: &hosts,
        bystanders,
        chores: 0,
        connections: 40,
        jobs: 0,
    };
    chores.iter().for_each(|chore| admin.do_chore(*chore));
}

#[test]
fn a_day_of_chores_harms_no_bystander() {
    live_through(&[Remount, Update, BadUpdate, Job]);
}

#[test]
#[ignore = "takes a quarter of an hour"]
fn sixty_chores_harm_no_bystander() {
    let (mut seed, mut chores) = (Seed::new(), Vec::new());
    for round in 0..6 {
        // The first round has each kind on the machine of the bystanders, so that a broken one shows early.
        let kinds = [Drain, RestartDaemon, UpgradeDaemon, UpgradeDocker, Reboot];
        let mut all = Vec::from(kinds.map(|kind| kind(if round == 0 { 0 } else { seed.random_range(0..3) })));
        all.extend([Update, RollBack, BadUpdate, DeployAndScale, Job, Remount]);
        all.shuffle(&mut *seed);
        chores.extend(all);
    }
    live_through(&chores[..60]);
}

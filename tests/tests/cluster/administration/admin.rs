//! WordPress and MariaDB go through all that happens to three Pis. `status` must say OK only while the site answers.

mod blackouts;
mod bystanders;
mod example;
mod manual;
mod ordinary_days;
mod outages;
mod reboots;
mod recovery;
mod restores;
mod services;
mod tutorial;
mod undo;

use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

use bramble_tests::machine::BootedMachine;
use bramble_tests::{wait_for, wait_for_ok};
use serde_json::Value;

use crate::deployment::store_move::{STORE_DEVICE, move_to};
use bramble_tests::findings::finding_in;
use bramble_tests::home::{Home, VIP};
use bramble_tests::home::{PAUSE, SETTLE_TIME};

const PATIENCE: Duration = Duration::from_secs(300);

struct Blog<'a> {
    home: &'a Home,
    services: usize,
    /// The numbers of the posts that WordPress has confirmed.
    confirmed: Mutex<Vec<u32>>,
}

fn status(node: &BootedMachine<'_>) -> String {
    node.run("bramble status 2>&1 || true")
}

/// These findings last for a day after the third power cut.
fn only_counts_outages(node: &BootedMachine<'_>) -> bool {
    let status: Value = serde_json::from_str(&node.run("bramble status --json || true")).unwrap_or_default();
    let is_count = |finding: &Value| finding["name"] == "blackouts" || finding["name"] == "node_unstable";
    status["findings"]
        .as_array()
        .is_some_and(|findings| findings.iter().all(is_count))
}

fn wait_finding(node: &BootedMachine<'_>, name: &str) -> String {
    let finding = wait_for_ok(name, PATIENCE, || {
        std::thread::sleep(PAUSE);
        let status: Value =
            serde_json::from_str(&node.run("bramble status --json || true")).unwrap_or_default();
        finding_in(&status, name)
    });
    eprintln!("{}\n", status(node));
    finding["command"].as_str().unwrap().to_owned()
}

fn on_all_at_once<'a>(nodes: &mut Vec<BootedMachine<'a>>, end: fn(BootedMachine<'a>)) {
    std::thread::scope(|scope| {
        nodes
            .drain(..)
            .for_each(|node| drop(scope.spawn(move || end(node))))
    });
}

fn follow(node: &BootedMachine<'_>, name: &str) {
    let command = wait_finding(node, name);
    eprintln!("# {command}\n{}", node.run(&format!("{command} 2>&1")));
}

impl<'a> Blog<'a> {
    fn new(home: &'a Home) -> Self {
        Self {
            home,
            services: 2,
            confirmed: Mutex::default(),
        }
    }

    fn answers(&self) -> bool {
        self.home.get("").contains("<title>Moved site")
    }

    fn posts(&self) -> Vec<u32> {
        self.confirmed.lock().unwrap().clone()
    }

    /// Publishes a post each second, until the result is dropped.
    fn keep_publishing<'scope>(
        &'scope self,
        scope: &'scope std::thread::Scope<'scope, '_>,
    ) -> mpsc::Sender<()> {
        let (author, end) = mpsc::channel();
        scope.spawn(move || {
            for number in
                (1..).take_while(|_| end.recv_timeout(PAUSE) == Err(mpsc::RecvTimeoutError::Timeout))
            {
                self.publish(number);
            }
        });
        author
    }

    /// Waits until all nodes say OK and the site takes posts. Then checks all confirmed posts.
    fn settle(&self, step: &str, nodes: &[BootedMachine<'_>]) {
        let (begun, before, mut wrong) = (Instant::now(), self.posts().len(), Duration::ZERO);
        wait_for_ok(step, PATIENCE, || {
            let round = Instant::now();
            std::thread::sleep(PAUSE);
            let (said, answers) = (Vec::from_iter(nodes.iter().map(status)), self.answers());
            if !answers && said.iter().any(|text| text.starts_with("OK")) {
                wrong += round.elapsed();
                assert!(wrong < SETTLE_TIME, "{step}: the site is dead, but {said:?}");
            }
            let is_ok = |(text, node): (&String, &BootedMachine<'_>)| {
                text.contains("Any one node may fail")
                    && text.contains(&format!("{0} of {0} services", self.services))
                    && (text.starts_with("OK: ") || only_counts_outages(node))
            };
            if answers && said.iter().zip(nodes).all(is_ok) && self.posts().len() > before + 1 {
                Ok(())
            } else {
                Err((answers, said))
            }
        });
        let posts = self.check_posts(step);
        eprintln!(
            "STEP {step}: settled after {:.0?}; OK without a site for {} s; {} posts",
            begun.elapsed(),
            wrong.as_secs(),
            posts
        );
    }

    /// Fails if a confirmed post is missing. Returns their number.
    fn check_posts(&self, step: &str) -> usize {
        let (posts, listed) = (self.posts(), self.home.get("posts.php"));
        let lost: Vec<_> = posts
            .iter()
            .filter(|number| !listed.contains(&format!("post-{number}\n")))
            .collect();
        assert!(lost.is_empty(), "{step}: lost {lost:?}");
        posts.len()
    }

    fn publish(&self, number: u32) -> bool {
        let is_confirmed = self
            .home
            .get(&format!("publish.php?n={number}"))
            .ends_with("published");
        self.confirmed
            .lock()
            .unwrap()
            .extend(is_confirmed.then_some(number));
        is_confirmed
    }

    fn deploy(&self, node: &BootedMachine<'_>) {
        node.run(
            "cd /mnt/cluster; mkdir html db; tar xf /srv/site.tar.gz; sync .
             docker stack deploy --resolve-image never --compose-file /srv/blog.yml blog",
        );
        self.set_up(node, "blog");
    }

    fn set_up(&self, node: &BootedMachine<'_>, stack: &str) {
        wait_for_ok("WordPress", PATIENCE, || {
            std::thread::sleep(PAUSE);
            let said = self.home.get("install.php");
            if said.ends_with("installed") {
                Ok(())
            } else {
                Err((
                    said,
                    status(node),
                    node.run(&format!("docker stack ps --no-trunc {stack}")),
                ))
            }
        });
    }

    /// Breaks Docker, Swarm and keepalived, and follows the advice.
    fn check_findings(&self, nodes: &[BootedMachine<'_>]) {
        let check_dead = |finding: &str| {
            let command = wait_finding(&nodes[0], finding);
            assert!(
                !self.answers() && status(&nodes[0]).starts_with("ACT"),
                "{finding}"
            );
            command
        };
        nodes[0].run("docker service update --detach --entrypoint false blog_db");
        nodes[0].run(&check_dead("service_down"));
        nodes[0].run("docker service rollback --detach blog_db");
        self.settle("a database that cannot start", nodes);

        for node in &nodes[1..] {
            node.run("sed -i s/^/broken/ /etc/docker/daemon.json; ! systemctl restart docker");
        }
        nodes[0].run("rm /etc/keepalived/keepalived.conf; systemctl stop keepalived");
        check_dead("address_down");
        nodes[0].run(&check_dead("swarm_down"));
        assert!(status(&nodes[0]).contains("NOT for Docker, Swarm's managers and the virtual address"));
        for node in &nodes[1..] {
            node.run("bramble health");
            let command = wait_finding(node, "docker_down");
            node.run("sed -i s/broken// /etc/docker/daemon.json");
            // After three failed starts, systemd refuses more for a minute.
            wait_for("Docker", PATIENCE, || {
                std::thread::sleep(PAUSE);
                node.try_run(&command).then_some(())
            });
        }
        follow(&nodes[0], "keepalived_down");
        self.settle("no Docker and no keepalived", nodes);

        nodes[0].run("docker node demote pi-3");
        follow(&nodes[0], "swarm_degraded");
        nodes[1].run("bramble vip --remove; systemctl stop keepalived");
        follow(&nodes[1], "keepalived_down");
        self.settle("a missing manager and a forgotten address", nodes);
    }

    fn undelete(&self, node: &BootedMachine<'_>) {
        let name = format!("post-{}", self.posts()[0]);
        let path = node.run(&format!("cd /mnt/cluster/html; find wp-content -name {name}.txt"));
        wait_for("a snapshot", PATIENCE, || {
            node.try_run(&format!("ls /mnt/cluster/.snapshots/html/*/{path}"))
                .then_some(())
        });
        node.run(&format!("rm /mnt/cluster/html/{path}"));
        assert_ne!(self.home.get(&path), name);
        node.run(&format!("bramble undelete /mnt/cluster/html/{path}"));
        assert_eq!(self.home.get(&path), name);
    }
}

#[test]
#[ignore = "boots four machines with Docker and WordPress, which takes ten minutes"]
fn status_says_ok_only_while_the_site_answers() {
    let home = Home::with_wordpress();
    let pis = [("first", 1), ("second", 2), ("third", 3), ("spare", 3)]
        .map(|(label, host)| home.blank(label, host));
    let mut nodes = vec![home.install(
        &pis[0],
        &format!("bramble bootstrap --listen 10.77.0.1 --vip {VIP}/24"),
    )];
    nodes[0].run(&format!("echo secret >/srv/password; bramble vip --address {VIP}/24 --router-id 7 --password-file /srv/password"));
    for pi in &pis[1..3] {
        nodes.push(home.install(
            pi,
            &format!(
                "bramble bootstrap --peer 10.77.0.1 --token {}",
                nodes[0].run("bramble token")
            ),
        ));
    }
    let blog = &Blog::new(&home);
    blog.deploy(&nodes[0]);
    std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        blog.settle("the first start", &nodes);
        eprintln!(
            "{}",
            nodes[1].run(
                "exec 2>&1; bramble df; bramble volume adopt
                 bramble volume set --all --snapshots hourly:24,daily:7; bramble status"
            )
        );

        on_all_at_once(&mut nodes, BootedMachine::cut_power);
        assert!(!blog.answers());
        nodes.extend(pis[..3].iter().map(|pi| home.boot(pi)));
        blog.settle("a blackout", &nodes);

        let database = nodes
            .iter()
            .find(|node| node.try_run("docker ps | grep blog_db"))
            .unwrap();
        database.run("systemctl stop bramble; ! docker exec $(docker ps -q -f name=blog_db) ls /data");
        database.run("systemctl start bramble");
        blog.settle("a stop of the database's daemon", &nodes);

        for (index, pi) in pis[..3].iter().enumerate() {
            nodes[index].run("bramble drain --swarm; dpkg --install /srv/bramble.deb");
            nodes.remove(index).shut_down();
            nodes.insert(index, home.boot(pi));
            nodes[index].wait_state("bramble.service", "active");
            follow(&nodes[index], "node_drained");
            blog.settle("an update with drain", &nodes);
        }

        let containers = || Vec::from_iter(nodes.iter().map(|node| node.run("docker ps -q")));
        // Swarm creates the task for a returning machine a moment after it has listed that machine.
        example::find(&nodes[2..], "docker ps | grep blog_web");
        let before = containers();
        for (node, pi) in nodes.iter().zip(&pis) {
            // With a slow stick, the last step outlasts a silent session.
            let slowly = "strace -o /dev/null -e inject=/^rename:delay_enter=10s:when=1";
            eprintln!("{}", node.run(&format!("{slowly} {}", move_to(&pi.ssd))));
            assert_eq!(node.run(STORE_DEVICE), pi.ssd);
            blog.settle("a move to an SSD", &nodes);
        }
        assert_eq!(containers(), before, "the move has restarted a container");

        nodes.pop().unwrap().cut_power();
        let command = wait_finding(&nodes[0], "node_away").replace("TOKEN", &nodes[0].run("bramble token"));
        // `install` adds the option with the real disk.
        nodes.push(home.install(&pis[3], &command.replace(" --disk DISK", "")));
        nodes[2].run(
            "cd /etc/keepalived; grep 'auth_pass secret' keepalived.conf; grep 'router_id 7' keepalived.conf",
        );
        blog.settle("a blank Pi", &nodes);

        nodes[2].pull_disk(&pis[3].stick);
        let command =
            wait_finding(&nodes[0], "device_failed").replace("TOKEN", &nodes[0].run("bramble token"));
        eprintln!(
            "{}",
            nodes[2].run(&command.replace("DEVICE", &format!("{0} --yes-erase {0}", pis[3].ssd)))
        );
        blog.settle("a dead stick", &nodes);

        blog.undelete(&nodes[2]);
        blog.settle("undelete", &nodes);
        blog.check_findings(&nodes);
    });
}

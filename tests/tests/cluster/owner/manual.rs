//! Runs the commands of the manual as a reader types them.

use std::fs;

use bramble_tests::machine::BootedMachine;
use bramble_tests::{wait_for, wait_for_ok};

use super::example::EXAMPLE_STACK;
use super::home::{Home, Pi, VIP};
use super::page::{self, ManualPage};
use super::{Blog, PATIENCE, PAUSE, follow};

/// The indented lines of the section whose heading begins with `heading`.
fn code_lines(page: &str, heading: &str) -> Vec<String> {
    let page = page::read(page);
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with(heading))
        .unwrap();
    section
        .lines()
        .filter_map(|line| line.strip_prefix("    "))
        .map(str::to_owned)
        .collect()
}

/// Runs one step of the tutorial. Returns the output of its last command.
fn follow_step(step: &str, pis: &[Pi<'_>], nodes: &[BootedMachine<'_>]) -> String {
    let mut lines = code_lines("TUTORIAL.md", step).into_iter().peekable();
    let mut printed = String::new();
    while let Some(line) = lines.next() {
        let (prompt, command) = line.split_once("$ ").unwrap();
        let expected = lines.next_if(|next| !next.contains("$ "));
        let machines = match prompt.strip_prefix("pi-") {
            Some(number) => vec![number.parse::<usize>().unwrap() - 1],
            None => vec![0, 1, 2],
        };
        for index in machines {
            let token = printed
                .split_whitespace()
                .skip_while(|word| *word != "--token")
                .nth(1);
            // The machines reach no mirror. They have the packages of Docker and keepalived already.
            let replacements = [
                ("sudo ", ""),
                ("apt update", "apt-get check"),
                ("apt install", "apt install --no-upgrade --no-install-recommends"),
                ("./bramble_*_arm64.deb", "/srv/bramble.deb"),
                ("docker pull ", "docker tag php "),
                ("192.168.1.11", "10.77.0.1"),
                ("192.168.1.100", VIP),
                // Without a terminal, an option answers the question.
                ("/dev/sda", &format!("{0} --yes-erase {0}", pis[index].stick)),
                ("TOKEN", token.unwrap_or_default()),
            ];
            let command = replacements
                .iter()
                .fold(command.to_owned(), |command, (from, to)| {
                    command.replace(from, to)
                });
            printed = match &expected {
                None => nodes[index].run(&format!("{command} 2>&1")),
                Some(words) => wait_for_ok(words, PATIENCE, || {
                    std::thread::sleep(PAUSE);
                    let said = nodes[index].run(&format!("{command} 2>&1 || true"));
                    if said.contains(words) { Ok(said) } else { Err(said) }
                }),
            };
            eprintln!("{line}\n{printed}\n");
        }
    }
    printed
}

#[test]
#[ignore = "boots three machines with Docker and WordPress"]
fn the_tutorial_leads_to_a_site_that_survives_a_pulled_plug() {
    let home = Home::new();
    let pis = home.three_pis();
    let mut nodes = Vec::from_iter(pis.iter().map(|pi| home.first_boot(pi)));
    let shows_post = || home.get("").contains("post-1");
    follow_step("1.", &pis, &nodes);
    follow_step("2.", &pis, &nodes);
    nodes[0].run(&format!(
        "test -f {EXAMPLE_STACK}; cp /srv/tutorial.yml {EXAMPLE_STACK}"
    ));
    follow_step("3.", &pis, &nodes);
    let blog = Blog::new(&home);
    blog.set_up(&nodes[0], "wordpress");
    assert!(home.get("publish.php?n=1").ends_with("published"));

    let tasks = follow_step("4.", &pis, &nodes);
    let running = tasks.lines().find(|line| line.contains("Running")).unwrap();
    let index = (1..=3)
        .position(|host| running.contains(&format!("pi-{host}")))
        .unwrap();
    nodes.remove(index).cut_power();
    assert!(!shows_post(), "the database ran on another machine");
    wait_for("the post", PATIENCE, || {
        std::thread::sleep(PAUSE);
        shows_post().then_some(())
    });
    nodes.insert(index, home.boot(&pis[index]));

    follow_step("5.", &pis, &nodes);
    wait_for("the repaired site", PATIENCE, || shows_post().then_some(()));
}

#[test]
#[ignore = "needs the package of the previous release"]
fn the_update_steps_and_the_other_operations_lose_no_post() {
    let previous = std::env::var("BRAMBLE_PREVIOUS_PACKAGE").expect("`scripts/test full sites` sets this");
    let (home, page) = (Home::new(), ManualPage::open("OPERATIONS.md"));
    fs::copy(previous, home.dir().join("srv/previous.deb")).unwrap();
    let (pis, spare, fourth) = (home.three_pis(), home.blank("spare", 3), home.blank("fourth", 4));
    let mut nodes = home.form_cluster(&pis, "previous");
    let blog = Blog::new(&home);
    blog.deploy(&nodes[0]);
    // The previous release leaves the border of a removed volume.
    nodes[0].run("cd /mnt/cluster; mkdir -p old/a old/b; touch old/a/file; bramble volume adopt old/a; bramble volume rm old-a");
    let link = "ln /mnt/cluster/old/a/file /mnt/cluster/old/b";
    assert!(!nodes[0].try_run(link));
    std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        wait_for("some posts", PATIENCE, || (blog.posts().len() > 3).then_some(()));
        update(&page, &nodes);
        blog.settle("the update", &nodes);
        wait_for("a plain directory", PATIENCE, || {
            nodes[0].try_run(link).then_some(())
        });

        page.run("journalctl -u bramble", &nodes[..1], &[]);
        page.run("Storage=persistent", &nodes[..1], &[]);
        // The first reboot after the update drains, too.
        nodes[1].wait_state("bramble-drain.service", "active");
        page.run(
            "drain --swarm\nsystemctl poweroff",
            &nodes[1..2],
            &[("systemctl poweroff", "systemctl --dry-run poweroff")],
        );
        nodes.remove(1).shut_down();
        nodes.insert(1, home.boot(&pis[1]));
        follow(&nodes[1], "node_drained");
        blog.settle("a node that was off", &nodes);

        page.run(
            "bramble move",
            &nodes[..1],
            &[("/dev/sdb", &format!("{0} --yes-erase {0}", pis[0].ssd))],
        );
        blog.settle("the move", &nodes);

        nodes.pop().unwrap().cut_power();
        for pi in [&spare, &fourth] {
            let token = format!(
                "{} --disk {1} --yes-erase {1}",
                nodes[0].run("bramble token"),
                pi.stick
            );
            let blank = home.first_boot(pi);
            blank.run("dpkg --install /srv/bramble.deb");
            page.run(
                "bramble bootstrap --peer",
                std::slice::from_ref(&blank),
                &[("TOKEN", &token)],
            );
            nodes.push(blank);
        }
        page.run("bramble node rm", &nodes[..1], &[]);
        nodes.pop().unwrap().shut_down();
        nodes[2].run("bramble vip --remove; systemctl stop keepalived");
        page.run(
            "bramble vip --address",
            &nodes[2..],
            &[("apt install", "apt install --no-upgrade --no-install-recommends")],
        );
        blog.settle("a replaced and a removed machine", &nodes);
    });
    page.assert_all_have_run();
}

/// Updates one node and takes that back. Then updates all nodes.
fn update(page: &ManualPage, nodes: &[BootedMachine<'_>]) {
    let on_each = |command: &str| Vec::from_iter(nodes.iter().map(|node| node.run(command)));
    let are_new = || {
        let statuses = on_each("bramble status --json || true").into_iter();
        let version =
            |json: String| serde_json::from_str::<serde_json::Value>(&json).unwrap()["version"].clone();
        Vec::from_iter(statuses.map(|json| version(json) == env!("CARGO_PKG_VERSION")))
    };
    let package = |name: &str| format!("--yes --allow-downgrades --no-install-recommends /srv/{name}.deb");
    let (file, new, old) = (
        "./bramble_VERSION_arm64.deb",
        package("bramble"),
        package("previous"),
    );
    page.run("apt update && apt install bramble", &nodes[..1], &[(file, &new)]);
    page.run("drain --swarm\nsystemctl restart bramble", &nodes[..1], &[]);
    assert_eq!(are_new(), [true, false, false]);
    page.run("bramble=VERSION", &nodes[..1], &[(file, &old)]);
    assert_eq!(are_new(), [false; 3]);

    wait_for("the tasks", PATIENCE, || {
        std::thread::sleep(PAUSE);
        nodes[0]
            .try_run("docker ps | grep blog_web && bramble status | grep 'Any one node'")
            .then_some(())
    });
    let containers = on_each("docker ps -q");
    page.run("apt update && apt install bramble", nodes, &[(file, &new)]);
    page.run("bramble upgrade", &nodes[..1], &[]);
    assert_eq!(are_new(), [true; 3]);
    assert_eq!(on_each("docker ps -q"), containers);
}

#[test]
#[ignore = "boots a machine with GlusterFS"]
fn the_move_from_glusterfs_runs_and_has_a_way_back() {
    let (home, page) = (Home::new(), ManualPage::open("GLUSTERFS.md"));
    let pi = home.blank("first", 1);
    let nodes = [home.install(
        &pi,
        "bramble bootstrap --listen 10.77.0.1 --no-swarm --mount /mnt/bramble",
    )];
    nodes[0].run(&format!(
        "echo 10.77.0.1 pi-1 >>/etc/hosts; mkfs.ext4 -q {0}; mount --mkdir {0} /mnt/brick; glusterd
         gluster volume create gv0 pi-1:/mnt/brick/gv0; gluster volume start gv0
         for at in gluster cluster; do mkdir -p /mnt/$at; mount -t glusterfs -o acl pi-1:/gv0 /mnt/$at; done
         mkdir /mnt/gluster/web; echo page >/mnt/gluster/web/index.html",
        pi.ssd
    ));
    let press_enter = [(
        "bramble import",
        "run() { while echo; do sleep 1; done | script -qec \"$*\" /dev/null; }; run bramble import",
    )];
    page.run("--to /mnt/bramble", &nodes, &press_enter);
    page.run("--volume web", &nodes, &press_enter);
    page.run("umount /mnt/cluster", &nodes, &[]);
    nodes[0].run(
        "cd /mnt/cluster; cmp web/index.html volumes/web/index.html; echo later >volumes/web/index.html",
    );
    page.run("rsync", &nodes, &[]);
    assert_eq!(
        nodes[0].run(
            "umount /mnt/gluster; mount -t glusterfs pi-1:/gv0 /mnt/gluster; cat /mnt/gluster/web/index.html"
        ),
        "later"
    );
    page.assert_all_have_run();
}

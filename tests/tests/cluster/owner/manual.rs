//! Runs the commands of the manual as a reader types them.

use std::fs;
use std::path::Path;
use std::sync::Mutex;

use bramble_tests::machine::BootedMachine;
use bramble_tests::{wait_for, wait_for_ok};

use super::home::{Home, Pi, VIP};
use super::{Blog, PATIENCE, PAUSE};

const EXAMPLE_STACK: &str = "/usr/share/doc/bramble/stacks/wordpress.yml";

/// The indented lines of the section whose heading begins with `heading`.
fn code_lines(page: &str, heading: &str) -> Vec<String> {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page)).unwrap();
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

fn three_pis(home: &Home) -> [Pi<'_>; 3] {
    [("first", 1), ("second", 2), ("third", 3)].map(|(label, host)| home.blank(label, host))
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
    let pis = three_pis(&home);
    let mut nodes = Vec::from_iter(pis.iter().map(|pi| home.first_boot(pi)));
    let shows_post = || home.get("").contains("post-1");
    follow_step("1.", &pis, &nodes);
    follow_step("2.", &pis, &nodes);
    nodes[0].run(&format!(
        "test -f {EXAMPLE_STACK}; cp /srv/tutorial.yml {EXAMPLE_STACK}"
    ));
    follow_step("3.", &pis, &nodes);
    let blog = Blog {
        home: &home,
        confirmed: Mutex::default(),
    };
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
fn the_update_steps_restart_no_container_and_lose_no_post() {
    let previous = std::env::var("BRAMBLE_PREVIOUS_PACKAGE").expect("`scripts/test full sites` sets this");
    let home = Home::new();
    let pis = three_pis(&home);
    let nodes = Vec::from_iter(pis.iter().map(|pi| {
        fs::copy(&previous, pi.machine.initial_file("srv/previous.deb")).unwrap();
        home.first_boot(pi)
    }));
    for (index, (node, pi)) in nodes.iter().zip(&pis).enumerate() {
        let place = match index {
            0 => "--listen 10.77.0.1".to_owned(),
            _ => format!("--peer 10.77.0.1 --token {}", nodes[0].run("bramble token")),
        };
        node.run(&format!(
            "dpkg --install /srv/previous.deb; bramble bootstrap {place} --vip {VIP}/24 --disk {0} --yes-erase {0}",
            pi.stick
        ));
    }
    let blog = Blog {
        home: &home,
        confirmed: Mutex::default(),
    };
    blog.deploy(&nodes[0]);
    let on_each = |command: &str| Vec::from_iter(nodes.iter().map(|node| node.run(command)));
    let versions = || {
        let statuses = on_each("bramble status --json").into_iter();
        Vec::from_iter(
            statuses.map(|json| serde_json::from_str::<serde_json::Value>(&json).unwrap()["version"].clone()),
        )
    };
    std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        wait_for("some posts", PATIENCE, || (blog.posts().len() > 3).then_some(()));
        assert_ne!(versions()[0], env!("CARGO_PKG_VERSION"));
        let containers = on_each("docker ps -q");
        let steps = code_lines("OPERATIONS.md", "Update Bramble");
        on_each(&steps[0].replace(
            "./bramble_VERSION_arm64.deb",
            "--no-install-recommends /srv/bramble.deb",
        ));
        eprintln!("{}", nodes[0].run(&steps[1]));
        blog.settle("the update", &nodes);
        assert_eq!(versions(), [env!("CARGO_PKG_VERSION"); 3]);
        assert_eq!(on_each("docker ps -q"), containers);
    });
}

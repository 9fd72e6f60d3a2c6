//! Without a majority, all commands give the same reason as `status`.

use std::time::Duration;

use bramble_tests::{Cluster, Options, assert_in_time, wait_for};

const REASON: &str = "Only 1 of 3 nodes answers, and 2 are needed.";

#[test]
fn each_command_names_the_missing_majority() {
    let cluster = Cluster::own("no_majority", Options::default());
    cluster.wait_voters();
    let leader = cluster.leader();
    for step in [1, 2] {
        cluster.node((leader + step) % 3).kill9();
    }
    let node = cluster.node(leader);
    wait_for("the reason", Duration::from_secs(30), || {
        node.status_text().contains(REASON).then_some(())
    });
    let printed = |command: &'static str| {
        let output = node.cli(&command.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.success(), command.starts_with("wait"), "{command}");
        (
            command,
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    };
    let mut answers = Vec::new();
    std::thread::scope(|scope| {
        let slow = [
            "volume ls",
            "volume create web",
            "backup ls",
            "backup now",
            "alert delay node_away 5m",
            "token",
            "token ls",
            "node rm node1 --dry-run",
        ];
        let threads = slow.map(|command| scope.spawn(move || printed(command)));
        answers.extend(["wait --limit 5s", "health", "health --vip --no-docker"].map(printed));
        answers.extend(threads.map(|thread| thread.join().unwrap()));
    });
    eprintln!("{answers:#?}");
    for (command, text) in &answers {
        assert!(!text.contains('{'), "{command}: {text}");
    }
    for (command, text) in &answers {
        let (waits, results): (Vec<_>, Vec<_>) = text.lines().partition(|line| line.starts_with("waiting:"));
        assert_in_time!(results.concat().contains(REASON), "{command}: {text}");
        if command.starts_with("volume") {
            assert_in_time!(waits.concat().contains(REASON), "{command}: {text}");
            assert_eq!(text.contains("can still take effect"), *command != "volume ls");
        }
    }
}

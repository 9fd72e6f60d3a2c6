//! Real daemons send alerts to servers of the test. `BRAMBLE_TEST_FULL=1` waits for the default delays.

use std::fs;
use std::time::{Duration, Instant};

use bramble_tests::corrupt::damage_bytes;
use bramble_tests::inbox::Inbox;
use bramble_tests::run::describe;
use bramble_tests::{Cluster, Node, Options, OwnCluster, Seed, bramble, brief_or_full, full, sh, wait_for};
use rand::RngExt as _;
use serde_json::{Value, json};

use crate::failures::damage::holds;
use bramble_tests::installation::Installation;

const MINUTE: Duration = Duration::from_secs(60);

/// A webhook that the cluster sends its alerts to.
struct Webhook(Inbox);

impl Webhook {
    fn add(cluster: &Cluster) -> Self {
        let inbox = Inbox::http(cluster.network().listen_at_switch());
        let address = format!("http://{}/SECRET", inbox.address());
        let _ = cluster
            .node(cluster.follower())
            .cli_ok(&["alert", "to", &address]);
        assert!(inbox.take()[0].contains("This is a test"));
        Self(inbox)
    }

    fn take(&self) -> Vec<Value> {
        let parse = |request: String| {
            let message: Value = serde_json::from_str(request.split_once("\r\n\r\n").unwrap().1).unwrap();
            eprintln!("{}", message["text"].as_str().unwrap());
            message
        };
        self.0.take().into_iter().map(parse).collect()
    }

    /// Waits for exactly these events, each as urgency, name and subject. Returns the text of their messages.
    fn expect(&self, expected: &[&str]) -> String {
        let (start, mut events, mut texts) = (Instant::now(), Vec::new(), String::new());
        wait_for(&format!("{expected:?}"), MINUTE * brief_or_full(2, 13), || {
            for message in self.take() {
                eprintln!("arrived after {} s", start.elapsed().as_secs());
                texts += message["text"].as_str().unwrap();
                for event in message["events"].as_array().unwrap() {
                    let fields = ["urgency", "name", "subject"].map(|field| event[field].as_str().unwrap());
                    events.push(fields.join(" ").trim().to_owned());
                }
            }
            (events.len() >= expected.len()).then_some(())
        });
        let mut expected = expected.to_vec();
        expected.sort_unstable();
        events.sort_unstable();
        assert_eq!(events, expected);
        texts
    }
}

/// On this machine's disk, the nodes would also report how full that disk is.
fn separate_machines() -> Options {
    Options {
        namespaces: true,
        device_mib: Some(1024),
        ..Options::default()
    }
}

fn shorten(cluster: &Cluster, alert: &str, time: &str) {
    if !full() {
        let _ = cluster.node(0).cli_ok(&["alert", "delay", alert, time]);
    }
}

fn while_stopped(cluster: &Cluster, index: usize, work: impl FnOnce(&Node)) {
    cluster.node(index).stop();
    work(cluster.node(index));
    cluster.start(index);
    cluster.wait_healthy();
}

/// A figure of this node's wear, as the next node reports it.
fn wear(cluster: &Cluster, index: usize, field: &str) -> Option<u64> {
    cluster.node((index + 1) % 3).status().0["cluster"]["nodes"][index]["vitals"]["wear"][field].as_u64()
}

#[test]
fn each_kind_of_address_is_tested_when_it_is_given() {
    let cluster = isolated_node("alert_addresses");
    let (node, network, dir) = (cluster.node(0), cluster.network(), cluster.local_dir("alerts"));
    let (web, mail) = (
        Inbox::http(network.listen_at_switch()),
        Inbox::smtp(network.listen_at_switch()),
    );
    let closed = network.listen_at_switch().local_addr().unwrap();
    sh(
        &dir,
        r#"printf '#!/bin/sh\n{ echo "$1"; cat; } >"$0.got"\n' >notify; chmod 755 notify; echo word >password"#,
    );
    let alert = |words: &str| node.cli(&format!("alert {words}").split(' ').collect::<Vec<_>>());
    let to_ntfy = format!("to ntfy:http://{}/topic", web.address());
    let to_mail = format!("to mail:me@example.org --server {}", mail.address());
    web.refuse(true);
    for (words, reason) in [
        (to_ntfy.clone(), "HTTP status 503"),
        (format!("to http://{closed}/"), "connect"),
        (format!("heartbeat http://{closed}/"), "connect"),
        (
            format!("{to_mail} --user me --password-file {}/password", dir.display()),
            "STARTTLS",
        ),
        (format!("to run:{}/missing", dir.display()), "No such file"),
        (format!("to run:{}", node.path("notify").display()), "own disk"),
        ("to me@example.org".into(), "mail:NAME@DOMAIN"),
        ("delay rain 5min".into(), "no alert \"rain\""),
        ("test".into(), "go nowhere"),
    ] {
        let output = alert(&words);
        assert!(
            !output.status.success() && describe(&output).contains(reason),
            "{words}: {}",
            describe(&output)
        );
    }
    web.refuse(false);
    let heartbeat = format!("heartbeat http://{}/beat", web.address());
    for words in [
        &to_ntfy,
        &to_mail,
        &format!("to run:{}/notify", dir.display()),
        &heartbeat,
        &to_ntfy,
        "rm 2",
    ] {
        let output = alert(words);
        assert!(output.status.success(), "{words}: {}", describe(&output));
    }
    let program = fs::read_to_string(dir.join("notify.got")).unwrap();
    for (received, parts) in [
        (
            web.take().concat(),
            ["POST /topic ", "\nTitle: Bramble ", "POST /beat "],
        ),
        (
            mail.take().concat(),
            [
                "RCPT TO:<me@example.org>",
                "\nSubject: Bramble ",
                "\r\n\r\nThis is a test",
            ],
        ),
        (program, [": test\n{", "This is a test", r#""node":"node1""#]),
    ] {
        assert!(parts.iter().all(|part| received.contains(part)), "{received}");
    }
    assert_eq!(node.cli_ok(&["alert", "ls"]).matches("address ").count(), 2);
    assert_eq!(node.cli_ok(&["alert", "test"]).matches("sent ").count(), 3);
}

/// One node whose network has no route to other machines.
fn isolated_node(name: &str) -> OwnCluster {
    Cluster::own(
        name,
        Options {
            nodes: 1,
            ..separate_machines()
        },
    )
}

#[test]
fn services_get_what_they_expect_and_their_reasons_are_shown() {
    let cluster = isolated_node("alert_services");
    let [web, mail] = [Inbox::http, Inbox::smtp].map(|start| start(cluster.network().listen_at_switch()));
    let password = cluster.local_dir("alerts").join("password");
    fs::write(&password, "#@/^\r\n").unwrap();
    let url = format!("http://{}", web.address());
    let to_mail = format!("to mail:me@example.org --server {}", mail.address());
    let mut failures = Vec::new();
    for (inbox, words, refusal, expected) in [
        (
            &web,
            format!("heartbeat {url}/uuid"),
            Some((200, "OK (not found)")),
            "look at the check",
        ),
        (
            &web,
            format!("to {url}/bot"),
            Some((400, "{\n\x1b chat_id is empty")),
            "400: { chat_id is empty",
        ),
        (&web, format!("to {url}/message?token=a"), None, r#""priority":5"#),
        (
            &web,
            format!(
                "to ntfy:{url}/a --user 'me' --password-file {}",
                password.display()
            ),
            None,
            "Basic bWU6I0AvXg==",
        ),
        (&web, format!("to '{}/A'", url.to_uppercase()), None, "POST /A "),
        (
            &web,
            "delay 'Device_Slow' \"OFF\"".into(),
            None,
            "device_slow is off",
        ),
        (
            &mail,
            to_mail.clone(),
            Some((550, "unknown sender")),
            "550 unknown sender",
        ),
        (&mail, to_mail, None, "STARTTLS\r\nMAIL"),
    ] {
        match refusal {
            Some((code, text)) => inbox.refuse_with(code, text),
            None => inbox.refuse(false),
        }
        let output = cluster
            .node(0)
            .cli(&format!("alert {words}").split(' ').collect::<Vec<_>>());
        let seen = describe(&output) + &inbox.take().concat();
        if output.status.success() != refusal.is_none() || !seen.contains(expected) {
            failures.push(format!("{words}: {seen}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn a_warning_is_sent_and_can_be_acknowledged() {
    let cluster = Cluster::own("alert_warning", separate_machines());
    let (hook, node, dir) = (
        Webhook::add(&cluster),
        cluster.node(0),
        cluster.local_dir("alerts"),
    );
    sh(&dir, "cp /bin/true notify");
    let _ = node.cli_ok(&["alert", "to", &format!("run:{}/notify", dir.display())]);
    let _ = node.cli_ok(&["alert", "delay", "node_warning", "5s"]);
    sh(&dir, "rm notify");
    hook.expect(&[
        "LOOK node_warning node1",
        "LOOK node_warning node2",
        "LOOK node_warning node3",
    ]);
    wait_for("the failed message", MINUTE, || {
        node.cli_ok(&["alert", "ack"])
            .contains("ack alerts_failing 'address 2 (program)'")
            .then_some(())
    });
    for finding in ["node_warning", "alerts_failing"] {
        let _ = node.cli_ok(&["alert", "ack", finding]);
    }
    let status = |word| {
        wait_for(word, MINUTE, || {
            Some(cluster.node(1).status_text()).filter(|text| text.starts_with(word))
        })
    };
    assert_eq!(status("OK:").matches("Acknowledged: ").count(), 4);
    let _ = node.cli_ok(&["alert", "ack", "--undo", "Node_Warning", " 'NODE3' "]);
    status("LOOK: On node3, alerts to address 2");
}

/// Cuts the network until the nodes that it isolates have recorded an alert. Returns the messages that follow.
fn messages_after_outage(name: &str, is_switch: bool) -> Vec<Value> {
    let cluster = Cluster::own(name, separate_machines());
    let (hook, network, follower) = (Webhook::add(&cluster), cluster.network(), cluster.follower());
    shorten(&cluster, "no_quorum", "6s");
    let isolated: Vec<_> = (0..3)
        .filter(|index| is_switch || *index == follower)
        .map(|index| cluster.node(index))
        .collect();
    for node in &isolated {
        // Before its first check with a majority, a node waits longer. That check saves this file.
        wait_for("the first check", MINUTE, || {
            node.store.join("alerts").exists().then_some(())
        });
    }
    if is_switch {
        network.cut_all()
    } else {
        network.cut(follower)
    }
    assert!(!network.reaches(follower, (follower + 1) % 3));
    for node in &isolated {
        wait_for("the alert", MINUTE * 3, || {
            node.log_contains("alert: Only 1 of 3").then_some(())
        });
    }
    if is_switch {
        network.heal_all()
    } else {
        network.heal(follower)
    }
    for node in &isolated {
        wait_for("the end, and an empty outbox", MINUTE * 4, || {
            let history: Value = serde_json::from_slice(&fs::read(node.store.join("alerts")).ok()?).ok()?;
            (history["receipts"]["1"]["count"] == 2).then_some(())
        });
    }
    hook.take()
}

#[test]
fn a_loose_cable_sends_nothing() {
    assert_eq!(messages_after_outage("alert_cable", false).len(), 0);
}

#[test]
#[ignore = "waits for minutes"]
fn a_restart_of_the_switch_sends_one_calm_message() {
    let messages = messages_after_outage("alert_switch", true);
    assert_eq!(
        Vec::from_iter(messages.iter().map(|message| &message["urgency"])),
        ["OK"]
    );
    assert!(
        messages[0]["text"]
            .as_str()
            .unwrap()
            .contains("no majority of the nodes from ")
    );
}

#[test]
fn each_cause_sends_one_message_and_one_when_it_is_over() {
    let options = Options {
        parents: true,
        limit: MINUTE * brief_or_full(10, 60),
        ..separate_machines()
    };
    let cluster = Cluster::own("alerts", options);
    let hook = Webhook::add(&cluster);
    for alert in ["volume_full", "device_full", "device_failed"] {
        shorten(&cluster, alert, "1s");
    }
    let first = cluster.node(0);

    let _ = first.cli_ok(&["volume", "create", "web", "--size", "20M"]);
    sh(
        &first.mount,
        "yes PATTERN | head -c 19000000 >volumes/web/file; sync volumes/web/file",
    );
    damage(&cluster, 1);
    assert_eq!(wear(&cluster, 1, "repair_days"), Some(1));
    damage(&cluster, 1);
    age(&cluster, 2);
    let device_dir = first.store.parent().unwrap();
    sh(
        device_dir,
        "fallocate -l $(stat -f -c '%a %b %S' . | awk '{ printf \"%d\", ($1 - $2 * 0.14) * $3 }') other",
    );
    let texts = hook.expect(&[
        "LOOK volume_full web",
        "LOOK damage_repeated node2",
        "LOOK device_slow node3",
        "LOOK device_full node3",
        "LOOK device_full node1",
    ]);
    assert!(texts.contains("It will be full in") && texts.contains("syncs 3 times slower"));

    // The ends of these alerts wait for an address that has stopped answering.
    hook.0.refuse(true);
    let _ = first.cli_ok(&["volume", "set", "web", "--size", "40M"]);
    sh(device_dir, "rm other");
    wait_for("status to name the address", MINUTE * 3, || {
        first
            .status_text()
            .contains("Messages to address 1 (webhook) do not arrive")
            .then_some(())
    });
    assert!(!first.status().0.to_string().contains("SECRET"));
    hook.0.refuse(false);
    hook.expect(&["OK volume_full web", "OK device_full node1"]);
    bramble_tests::findings::wait_end(first, "alerts_failing");

    let image = cluster.break_device(0);
    sh(&cluster.node(1).mount, "echo broken >noticed; sync noticed");
    hook.expect(&["LOOK device_failed node1"]);
    cluster.plug_device(0, Some(&image));
    hook.expect(&["OK device_failed node1"]);

    // The next leader repeats none of the three alerts that are still open.
    cluster.wait_healthy();
    shorten(&cluster, "node_away", "5s");
    let leader = cluster.leader();
    let (dead, second) = (&cluster.node(leader).name, (leader + 1) % 3);
    cluster.node(leader).kill9();
    hook.expect(&[&format!("LOOK node_away {dead}")]);
    if !full() {
        let _ = cluster
            .node((leader + 2) % 3)
            .cli_ok(&["alert", "delay", "no_quorum", "4s"]);
    }
    while_stopped(&cluster, second, |_| {
        assert!(
            hook.expect(&["ACT no_quorum"])
                .contains("Only 1 of 3 nodes answers")
        );
        cluster.start(leader);
    });
    hook.expect(&["OK no_quorum", &format!("OK node_away {dead}")]);
}

/// Damages one chunk of a node, two days later in the life of its device, and waits for the repair.
fn damage(cluster: &Cluster, index: usize) {
    let figure = |field| wait_for("the wear", MINUTE, || wear(cluster, index, field));
    let (node, repaired) = (cluster.node(index), figure("chunks_repaired"));
    let mark = format!("to-be-damaged-{repaired}");
    // A start takes damage in the last synced chunks for a torn write, which is no wear. So later chunks must follow.
    for name in [&mark, &format!("later-{repaired}")] {
        sh(
            &node.mount,
            &format!("{{ echo {name}; head -c 2700000 /dev/urandom; }} >{name}; sync {name}"),
        );
        wait_for("the chunk", MINUTE, || {
            holds(&node.store.join("chunks"), name.as_bytes()).then_some(())
        });
    }
    let written_bytes = figure("written_bytes");
    while_stopped(cluster, index, |node| {
        assert!(damage_bytes(&node.store.join("chunks"), mark.as_bytes()) > 0);
        node.edit_json("wear", |wear| {
            wear["running_s"] = json!(wear["running_s"].as_u64().unwrap() + 2 * 86_400)
        });
    });
    assert!(fs::read(node.path(&mark)).unwrap().starts_with(mark.as_bytes()));
    wait_for("the repair", MINUTE, || {
        (figure("chunks_repaired") > repaired).then_some(())
    });
    assert!(figure("written_bytes") > written_bytes, "the counter began again");
}

/// Gives a device a past in which its syncs became slow, and its use grew by 90 MiB a day. The node also misses chunks
/// meanwhile, which is no damage.
fn age(cluster: &Cluster, index: usize) {
    while_stopped(cluster, index, |node| {
        sh(
            &cluster.node((index + 1) % 3).mount,
            "seq 400000 >missed; sync missed",
        );
        node.edit_json("wear", |wear| {
            wear["new_syncs_us"] = json!(vec![20_000; 7]);
            wear["days"] = (0..8)
                .map(|day| json!({"used_bytes": day * (90 << 20), "sync_us": 65_000}))
                .collect();
        });
    });
    let node = cluster.node(index);
    fs::read(node.path("missed")).unwrap();
    wait_for("the missed chunks", MINUTE, || {
        (node.status().chunks_repaired() > 0).then_some(())
    });
    assert_eq!(
        wait_for("the wear", MINUTE, || wear(cluster, index, "repair_days")),
        0
    );
}

#[test]
#[ignore = "takes an hour"]
fn an_hour_of_upgrades_restarts_and_short_outages_is_silent() {
    let (mut seed, installed) = (Seed::new(), Installation::new(&bramble()));
    let options = Options {
        namespaces: true,
        parents: true,
        device_mib: Some(2048),
        program: Some(installed.path()),
        limit: MINUTE * 80,
        ..Options::default()
    };
    let cluster = Cluster::own("silent_hour", options);
    let (hook, network, start) = (Webhook::add(&cluster), cluster.network(), Instant::now());
    let faults = [
        "upgrade", "restart", "crash", "reboot", "cable", "switch", "blackout",
    ];
    let mut unplanned = [0; 3];
    for fault in faults
        .into_iter()
        .cycle()
        .take_while(|_| start.elapsed() < MINUTE * 60)
    {
        let index = seed.random_range(0..3);
        let (node, next) = (cluster.node(index), (index + 1) % 3);
        let mut pause =
            |from_s, to_s| std::thread::sleep(Duration::from_secs(seed.random_range(from_s..to_s)));
        eprintln!("{} s: {fault}, {}", start.elapsed().as_secs(), node.name);
        match fault {
            "upgrade" => {
                installed.install(&bramble());
                assert_eq!(
                    node.cli_ok(&["upgrade"]).matches("runs the new program").count(),
                    3
                );
            }
            "restart" => drop(node.restart()),
            "crash" => drop(node.crash()),
            "reboot" => while_stopped(&cluster, index, |_| {
                sh(&cluster.node(next).mount, "seq 400000 >missed; sync missed");
                pause(30, 240);
            }),
            "cable" => {
                network.cut(index);
                assert!(!network.reaches(index, next));
                pause(5, 40);
                network.heal(index);
            }
            "switch" => {
                network.cut_all();
                assert!(!network.reaches(index, next));
                pause(5, 40);
                network.heal_all();
            }
            _ => {
                cluster.nodes().iter().for_each(Node::kill9);
                for later in 0..3 {
                    cluster.start((index + later) % 3);
                    pause(0, 100);
                }
            }
        }
        cluster.wait_healthy();
        sh(&node.mount, "date >>log; sync log");
        for (other, count) in unplanned.iter_mut().enumerate() {
            *count +=
                u32::from(fault == "blackout" || (other == index && matches!(fault, "crash" | "cable")));
        }
        // The third unplanned absence of a node deserves its message.
        let are_deserved = |findings: &Value| {
            findings.as_array().unwrap().iter().all(|finding| {
                let mut nodes = cluster.nodes().iter().zip(unplanned);
                finding["name"] == "node_unstable"
                    && nodes.any(|(node, count)| count >= 3 && finding["subject"] == node.name)
            })
        };
        wait_for("the findings to end", MINUTE * 2, || {
            are_deserved(&node.try_status()?.0["findings"]).then_some(())
        });
        pause(10, 25);
        for request in hook.0.take() {
            let message: Value = serde_json::from_str(request.split_once("\r\n\r\n").unwrap().1).unwrap();
            assert!(are_deserved(&message["events"]), "{message}");
        }
    }
    // The silence counts only if a real failure is still reported.
    let _ = cluster.node(0).cli_ok(&["alert", "delay", "node_away", "10s"]);
    cluster.node(2).kill9();
    hook.expect(&["LOOK node_away node3"]);
}

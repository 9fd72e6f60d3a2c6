//! A daemon runs on each metadata engine that the settings offer.

use bramble_tests::{Cluster, Options, sh};

#[test]
fn a_node_converts_to_sled_survives_a_kill_and_converts_back() {
    let cluster = Cluster::own("engines", Options::one_node());
    let node = cluster.node(0);
    let state = || {
        sh(
            &node.mount,
            "find . -type f -printf '%p %i %n %T@ ' -exec cksum {} ';' | sort",
        )
    };
    for (step, (engine, is_killed)) in [("sled", false), ("sled", true), ("fjall", true)]
        .into_iter()
        .enumerate()
    {
        sh(
            &node.mount,
            &format!(
                "mkdir {step}; cd {step}; seq 300000 >large; echo 1 >small; ln small link; sync large small"
            ),
        );
        let before = state();
        if is_killed {
            node.kill9()
        } else {
            node.stop()
        }
        node.edit_json("config.json", |config| config["engine"] = engine.into());
        cluster.start(0);
        node.wait_healthy();
        assert!(sh(&node.store, "cat meta/CURRENT").contains(&format!("engine {engine}")));
        assert_eq!(state(), before);
    }
}

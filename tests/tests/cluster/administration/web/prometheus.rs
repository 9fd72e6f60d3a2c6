//! The rules and the queries of the dashboard, in a real Prometheus.

use serde_json::{Value, json};

use super::*;

const API: &str = "127.0.0.1:9090";

pub(super) fn check_metrics(cluster: &Cluster, metrics: &str) {
    let dir = cluster.local_dir("promtool");
    fs::write(dir.join("metrics"), metrics).unwrap();
    sh(&dir, "promtool check metrics <metrics");
}

/// The series that a query returns. None if Prometheus refuses it.
fn query(node: &Node, expression: &str) -> Option<Vec<Value>> {
    let body = curl(
        node,
        &[
            &format!("{API}/api/v1/query"),
            "--data-urlencode",
            &format!("query={expression}"),
        ],
    )?;
    serde_json::from_str::<Value>(&body).unwrap()["data"]["result"]
        .as_array()
        .cloned()
}

#[test]
fn the_rules_fire_after_their_delays() {
    sh(
        Path::new(env!("CARGO_MANIFEST_DIR")),
        "promtool test rules prometheus-rules-test.yml",
    );
}

#[test]
#[ignore = "waits for the ten minutes of the rule"]
fn the_dashboard_has_data_and_a_killed_node_fires_an_alert() {
    let cluster = watched_cluster("prometheus");
    let (node, dir) = (cluster.node(0), cluster.local_dir("prometheus"));
    let targets: Vec<_> = cluster.nodes().iter().map(web_address).collect();
    let config = json!({
        "global": { "scrape_interval": "5s", "evaluation_interval": "5s" },
        "rule_files": [monitoring_dir().join("prometheus-rules.yml")],
        "scrape_configs": [{ "job_name": "bramble", "static_configs": [{ "targets": targets }] }],
    });
    fs::write(dir.join("prometheus.yml"), config.to_string()).unwrap();
    let mut command = beside(node, "prometheus");
    command.args([
        "--log.level=warn",
        "--web.listen-address",
        API,
        "--config.file=prometheus.yml",
    ]);
    let _server = Background::start(
        &cluster,
        command.arg("--storage.tsdb.path").arg(&dir).current_dir(&dir),
    );
    let has_data = |expression: &str| query(node, expression).filter(|series| !series.is_empty());
    poll("the first scrape", || has_data("bramble_urgency == 0"));

    let victim = cluster.node(2);
    victim.kill9();
    let killed = Instant::now();
    let dashboard = fs::read(monitoring_dir().join("grafana-dashboard.json")).unwrap();
    let dashboard: Value = serde_json::from_slice(&dashboard).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let expression = target["expr"]
                .as_str()
                .unwrap()
                .replace("$job", "bramble")
                .replace("$__rate_interval", "1m");
            // A forecast needs days of history.
            let may_be_empty = expression.contains("full_in_seconds");
            let series = poll(&expression, || {
                query(node, &expression).filter(|series| may_be_empty || !series.is_empty())
            });
            eprintln!("{}: {} series", panel["title"], series.len());
        }
    }

    let firing = "ALERTS{alertstate=\"firing\"}";
    std::thread::sleep(Duration::from_secs(580).saturating_sub(killed.elapsed()));
    assert_eq!(query(node, firing), Some(Vec::new()));
    let [alert] = poll("the alert", || has_data(firing)).try_into().unwrap();
    eprintln!("{:.0?} after the kill: {alert}", killed.elapsed());
    assert_eq!(alert["metric"]["alertname"], "BrambleNodeAway");
    assert_eq!(alert["metric"]["subject"], victim.name);
    cluster.start(2);
    poll("the end of the alert", || {
        query(node, firing).filter(Vec::is_empty)
    });
}

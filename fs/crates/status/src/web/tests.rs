use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::testing::{switch_off, three, vitals_of};
use crate::{AlertEvent, DeviceSample, Status, TargetStatus, Urgency, VolumeUse};

const MARKUP: &str = "<script>alert('&\"')</script>";

/// A cluster with a day of history, and a volume for each name.
fn example(volumes: &[&str]) -> Status {
    let mut status = three();
    status.version = env!("CARGO_PKG_VERSION").into();
    for node in 0..3_u64 {
        let wear = &mut vitals_of(&mut status, node as usize).wear;
        (wear.written_bytes, wear.written_bytes_per_day) = ((3100 - 150 * node) << 30, Some(7 << 30));
        wear.running_s = 36_000_000;
        let sample = |n: u64| DeviceSample {
            duration_s: 1800,
            written_bytes: (260 - 8 * n.abs_diff(28) + n * n % 7 * 9) << 20,
            used_bytes: ((17 + node) << 30) - ((47 - n) << 25),
            syncs: 1,
            syncs_us: 11_000 + 3000 * node + (n + node).pow(3) % 11 * 700,
        };
        wear.samples = (0..48).map(sample).collect();
    }
    let volume = |(name, n): (&&str, u64)| VolumeUse {
        name: (*name).into(),
        used_bytes: (6200 << 20) / n,
        limit_bytes: Some(10 << 30),
        ..VolumeUse::default()
    };
    status.volumes = volumes.iter().zip(1..).map(volume).collect();
    status.alerts.events.push(AlertEvent {
        at_s: -300_000,
        name: "node_away".into(),
        subject: "pi-3".into(),
        urgency: Urgency::Ok,
        text: "pi-3 is back.".into(),
        advice: String::new(),
        command: String::new(),
    });
    status
}

fn fill_volumes(status: &mut Status) {
    status
        .volumes
        .iter_mut()
        .for_each(|volume| volume.used_bytes = 9500 << 20);
}

#[test]
#[ignore = "writes pages into target/screenshots, for work on the layout"]
#[expect(clippy::disallowed_methods, reason = "files of a test")]
fn write_example_pages() {
    let write = |name: &str, status: &Status| {
        std::fs::create_dir_all("../../../target/screenshots").unwrap();
        std::fs::write(
            format!("../../../target/screenshots/{name}.html"),
            page::render(status),
        )
        .unwrap();
    };
    write("manual", &example(&["zabbix", "web"]));
    let mut status = example(&["zabbix", "web", MARKUP]);
    write("OK", &status);
    status.volumes[2].used_bytes = 9500 << 20;
    switch_off(&mut status, 2);
    status.cluster.nodes[2].silent_ms = Some(900_000);
    write("LOOK", &status);
    switch_off(&mut status, 1);
    status.cluster.waiting_for = Some(String::new());
    write("ACT", &status);
}

#[test]
fn the_page_stays_small() {
    for (volumes, bytes_max) in [(10, 20_000), (1000, 22_000)] {
        let mut status = example(&vec!["wordpress_database"; volumes]);
        fill_volumes(&mut status);
        status.alerts.events = vec![status.alerts.events[0].clone(); 100];
        let page = page::render(&status);
        println!("{volumes} volumes: {} bytes", page.len());
        assert!(page.len() <= bytes_max);
        assert_eq!(page.contains("lists 980 more"), volumes == 1000);
    }
}

#[test]
fn names_are_escaped() {
    let mut status = example(&[MARKUP, "a\\\n"]);
    fill_volumes(&mut status);
    status.cluster.nodes[1].name = MARKUP.into();
    status.alerts.events[0].text = MARKUP.into();
    let page = page::render(&status);
    assert!(page.contains("&lt;script&gt;alert(&#39;&amp;&quot;&#39;)") && !page.contains("<script"));
    let metrics = metrics::render(&status);
    assert!(metrics.contains(r#"{volume="a\\\n"}"#) && metrics.contains(r#"'&\"'"#));
}

#[test]
fn paths_and_errors_stay_private() {
    let mut status = three();
    status.node.store = "/secret".into();
    status.warnings = vec!["/secret".into()];
    vitals_of(&mut status, 1).warnings = vec!["/secret".into()];
    status.alerts.targets.push(TargetStatus {
        label: "ntfy".into(),
        error: Some("secret".into()),
    });
    for waiting_for in [None, Some("secret".into())] {
        status.cluster.waiting_for = waiting_for;
        for view in [page::render(&status), metrics::render(&status)] {
            assert!(view.contains("warning") && !view.contains("secret"), "{view}");
        }
    }
}

#[test]
fn metrics_have_one_sample_for_each_known_value() {
    let mut status = three();
    switch_off(&mut status, 2);
    status.warnings = vec!["one".into(), "two".into()];
    let vitals = vitals_of(&mut status, 0);
    vitals.times.syncs.buckets = [1, 2, 0, 0, 0, 0, 0, 0, 0, 4];
    (vitals.times.syncs.sum_us, vitals.wear.full_in_days) = (1_500_000, Some(2));
    let metrics = metrics::render(&status);
    for line in [
        "urgency 1",
        "nodes_may_fail 0",
        r#"node_up{node="pi-3"} 0"#,
        r#"finding{name="node_away",subject="pi-3"} 1"#,
        r#"finding{name="node_warning",subject="pi-1"} 1"#,
        r#"device_full_in_seconds{node="pi-1"} 172800"#,
        r#"device_sync_seconds_bucket{node="pi-1",le="0.001"} 3"#,
        r#"device_sync_seconds_bucket{node="pi-1",le="+Inf"} 7"#,
        r#"device_sync_seconds_sum{node="pi-1"} 1.5"#,
    ] {
        assert_eq!(
            metrics.matches(&format!("\nbramble_{line}\n")).count(),
            1,
            "{line}"
        );
    }
    assert_eq!(
        metrics.matches("node=\"pi-3\"").count(),
        2,
        "only node_up and node_info"
    );
}

#[test]
fn a_witness_that_stands_in_has_a_forecast() {
    let mut status = three();
    status.cluster.nodes[2].without_data = true;
    status.cluster.copies.get_or_insert_default().synced = 2;
    vitals_of(&mut status, 2).chunks_full_in_s = Some(600);
    let forecast = r#"witness_full_in_seconds{node="pi-3"} 600"#;
    let metrics = metrics::render(&status);
    assert!(metrics.contains(r#"node_keeps_data{node="pi-3"} 0"#) && !metrics.contains(forecast));
    switch_off(&mut status, 1);
    assert!(metrics::render(&status).contains(forecast));
    let page = page::render(&status);
    assert!(page.contains("up, witness") && page.contains("lasts about 10 minutes"));
}

#[test]
fn the_manual_and_the_templates_name_existing_metrics() {
    let names = |text: &str| -> BTreeSet<String> {
        let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '_');
        let family = |name| {
            ["_bucket", "_sum", "_count"]
                .into_iter()
                .fold(name, str::trim_end_matches)
                .to_owned()
        };
        words
            .filter(|word| word.starts_with("bramble_"))
            .map(family)
            .collect()
    };
    let in_file = |path: &str| names(&std::fs::read_to_string(path).unwrap());
    let served = names(&metrics::render(&Status::default()));
    assert_eq!(in_file("../../../docs/MONITORING.md"), served);
    for file in [
        "zabbix-template.yaml",
        "grafana-dashboard.json",
        "prometheus-rules.yml",
    ] {
        let unknown = &in_file(&format!("../../../scripts/monitoring/{file}")) - &served;
        assert!(unknown.is_empty(), "{file}: {unknown:?}");
    }
}

/// A cache whose collections take a second, and their number.
fn counting_cache() -> (Arc<StatusCache>, Arc<AtomicU32>) {
    let collections = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&collections);
    let cache = StatusCache::new(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(1))
            .map(|()| three())
            .boxed()
    });
    (cache, collections)
}

#[tokio::test(start_paused = true)]
async fn requests_share_a_collection_even_if_its_client_leaves() {
    let (cache, collections) = counting_cache();
    let get = || Arc::clone(&cache).get();
    assert!(get().now_or_never().is_none());
    tokio::join!(get(), get());
    tokio::time::sleep(cache::STATUS_AGE_MAX).await;
    assert_eq!(collections.load(Ordering::Relaxed), 1);
    get().await;
    assert_eq!(collections.load(Ordering::Relaxed), 2);
}

async fn response_to(request: &str) -> String {
    let (mut client, stream) = tokio::io::duplex(1 << 20);
    client.write_all(request.as_bytes()).await.unwrap();
    server::serve_connection(stream, counting_cache().0).await;
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(start_paused = true)]
async fn the_server_answers_only_reads_of_its_two_paths() {
    let huge = format!(
        "GET / HTTP/1.1\r\nCookie: {}",
        "x".repeat(4 * server::HEADER_BYTES_MAX)
    );
    for (request, expected) in [
        ("GET / HTTP/1.0", "<title>OK"),
        ("HEAD / HTTP/1.1", "content-security-policy: default-src 'none'"),
        ("GET /metrics/?a=b HTTP/1.1", "\nbramble_quorum 1\n"),
        ("GET /config.json HTTP/1.1", " 404 "),
        ("POST / HTTP/1.1", " 405 "),
        ("hello", " 400 "),
        (&huge, " 431 "),
    ] {
        let response = response_to(&format!("{request}\r\n\r\n")).await;
        assert!(response.contains(expected), "{expected}: {response}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_request_times_out() {
    let response = tokio::time::timeout(2 * server::CONNECTION_TIMEOUT, response_to("GET / HT"));
    assert_eq!(response.await.unwrap(), "");
}

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::example::{example, fill_volumes, grow};
use super::*;
use crate::findings::FindingKind;
use crate::testing::{report_of, switch_off, three};
use crate::{Status, TargetStatus};

const MARKUP: &str = "<script>alert('&\"')</script>";

#[test]
fn names_are_escaped() {
    let mut status = example(&[MARKUP, "a\\\n"]);
    fill_volumes(&mut status);
    status.cluster.nodes[1].name = MARKUP.into();
    status.alerts.events[0].text = MARKUP.into();
    let page = page::render(&status, 0);
    assert!(page.contains("&lt;script&gt;alert(&#39;&amp;&quot;&#39;)") && !page.contains("<script"));
    let metrics = metrics::render(&status);
    assert!(metrics.contains(r#"{volume="a\\\n"}"#) && metrics.contains(r#"'&\"'"#));
}

#[test]
fn paths_and_errors_stay_private() {
    let mut status = example(&["web"]);
    let row = &mut report_of(&mut status, 0).load.as_mut().unwrap().rows[0];
    (row.volume, row.application, row.container) =
        ("/secret".into(), Some("secret".into()), Some("secret".into()));
    status.node.store = "/secret".into();
    status.warnings = vec!["/secret".into()];
    report_of(&mut status, 1).warnings = vec!["/secret".into()];
    report_of(&mut status, 1).covering_mount = Some("/secret".into());
    status.alerts.targets.push(TargetStatus {
        label: "ntfy".into(),
        error: Some("secret".into()),
    });
    for waiting_for in [None, Some("secret".into())] {
        status.cluster.waiting_for = waiting_for;
        for view in [page::render(&status, 0), metrics::render(&status)] {
            assert!(view.contains("warning") && !view.contains("secret"), "{view}");
        }
    }
}

#[test]
fn metrics_have_one_sample_for_each_known_value() {
    let mut status = three();
    switch_off(&mut status, 2);
    status.warnings = vec!["one".into(), "two".into()];
    let report = report_of(&mut status, 0);
    report.times.syncs.buckets = [1, 2, 0, 0, 0, 0, 0, 0, 0, 4];
    (report.times.syncs.sum_us, report.wear.full_in_days) = (1_500_000, Some(2));
    let metrics = metrics::render(&status);
    for line in [
        "urgency 1",
        "nodes_may_fail 0",
        r#"node_up{node="pi-3"} 0"#,
        r#"finding{name="node_away",subject="pi-3"} 1"#,
        r#"finding{name="node_warning",subject="pi-1"} 1"#,
        r#"finding_urgency{name="node_warning",subject="pi-1"} 1"#,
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
fn metrics_have_the_counters_of_top_and_df() {
    let metrics = metrics::render(&example(&["db", "web"]));
    for line in [
        "data_available_bytes 40802189312",
        r#"volume_syncs_total{node="pi-1",volume="db"} 340"#,
        r#"volume_written_bytes_total{node="pi-1",volume="db"} 15300000"#,
        r#"volume_wait_seconds_total{node="pi-1",volume="db"} 8.67"#,
        r#"volume_read_bytes_total{node="pi-2",volume="web"} 4194304"#,
        r#"device_busy_seconds_total{node="pi-1"} 4.1"#,
        r#"device_others_written_bytes_total{node="pi-2"} 400000"#,
        r#"device_used_bytes{node="pi-1",part="other_programs"} 1610612736"#,
    ] {
        assert!(metrics.contains(&format!("\nbramble_{line}\n")), "{line}");
    }
}

/// Gives each optional metric a value, and lets each node report a load for each volume.
fn complete(status: &mut Status) {
    status.alerts.targets = vec![TargetStatus::default(); 17];
    crate::testing::add_sites(status);
    for volume in &mut status.volumes {
        volume.inodes_max = Some(1);
        let backup = bramble_backup::VolumeBackupStatus {
            saved_at_s: Some(0),
            proven_at_s: Some(0),
            ..Default::default()
        };
        status.backups.outside_backup = Some(backup.clone());
        status.backups.volumes.push(backup);
    }
    for report in status.cluster.nodes.iter_mut().flat_map(|node| &mut node.report) {
        let wear = &mut report.wear;
        [wear.filesystem_errors, wear.full_in_days, wear.life_used_percent] = [Some(1); 3];
        [wear.sync_new_us, wear.sync_day_us] = [Some(1); 2];
        report.times.requests = bramble_fuse::request_times();
        report
            .load
            .as_mut()
            .unwrap()
            .totals
            .resize_with(status.volumes.len(), Default::default);
    }
}

#[test]
fn the_series_stay_within_the_limit_of_the_manual() {
    let manual = std::fs::read_to_string("../../../docs/MONITORING.md").unwrap();
    assert!(manual.contains("30 + 340 × nodes + 6 × volumes + 2 × findings"));
    for (nodes, volumes) in [(3, 10), (3, 200), (12, 4096)] {
        let mut status = example(&vec!["web"; volumes]);
        grow(&mut status, nodes as u64);
        complete(&mut status);
        let metrics = metrics::render(&status);
        let count = |start: &str| metrics.lines().filter(|line| line.starts_with(start)).count();
        let series = count("bramble_") - 2 * count("bramble_finding{");
        println!("{nodes} nodes, {volumes} volumes: {series} series without findings");
        assert!(series <= 30 + 340 * nodes + 6 * volumes);
    }
}

#[test]
fn the_last_rule_covers_exactly_the_findings_without_a_rule() {
    let read = |path: &str| std::fs::read_to_string(format!("../../../scripts/monitoring/{path}")).unwrap();
    let [prometheus, zabbix] = ["prometheus-rules.yml", "zabbix-template.yaml"].map(|path| {
        let text = read(path);
        let (own, last) = text.split_once("# The last rules").unwrap();
        let own = own
            .split("bramble_finding{name=\"")
            .skip(1)
            .filter_map(|rest| rest.split('"').next());
        let own: BTreeSet<_> = own.map(|name| FindingKind::named(name).expect(name)).collect();
        let excluded = last.split(['"', '\'', '|']).filter_map(FindingKind::named);
        assert_eq!(own, excluded.collect(), "{path}");
        own
    });
    assert_eq!(prometheus, zabbix);
}

#[test]
fn a_witness_with_handoff_copies_has_a_forecast() {
    let mut status = three();
    status.cluster.nodes[2].without_data = true;
    status.cluster.copies.get_or_insert_default().synced = 2;
    report_of(&mut status, 2).chunks_full_in_s = Some(600);
    let forecast = r#"witness_full_in_seconds{node="pi-3"} 600"#;
    let metrics = metrics::render(&status);
    assert!(metrics.contains(r#"node_keeps_data{node="pi-3"} 0"#) && !metrics.contains(forecast));
    switch_off(&mut status, 1);
    assert!(metrics::render(&status).contains(forecast));
    let page = page::render(&status, 0);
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
    let cache = StatusCache::new(move |_| {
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
    let get = || Arc::clone(&cache).get(cache::WebView::Page);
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

use bramble_base::human::{DAY_S, HOUR_S};

use super::*;
use crate::testing::{add_sites, report_of, three};
use crate::web::axis::TimeAxis;
use crate::web::example::{example, fill_volumes, grow, lose};

const VOLUMES: [&str; 3] = ["zabbix_db", "web", "mail"];

#[track_caller]
fn assert_shows(page: &str, texts: &[&str]) {
    for text in texts {
        assert!(page.contains(text), "{text}\n{page}");
    }
}

#[test]
#[ignore = "writes pages into target/screenshots, for work on the layout"]
#[expect(clippy::disallowed_methods, reason = "files of a test")]
fn write_example_pages() {
    let write = |name: &str, status: &Status| {
        std::fs::create_dir_all("../../../target/screenshots").unwrap();
        std::fs::write(
            format!("../../../target/screenshots/{name}.html"),
            render(status, 0),
        )
        .unwrap();
    };
    let mut status = example(&VOLUMES);
    write("OK", &status);
    lose(&mut status, 2, 5 * HOUR_S);
    write("LOOK", &status);
    lose(&mut status, 1, 3 * DAY_S);
    (status.cluster.quorum, status.cluster.free_bytes) = (false, None);
    status.cluster.waiting_for = Some(String::new());
    write("ACT", &status);
    let mut status = example(&["wordpress_database", &"0123abcd".repeat(8), "web"]);
    grow(&mut status, 12);
    fill_volumes(&mut status);
    write("large", &status);
}

#[test]
fn the_page_answers_three_questions() {
    let texts = [
        "zabbix_db causes 93 % of the syncs",
        "holds 11 GiB, and 38 GiB more fit",
        "other programs 3.5 GiB",
        "+1.5 GiB in 7 days",
        "pi-3 lost power 2 times",
        "removed the volume shop",
    ];
    assert_shows(&render(&example(&VOLUMES), 0), &texts);
}

#[test]
fn missing_details_have_a_reason() {
    assert_shows(
        &render(&three(), 0),
        &["No node reports its load", "has no figures"],
    );
}

#[test]
fn the_page_lists_each_service_without_its_paths() {
    let mut status = three();
    add_sites(&mut status);
    let page = render(&status, 0);
    assert_shows(
        &page,
        &["<td>db<td>runs<td>pi-2<td>on Bramble</table>", "Backups are off"],
    );
    assert!(!page.contains("nothing to do") && !page.contains("/mnt/cluster/db"));
}

#[test]
fn times_are_local() {
    let status = example(&VOLUMES);
    // Noon was 3 hours and 20 minutes ago, which is 13.9 % of a day.
    let noon = "x='86.1%' y='100%' dy=16>12:00<";
    assert_shows(
        &render(&status, 3600),
        &["Mon 28 Dec, 15:20:00 <small>UTC+01:00", noon, "25 Dec, 04:00"],
    );
    assert_shows(&render(&status, -12_600), &["10:50:00 <small>UTC-03:30"]);
}

#[test]
fn a_dead_node_keeps_its_address_and_its_charts() {
    for age_s in [60, 3 * DAY_S] {
        let mut status = example(&VOLUMES);
        lose(&mut status, 2, age_s);
        let page = render(&status, 0);
        assert_shows(&page, &["bramble token", "192.0.2.3:7400"]);
        assert_eq!(page.matches("pi-3</title><path d='M").count(), 3);
        assert_eq!(page.contains("pi-3 <small>until 25 Dec, 14:20"), age_s > DAY_S);
    }
}

#[test]
fn a_pause_leaves_a_gap_even_with_a_wrong_clock() {
    let positions = |ends_s: [Option<i64>; 2]| {
        let mut status = example(&[]);
        let samples = &mut report_of(&mut status, 0).wear.samples;
        samples.truncate(2);
        [samples[0].end_s, samples[1].end_s] = ends_s;
        let line = ChartLine::of(0, &status.cluster.nodes[0]).unwrap();
        let points = chart::SYNC_TIME.points(&line, &TimeAxis::covering(status.at_s, 4 * HOUR_S));
        Vec::from_iter(points.into_iter().map(|point| Some(point?.0)))
    };
    assert_eq!(positions([Some(0), Some(9000)]), [Some(937), None, Some(312)]);
    assert_eq!(
        positions([Some(i64::MIN), Some(i64::MAX)]),
        [Some(937), None, None]
    );
    for without_pause in [[Some(0), Some(1800)], [Some(9000), Some(0)], [None, None]] {
        assert_eq!(positions(without_pause), [Some(937), Some(812)]);
    }
}

#[test]
fn the_page_stays_small() {
    for (nodes, volumes, bytes_max) in [(3, 10, 26_000), (3, 1000, 29_000), (12, 1000, 56_000)] {
        let mut status = example(&vec!["wordpress_database"; volumes]);
        fill_volumes(&mut status);
        grow(&mut status, nodes);
        status.alerts.events = vec![status.alerts.events[0].clone(); 100];
        let page = render(&status, 0);
        println!("{nodes} nodes, {volumes} volumes: {} bytes", page.len());
        assert!(page.len() <= bytes_max);
        assert_eq!(page.contains("lists 980 more"), volumes == 1000);
    }
}

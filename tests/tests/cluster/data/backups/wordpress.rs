//! Measures what a nightly backup costs a real WordPress, and how long the site takes to come back.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Node, Options, assert_in_time, brief_or_full, figure, wait_for};

use super::{PATIENCE, admin, listing, switch_on, time_in, write_tree};
use bramble_tests::wordpress::{SITE_NODE, Site, packages, publish};

const PAGE_INTERVAL: Duration = Duration::from_millis(333);
const BEFORE: &str = "before the run";
const AFTER: &str = "after the run";
const AFTER_TIME: Duration = Duration::from_secs(60);

/// Requests pages before, during and after a nightly run, and prints their times for each step of the run.
fn visit_during_backup(cluster: &Cluster, site: &Site<'_>) {
    let mut steps: BTreeMap<String, (Duration, Vec<Duration>)> = BTreeMap::new();
    cluster.nodes().iter().for_each(Node::reset_rss_peak);
    let began = Instant::now();
    while steps.get(AFTER).is_none_or(|(total, _)| *total < AFTER_TIME) {
        let round = Instant::now();
        let status = cluster.node(0).status().0;
        let step = match status["backups"]["step"].as_str() {
            Some(step) => step.to_owned(),
            None if steps.len() > 1 => AFTER.to_owned(),
            None => BEFORE.to_owned(),
        };
        assert_in_time!(step != BEFORE || began.elapsed() < PATIENCE, "no run begins");
        let asked = Instant::now();
        site.wait_for_page();
        let (total, pages) = steps.entry(step).or_default();
        pages.push(asked.elapsed());
        std::thread::sleep(PAGE_INTERVAL.saturating_sub(round.elapsed()));
        *total += round.elapsed();
    }
    for (step, (total, pages)) in &mut steps {
        pages.sort();
        figure::time(step, *total);
        figure::time(format!("p95 of a page, {step}"), pages[pages.len() * 95 / 100]);
    }
    let peak_bytes = cluster.nodes().iter().map(Node::rss_peak_bytes).max().unwrap();
    figure::memory("largest daemon", peak_bytes);
    assert!(steps.contains_key("saving files"));
}

#[test]
#[ignore = "takes minutes, and needs php-cli, php-mysql and the packages of WordPress"]
fn a_wordpress_is_saved_at_night_and_comes_back() {
    let (packages, files) = (packages(), brief_or_full(10_000, 100_000));
    let cluster = Cluster::own("backup-wordpress", Options::with_servers());
    let (node, root) = (cluster.node(0), cluster.node(SITE_NODE).path("volumes/web"));
    for volume in ["files", "web"] {
        admin(node, &format!("volume create {volume}"), true);
    }
    write_tree(&node.path("volumes/files"), files, 1);
    let site = Site::install(&cluster, &root, &packages, 2);
    let repository = switch_on(&cluster, node);
    admin(node, "backup now", true);

    write_tree(&node.path("volumes/files"), files, 100);
    let posts: Vec<u32> = (1..=20).collect();
    assert!(posts.iter().all(|number| publish(&cluster, *number)));
    let html = listing(&root.join("html"));
    admin(cluster.node(SITE_NODE), "volume snapshot web good", true);
    let at = time_in("60 seconds");
    admin(
        node,
        &format!("backup to {} --at {at}", repository.display()),
        true,
    );
    visit_during_backup(&cluster, &site);
    drop(site);

    for command in ["volume restore web good", "backup restore web"] {
        admin(node, "volume rm web --purge --force", true);
        wait_for("the removal", PATIENCE, || (!root.exists()).then_some(()));
        let began = Instant::now();
        admin(node, command, true);
        let site = Site::start(&cluster, &root);
        site.wait_for_page();
        figure::time(format!("`{command}`, until the first page"), began.elapsed());
        site.assert_has(&posts);
        assert_eq!(listing(&root.join("html")), html);
    }
}

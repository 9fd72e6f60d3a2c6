//! A node whose log lags behind that of the others.

use std::time::Duration;

use bramble_write_behind::WriteBehindOptions;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::leases::{LocalLeader, leased_vfs, node_with};
use super::*;

/// One node syncs a file five times a second for a minute. Another one applies the log `lag` later, and keeps reading
/// the file. Returns the longest write, and the reads that have ended meanwhile.
async fn share_with_a_lagging_reader(lag: Duration) -> (Duration, usize) {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let (mut applied, (late, late_applied)) = (cluster.store().applied(), watch::channel(0));
    tokio::spawn(async move {
        while applied.changed().await.is_ok() {
            let (late, index) = (late.clone(), *applied.borrow());
            tokio::spawn(async move {
                sleep(lag).await;
                late.send_modify(|last| *last = index.max(*last));
            });
        }
    });
    let (options, clock) = (WriteBehindOptions::default(), leases::TokioClock::start());
    let (_, slow) = node_with(&cluster, &leader, small_limits(), options, clock, late_applied);
    let good = leased_vfs(&cluster, &leader, small_limits());
    let ino = file(&good, "page").await;
    let (mut longest, mut reads, end) = (Duration::ZERO, 0, Instant::now() + Duration::from_secs(60));
    let writer = async {
        while Instant::now() < end {
            let begun = Instant::now();
            write(&good, ino, 0, b"text").await;
            good.sync(ino, None).await.unwrap();
            longest = longest.max(begun.elapsed());
            sleep(Duration::from_millis(200)).await;
        }
    };
    let reader = async {
        loop {
            sleep(Duration::from_millis(500)).await;
            stat(&slow, ino).await;
            reads += 1;
        }
    };
    tokio::select! {
        () = writer => {}
        () = reader => {}
    }
    let late_read = tokio::time::timeout(3 * lag, read_all(&slow, ino)).await;
    assert_eq!(late_read.expect("the file is at rest")[..], *b"text");
    (longest, reads)
}

#[tokio::test(start_paused = true)]
async fn no_writer_waits_for_the_log_of_a_reader() {
    let (longest, _) = share_with_a_lagging_reader(Duration::from_secs(20)).await;
    assert!(longest < Duration::from_secs(2), "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_lags_a_little_does_not_starve() {
    let (longest, reads) = share_with_a_lagging_reader(Duration::from_secs(2)).await;
    assert!(
        reads >= 10 && longest < Duration::from_secs(3),
        "{reads}, {longest:?}"
    );
}

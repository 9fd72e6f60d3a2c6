//! Node 1 reads from three modelled devices, in paused time.

use std::cell::Cell;

use futures::{FutureExt as _, StreamExt as _};

use super::*;

const PAGE: u32 = 16 << 10;
const PART: u32 = 256 << 10;
/// MiB per second.
const STICK: f64 = 20.0;
const CARD: f64 = 40.0;
const SSD: f64 = 400.0;
const GIGABIT: f64 = 110.0;

/// A device or link that serves one read after the other.
struct Pipe {
    mib_per_s: Cell<f64>,
    free_at: Cell<Instant>,
    longest_wait: Cell<Duration>,
    reads: Cell<u32>,
}

impl Pipe {
    fn new(mib_per_s: f64) -> Self {
        Self {
            mib_per_s: mib_per_s.into(),
            free_at: Instant::now().into(),
            longest_wait: Cell::default(),
            reads: Cell::default(),
        }
    }

    async fn pass(&self, bytes: u64) {
        let time = Duration::from_secs_f64(bytes as f64 / f64::from(1 << 20) / self.mib_per_s.get());
        let end = self.free_at.get().max(Instant::now()) + time;
        self.free_at.set(end);
        self.reads.update(|reads| reads + 1);
        self.longest_wait.update(|wait| wait.max(end - Instant::now()));
        // Timers round up to a millisecond.
        tokio::time::sleep_until(end - Duration::from_micros(500)).await;
    }
}

struct Model {
    balancer: Balancer,
    devices: [Pipe; 3],
    link: Pipe,
    is_committing: Cell<bool>,
    applied: Cell<u64>,
}

impl Model {
    fn new(devices: [f64; 3], link: f64) -> Self {
        Self {
            balancer: Balancer::new(1),
            devices: devices.map(Pipe::new),
            link: Pipe::new(link),
            is_committing: Cell::default(),
            applied: Cell::default(),
        }
    }

    async fn choose(&self, len: u32, urgency: Urgency) -> QueuedRead<'_> {
        let among = Candidates {
            nearest: 1,
            others: vec![2, 3],
        };
        self.applied
            .update(|index| index + u64::from(self.is_committing.get()));
        self.balancer
            .choose(&among, len, urgency, || self.applied.get())
            .await
    }

    /// Returns the rate as a multiple of the local device's, and each device's share of 1,000 reads.
    async fn run(&self, jobs: usize, len: u32, urgency: Urgency) -> (f64, [u32; 3]) {
        let started = Instant::now();
        let read = |_| async move {
            let queued = self.choose(len, urgency).await;
            self.devices[queued.node as usize - 1].pass(work_bytes(len)).await;
            if queued.node != 1 {
                self.link.pass(len.into()).await;
            }
            queued.finish(ReadOutcome::Delivered);
        };
        futures::stream::iter(0..1000)
            .map(read)
            .buffered(jobs)
            .count()
            .await;
        let mib_per_s =
            1000.0 * work_bytes(len) as f64 / f64::from(1 << 20) / started.elapsed().as_secs_f64();
        let reads = self.devices.each_ref().map(|device| device.reads.take());
        (mib_per_s / self.devices[0].mib_per_s.get(), reads)
    }

    async fn scan(&self) -> (f64, [u32; 3]) {
        self.run(32, PART, Urgency::Ahead).await
    }
}

#[tokio::test(start_paused = true)]
async fn three_sticks_share_the_work_with_short_queues() {
    let model = Model::new([STICK; 3], GIGABIT);
    let (sequential, random) = (model.scan().await, model.run(8, PAGE, Urgency::Now).await);
    assert!(sequential.0 > 2.8 && random.0 > 2.4, "{sequential:?} {random:?}");
    assert!(
        model
            .devices
            .iter()
            .all(|device| device.longest_wait.get() <= QUEUE_TIME_MAX)
    );
}

#[tokio::test(start_paused = true)]
async fn an_idle_local_stick_wins_against_sticks_and_loses_against_an_ssd() {
    for (last, winner) in [(STICK, 0), (SSD, 2)] {
        let (_, reads) = Model::new([STICK, STICK, last], GIGABIT)
            .run(1, PART, Urgency::Now)
            .await;
        assert!(reads[winner] > 950, "{reads:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_slow_device_with_a_cold_cache_needs_help() {
    for (local, is_slow) in [(SSD, false), (STICK, true)] {
        let model = Model::new([local, STICK, STICK], GIGABIT);
        model.run(2, PART, Urgency::Now).await;
        assert_eq!(model.balancer.is_local_slow(), is_slow);
        (0..128).for_each(|_| model.balancer.count_cache_hit(1 << 20));
        assert!(!model.balancer.is_local_slow());
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_causes_no_loss() {
    for (link, gain_min) in [(11.0, 1.3), (1.1, 0.97)] {
        let (gain, reads) = Model::new([STICK; 3], link).scan().await;
        assert!(gain > gain_min, "{link}: {gain} {reads:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_node_is_avoided_until_it_recovers() {
    let model = Model::new([STICK, STICK / 10.0, STICK], GIGABIT);
    let (gain, reads) = model.scan().await;
    assert!(gain > 1.9 && reads[1] < 10, "{gain} {reads:?}");
    model.devices[1].mib_per_s.set(STICK);
    assert!(model.scan().await.1[1] > 150);
}

#[tokio::test(start_paused = true)]
async fn beside_syncs_other_nodes_get_one_brief_read_at_a_time() {
    let model = Model::new([CARD, CARD, STICK / 2.0], GIGABIT);
    model.is_committing.set(true);
    assert_eq!(model.scan().await.1, [1000, 0, 0]);
    let (_, reads) = model.run(8, PAGE, Urgency::Now).await;
    assert!(reads[1] > 200 && reads[2] < 3, "{reads:?}");
    assert!(model.devices[1].longest_wait.get() < Duration::from_millis(3));
    model.is_committing.set(false);
    tokio::time::sleep(SYNCS_LIKELY_FOR).await;
    assert!(model.scan().await.0 > 2.0);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_program_overtakes_read_ahead() {
    let model = Model::new([STICK; 3], GIGABIT);
    let urgent = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let started = Instant::now();
        drop(model.choose(PAGE, Urgency::Now).await);
        assert_eq!(started.elapsed(), Duration::ZERO);
    };
    tokio::join!(model.scan(), urgent);
}

#[tokio::test(start_paused = true)]
async fn failing_nodes_are_asked_less_and_less_often() {
    let model = Model::new([STICK; 3], GIGABIT);
    let mut failures = 0;
    for _ in 0..6000 {
        let queued = model.choose(PAGE, Urgency::Now).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
        let is_local = queued.node == 1;
        failures += u32::from(!is_local);
        queued.finish(if is_local {
            ReadOutcome::Delivered
        } else {
            ReadOutcome::Failed
        });
    }
    assert_eq!(failures, 2 * 7, "in a minute");
}

#[tokio::test(start_paused = true)]
async fn full_queues_do_not_starve_read_ahead() {
    let model = Model::new([STICK; 3], GIGABIT);
    let _random = futures::future::join_all((0..20).map(|_| model.choose(PAGE, Urgency::Now))).await;
    let [first, second] = [(); 2].map(|()| model.choose(PART, Urgency::Ahead).now_or_never());
    assert!(first.is_some() && second.is_none());
}

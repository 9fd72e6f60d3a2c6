//! A small operating system for all hosts of the cluster.
//!
//! This program defines the functions of the C library that wait, tell the time, or communicate ([`calls`]). So the
//! daemons, tokio and the standard library run unchanged. Their threads take [`turns`], and the seed decides
//! the order. When all threads wait, the clock jumps to the next timer.

mod calls;
mod descriptors;
mod hosts;
mod network;
mod sockets;
mod stacks;
mod threads;
mod turns;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

pub use self::descriptors::{CharacterDevice, open_device};
pub use self::hosts::{
    HostId, HostSettings, boot, has_power, host_address, host_time, jump_wall_clock, power_off,
};
pub use self::network::{Link, reset_connections, set_link};
pub use self::threads::{
    ProcessId, ThreadId, count_line, current_thread, die_after_calls, die_after_lines, exit, kill, note_io,
    set_paused, set_renaming, spare, spawn_process, wait, wait_for_exit, wake,
};

/// An error number of the C library.
pub type Errno = i32;

thread_local! {
    /// `None` outside the simulation, and while this module works. Calls then go to the real C library.
    static CURRENT: Cell<Option<ThreadId>> = const { Cell::new(None) };
}

static WORLD: Mutex<Option<World>> = Mutex::new(None);

struct World {
    /// Time since the start of the simulation. Each host has clocks of its own.
    now: Duration,
    rng: SmallRng,
    /// By their time, and then in the order of their creation.
    timers: BTreeMap<TimerKey, Timer>,
    timers_created: u64,
    threads: threads::Threads,
    hosts: Vec<hosts::Host>,
    descriptors: descriptors::Descriptors,
    network: network::Network,
    traffic: Traffic,
}

type TimerKey = (Duration, u64);

enum Timer {
    Wake(ThreadId),
    Transmit(descriptors::ObjectId),
    Arrive(descriptors::ObjectId),
    ProbeConnections,
}

/// Everything that was sent through the network and to the kernels. Equal runs have equal values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Traffic {
    pub messages: u64,
    /// Covers the time and the bytes of each message.
    pub digest: u64,
}

impl World {
    fn set_timer(&mut self, at: Duration, timer: Timer) -> TimerKey {
        self.timers_created += 1;
        let key = (at, self.timers_created);
        self.timers.insert(key, timer);
        key
    }

    /// Runs the timers that are due.
    fn run_timers(&mut self) {
        while let Some(first) = self
            .timers
            .first_entry()
            .filter(|first| first.key().0 <= self.now)
        {
            match first.remove() {
                Timer::Wake(thread) => self.end_sleep(thread),
                Timer::Transmit(socket) => self.transmit(socket),
                Timer::Arrive(socket) => self.arrive(socket),
                Timer::ProbeConnections => self.probe_connections(),
            }
        }
    }

    fn note_message(&mut self, bytes: &[u8]) {
        let message = u64::from(crc32fast::hash(bytes)) ^ (self.now.as_nanos() as u64).rotate_left(32);
        self.traffic.messages += 1;
        self.traffic.digest = (self.traffic.digest ^ message)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(29);
    }
}

/// Runs `work` for the current thread. `work` must not wait.
fn with_world<T>(work: impl FnOnce(&mut World, ThreadId) -> T) -> T {
    let me = CURRENT.take().expect("this thread belongs to the simulation");
    let mut world = WORLD.lock().unwrap_or_else(PoisonError::into_inner);
    let result = work(world.as_mut().expect("the simulation has begun"), me);
    drop(world);
    CURRENT.set(Some(me));
    result
}

/// Makes this thread the first one of the simulation. It and its children belong to no host, and see exact time.
pub fn enter(seed: u64, uses_real_threads: bool) {
    calls::prepare_process();
    turns::prepare(uses_real_threads);
    let mut world = World {
        now: Duration::from_secs(1),
        rng: SmallRng::seed_from_u64(seed),
        timers: BTreeMap::new(),
        timers_created: 0,
        threads: threads::Threads::new(),
        hosts: Vec::new(),
        descriptors: descriptors::Descriptors::default(),
        network: network::Network::default(),
        traffic: Traffic::default(),
    };
    world.probe_connections();
    *WORLD.lock().unwrap_or_else(PoisonError::into_inner) = Some(world);
    CURRENT.set(Some(threads::FIRST_THREAD));
    calls::register_with_parking_lot();
}

/// Gives this thread the real C library back. No other thread runs afterwards.
pub fn leave() {
    CURRENT.set(None);
}

pub fn is_inside() -> bool {
    CURRENT.get().is_some()
}

/// Time since the start of the simulation.
pub fn now() -> Duration {
    with_world(|world, _| world.now)
}

/// The host of the current thread.
pub fn current_host() -> Option<HostId> {
    with_world(|world, me| world.process_of(me).host)
}

pub fn traffic() -> Traffic {
    with_world(|world, _| world.traffic)
}

/// Draws from the random numbers of the simulation.
pub fn random<T>(draw: impl FnOnce(&mut SmallRng) -> T) -> T {
    with_world(|world, _| draw(&mut world.rng))
}

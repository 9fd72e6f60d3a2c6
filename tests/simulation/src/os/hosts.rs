//! Machines, with their power and their clocks.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use super::{ThreadId, World, with_world};

pub type HostId = usize;

/// The wall clock at the start of the simulation, in seconds since 1970.
const WALL_START_S: i64 = 1_800_000_000;
/// The monotonic clock when a host has booted.
const BOOT_TIME: Duration = Duration::from_secs(20);

/// What may differ between two boots.
#[derive(Debug, Clone, Copy)]
pub struct HostSettings {
    /// How much too fast the clocks run, in millionths.
    pub drift_ppm: i64,
    /// As `uname -r` prints it.
    pub kernel_release: &'static str,
}

pub(super) struct Host {
    pub(super) has_power: bool,
    pub(super) settings: HostSettings,
    /// By the simulation's clock.
    booted_at: Duration,
    wall_offset_s: i64,
}

impl Host {
    fn rate_ppm(&self) -> u128 {
        (1_000_000 + self.settings.drift_ppm).unsigned_abs().into()
    }

    fn monotonic(&self, now: Duration) -> Duration {
        BOOT_TIME + nanoseconds((now - self.booted_at).as_nanos() * self.rate_ppm() / 1_000_000)
    }
}

fn nanoseconds(count: u128) -> Duration {
    Duration::from_nanos(u64::try_from(count).unwrap_or(u64::MAX))
}

impl World {
    pub(super) fn host_of(&self, thread: ThreadId) -> Option<&Host> {
        self.process_of(thread).host.map(|host| &self.hosts[host])
    }

    pub(super) fn monotonic(&self, thread: ThreadId) -> Duration {
        self.host_of(thread)
            .map_or(self.now, |host| host.monotonic(self.now))
    }

    pub(super) fn wall(&self, thread: ThreadId) -> Duration {
        let offset_s = self.host_of(thread).map_or(0, |host| host.wall_offset_s);
        self.now + Duration::from_secs((WALL_START_S + offset_s).max(0).unsigned_abs())
    }

    /// The time of the simulation at which `time` has passed on the clock of `thread`.
    pub(super) fn after(&self, thread: ThreadId, time: Duration) -> Duration {
        let rate_ppm = self.host_of(thread).map_or(1_000_000, Host::rate_ppm);
        self.now + nanoseconds((time.as_nanos() * 1_000_000).div_ceil(rate_ppm))
    }
}

/// Powers a host on. Hosts must first boot in the order of their numbers.
pub fn boot(host: HostId, settings: HostSettings) {
    with_world(|world, _| {
        let booted = Host {
            has_power: true,
            settings,
            booted_at: world.now,
            wall_offset_s: 0,
        };
        match world.hosts.get_mut(host) {
            Some(earlier) => *earlier = booted,
            None => world.hosts.push(booted),
        }
    });
}

/// Ends all processes of a host. Their peers get no notice.
pub fn power_off(host: HostId) {
    with_world(|world, _| {
        world.hosts[host].has_power = false;
        world.drop_sockets_of(host);
        for id in 0..world.threads.processes.len() {
            let process = &world.threads.processes[id];
            if process.host == Some(host) && !process.is_dead {
                world.kill(id);
            }
        }
    });
}

pub fn jump_wall_clock(host: HostId, seconds: i64) {
    with_world(|world, _| world.hosts[host].wall_offset_s += seconds);
}

/// The monotonic clock of a host.
pub fn host_time(host: HostId) -> Duration {
    with_world(|world, _| world.hosts[host].monotonic(world.now))
}

/// An address for documentation (RFC 5737). No real socket ever uses it.
pub fn host_address(host: HostId) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, host as u8 + 1).into()
}

impl World {
    pub(super) fn host_at(&self, address: IpAddr) -> Option<HostId> {
        (0..self.hosts.len()).find(|host| host_address(*host) == address)
    }
}

pub fn has_power(host: HostId) -> bool {
    with_world(|world, _| world.hosts[host].has_power)
}

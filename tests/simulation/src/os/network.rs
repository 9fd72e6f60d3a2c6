//! The links between hosts, and what TCP makes of them.
//!
//! A lost packet delays its connection, and lets other connections overtake it. A message is lost only with its
//! connection. The nodes then send it again, so it may arrive twice.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use rand::RngExt as _;

use super::descriptors::ObjectId;
use super::sockets::{Socket, SocketState};
use super::{HostId, Timer, World, with_world};

const LATENCY_US: Range<u64> = 100..600;
/// Bytes that arrive at once. With the latency, this gives about the rate of a gigabit link.
const BURST_BYTES: usize = 48 << 10;
/// The same for a slow link, so that its connections take turns.
const SLOW_BURST_BYTES: usize = 8 << 10;
/// TCP waits this long before it repeats a packet, and twice as long each further time.
const RETRY_TIME: Duration = Duration::from_millis(200);
const CONNECT_RETRY_TIME: Duration = Duration::from_secs(1);
/// The socket options of the nodes end a connection after this silence.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// One direction between two hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Link {
    #[default]
    Good,
    /// Loses a share of the packets, and delays the others.
    Bad {
        lost_percent: u32,
        delay_ms_max: u64,
    },
    /// Carries the bytes of all connections from and to `host` one after the other, in each direction.
    Slow {
        host: HostId,
        bytes_per_s: u32,
    },
    /// Delays each packet by this time, and keeps its rate.
    Late(Duration),
    Cut,
    /// A firewall answers each packet with a reset.
    Rejecting,
}

#[derive(Default)]
pub(super) struct Network {
    /// Each link, and the packets that its state has affected.
    links: BTreeMap<(HostId, HostId), (Link, u64)>,
    /// When the queue of a slow link is empty, by its host and whether that host sends.
    idle_at: BTreeMap<(HostId, bool), Duration>,
}

/// What becomes of a packet.
#[derive(PartialEq, Eq)]
enum PacketFate {
    Arrives,
    Lost,
    Rejected,
}

impl World {
    fn fate(&mut self, from: HostId, to: HostId) -> PacketFate {
        if !self.hosts[to].has_power {
            return PacketFate::Lost;
        }
        let Some((link, affected)) = self.network.links.get_mut(&(from, to)) else {
            return PacketFate::Arrives;
        };
        *affected += 1;
        match *link {
            Link::Bad { lost_percent, .. } if self.rng.random_ratio(lost_percent, 100) => PacketFate::Lost,
            Link::Good | Link::Bad { .. } | Link::Slow { .. } | Link::Late(_) => PacketFate::Arrives,
            Link::Cut => PacketFate::Lost,
            Link::Rejecting => PacketFate::Rejected,
        }
    }

    /// The fate of a packet that needs an answer.
    fn fate_both_ways(&mut self, from: HostId, to: HostId) -> PacketFate {
        match self.fate(from, to) {
            PacketFate::Arrives if self.fate(to, from) != PacketFate::Arrives => PacketFate::Lost,
            fate => fate,
        }
    }

    pub(super) fn start_transmission(&mut self, id: ObjectId) {
        let Some(socket) = self.socket(id).filter(|socket| !socket.is_transmitting) else {
            return;
        };
        socket.is_transmitting = true;
        let (way, unsent_bytes) = ((socket.host, socket.peer.0), socket.unsent.len());
        socket.burst_bytes = BURST_BYTES;
        let latency_us = match self.network.links.get(&way) {
            Some(&(Link::Slow { host, bytes_per_s }, _)) => {
                let bytes = unsent_bytes.clamp(1, SLOW_BURST_BYTES);
                self.socket(id).expect("it was just read").burst_bytes = bytes;
                let idle_at = self.network.idle_at.entry((host, host == way.0)).or_default();
                *idle_at = self.now.max(*idle_at) + Duration::from_secs(bytes as u64) / bytes_per_s;
                (*idle_at - self.now).as_micros() as u64 + LATENCY_US.start
            }
            Some((Link::Bad { delay_ms_max, .. }, _)) => self.rng.random_range(0..=delay_ms_max * 1000),
            _ if way.0 == way.1 => 0,
            _ => self.rng.random_range(LATENCY_US),
        };
        self.set_timer(self.now + Duration::from_micros(latency_us), Timer::Transmit(id));
    }

    pub(super) fn transmit(&mut self, id: ObjectId) {
        let Some(socket) = self.socket(id) else { return };
        socket.is_transmitting = false;
        let (from, to) = (socket.host, socket.peer.0);
        match socket.state {
            SocketState::Connecting => match self.fate_both_ways(from, to) {
                PacketFate::Arrives => self.establish(id),
                PacketFate::Lost => self.retry(id, CONNECT_RETRY_TIME),
                PacketFate::Rejected => self.fail_socket(id, libc::ECONNREFUSED),
            },
            SocketState::Connected(peer) => match self.fate(from, to) {
                PacketFate::Arrives if self.is_receiving(peer) => self.deliver(id, peer),
                PacketFate::Arrives if self.fate(to, from) != PacketFate::Arrives => {
                    self.retry(id, RETRY_TIME)
                }
                PacketFate::Lost => self.retry(id, RETRY_TIME),
                PacketFate::Arrives | PacketFate::Rejected => self.fail_socket(id, libc::ECONNRESET),
            },
            _ => {}
        }
    }

    fn is_receiving(&mut self, id: ObjectId) -> bool {
        self.socket(id)
            .is_some_and(|socket| matches!(socket.state, SocketState::Connected(_)))
    }

    fn retry(&mut self, id: ObjectId, first_wait: Duration) {
        let socket = self.socket(id).expect("it has just sent a packet");
        let wait = first_wait * (1 << socket.retries.min(6));
        (socket.is_transmitting, socket.retries) = (true, socket.retries + 1);
        self.set_timer(self.now + wait, Timer::Transmit(id));
    }

    fn establish(&mut self, id: ObjectId) {
        let socket = &self.descriptors.sockets[&id];
        let (caller, endpoint) = ((socket.host, socket.port), socket.peer);
        let Some(listener) = self.listener_at(endpoint) else {
            return self.fail_socket(id, libc::ECONNREFUSED);
        };
        let accepted = self.descriptors.new_id();
        let mut other = Socket::default();
        (other.state, (other.host, other.port), other.peer) = (SocketState::Connected(id), endpoint, caller);
        self.descriptors.sockets.insert(accepted, other);
        let socket = self.socket(id).expect("it was just read");
        (socket.state, socket.retries) = (SocketState::Connected(accepted), 0);
        if let Some(SocketState::Listening(callers)) = self.socket(listener).map(|socket| &mut socket.state) {
            callers.push_back(accepted);
        }
        self.socket_changed(id);
        self.socket_changed(listener);
    }

    fn deliver(&mut self, id: ObjectId, peer: ObjectId) {
        let socket = self.socket(id).expect("it has just sent a packet");
        socket.retries = 0;
        let way = (socket.host, socket.peer.0);
        let mut bytes = vec![0; socket.unsent.len().min(socket.burst_bytes)];
        std::io::Read::read_exact(&mut socket.unsent, &mut bytes).expect("the bytes are there");
        let is_last = socket.unsent.is_empty() && socket.is_shut_down;
        if !socket.unsent.is_empty() {
            self.start_transmission(id);
        } else if socket.is_closed {
            self.descriptors.sockets.remove(&id);
        }
        let receiver = self.socket(peer).expect("it is receiving");
        receiver.arriving.push_back((bytes, is_last));
        match self.network.links.get(&way) {
            Some(&(Link::Late(delay), _)) => _ = self.set_timer(self.now + delay, Timer::Arrive(peer)),
            _ => self.arrive(peer),
        }
    }

    pub(super) fn arrive(&mut self, id: ObjectId) {
        if let Some(receiver) = self.socket(id)
            && let Some((bytes, is_last)) = receiver.arriving.pop_front()
        {
            receiver.received.extend(&bytes);
            receiver.has_received_all |= is_last;
            self.socket_changed(id);
        }
    }

    /// Sends the keep-alive probes of TCP.
    pub(super) fn probe_connections(&mut self) {
        self.set_timer(self.now + PROBE_INTERVAL, Timer::ProbeConnections);
        for (id, from, to, peer) in self.connections() {
            let (fate, is_known, now) = (self.fate_both_ways(from, to), self.is_receiving(peer), self.now);
            let socket = self.socket(id).expect("probes remove no other socket");
            match fate {
                PacketFate::Arrives if is_known => socket.silent_since = None,
                PacketFate::Lost if now - *socket.silent_since.get_or_insert(now) < SILENCE_MAX => {}
                PacketFate::Lost => self.fail_socket(id, libc::ETIMEDOUT),
                // The owner may still read what the peer sent before it closed the connection.
                PacketFate::Arrives if socket.has_received_all => {}
                PacketFate::Arrives | PacketFate::Rejected => self.fail_socket(id, libc::ECONNRESET),
            }
        }
    }

    /// Each socket with a connection to another host: its id, its host, and the host and id of its peer.
    fn connections(&self) -> Vec<(ObjectId, HostId, HostId, ObjectId)> {
        let connection = |(id, socket): (&ObjectId, &Socket)| match socket.state {
            SocketState::Connected(peer) if socket.host != socket.peer.0 => {
                Some((*id, socket.host, socket.peer.0, peer))
            }
            _ => None,
        };
        self.descriptors.sockets.iter().filter_map(connection).collect()
    }
}

/// Changes one direction of a link. Returns the number of packets that met its earlier state, if that was a fault.
pub fn set_link(from: HostId, to: HostId, link: Link) -> u64 {
    with_world(|world, _| {
        let earlier = match link {
            Link::Good => world.network.links.remove(&(from, to)),
            _ => world.network.links.insert((from, to), (link, 0)),
        };
        earlier.map_or(0, |(_, affected)| affected)
    })
}

/// Resets about half of the sockets of all connections between hosts. Returns their number.
pub fn reset_connections() -> usize {
    with_world(|world, _| {
        let mut connections = world.connections();
        connections.retain(|_| world.rng.random_bool(0.5));
        for (id, ..) in &connections {
            world.fail_socket(*id, libc::ECONNRESET);
        }
        connections.len()
    })
}

//! Stream sockets, as their owners see them. [`super::network`] moves the bytes between them.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::time::Duration;

use super::descriptors::{Object, ObjectId};
use super::{Errno, HostId, ThreadId, World, host_address};

/// Bytes that may be on their way and unread, before the sender must wait.
const WINDOW_BYTES: usize = 1 << 20;
/// Stands for the path of a Unix socket. A host has only one: that of its daemon.
pub(super) const CONTROL_PORT: u16 = 1;

#[derive(Default)]
pub(super) enum SocketState {
    #[default]
    New,
    Listening(VecDeque<ObjectId>),
    Connecting,
    Connected(ObjectId),
    /// The connection has ended. The error is reported once.
    Failed(Option<Errno>),
}

#[derive(Default)]
pub(super) struct Socket {
    pub(super) state: SocketState,
    pub(super) host: HostId,
    pub(super) port: u16,
    pub(super) peer: (HostId, u16),
    pub(super) received: VecDeque<u8>,
    /// Bytes on their way through a late link, each with whether they are the last.
    pub(super) arriving: VecDeque<(Vec<u8>, bool)>,
    /// The peer sends nothing more.
    pub(super) has_received_all: bool,
    pub(super) unsent: VecDeque<u8>,
    pub(super) is_shut_down: bool,
    /// No descriptor is left.
    pub(super) is_closed: bool,
    /// A timer will transmit the unsent bytes.
    pub(super) is_transmitting: bool,
    /// That timer moves at most these bytes.
    pub(super) burst_bytes: usize,
    /// Failed transmissions in a row.
    pub(super) retries: u32,
    pub(super) silent_since: Option<Duration>,
    wants_room: bool,
    /// For a blocking socket: the threads that wait for bytes.
    readers: Option<Vec<ThreadId>>,
}

impl World {
    pub(super) fn socket(&mut self, id: ObjectId) -> Option<&mut Socket> {
        self.descriptors.sockets.get_mut(&id)
    }

    pub(super) fn add_socket(&mut self, me: ThreadId, fd: RawFd) -> ObjectId {
        let id = self.attach_new(me, fd, Object::Socket);
        let socket = Socket {
            host: self.process_of(me).host.unwrap_or_default(),
            port: 1024 + (id % 60_000) as u16,
            ..Socket::default()
        };
        self.descriptors.sockets.insert(id, socket);
        id
    }

    /// Makes two blocking sockets that are connected to each other.
    pub(super) fn add_socket_pair(&mut self, me: ThreadId, fds: [RawFd; 2]) {
        let [one, other] = fds.map(|fd| self.add_socket(me, fd));
        for (id, peer) in [(one, other), (other, one)] {
            let socket = self.socket(id).expect("it was just added");
            socket.state = SocketState::Connected(peer);
            socket.peer = (socket.host, 0);
            socket.readers = Some(Vec::new());
        }
    }

    /// The host and port that an address means to this socket. `None` as `address` is the path of a Unix socket.
    fn endpoint_of(&mut self, id: ObjectId, address: Option<SocketAddr>) -> Option<(HostId, u16)> {
        match address {
            Some(address) => Some((self.host_at(address.ip())?, address.port())),
            None => Some((self.socket(id)?.host, CONTROL_PORT)),
        }
    }

    pub(super) fn listener_at(&self, endpoint: (HostId, u16)) -> Option<ObjectId> {
        let mut sockets = self.descriptors.sockets.iter();
        let listens = |socket: &Socket| matches!(socket.state, SocketState::Listening(_));
        sockets.find_map(|(id, socket)| {
            (listens(socket) && (socket.host, socket.port) == endpoint).then_some(*id)
        })
    }

    /// Binds and listens.
    pub(super) fn bind(&mut self, id: ObjectId, address: Option<SocketAddr>) -> Result<(), Errno> {
        let endpoint = self.endpoint_of(id, address).ok_or(libc::EADDRNOTAVAIL)?;
        if self.listener_at(endpoint).is_some() {
            return Err(libc::EADDRINUSE);
        }
        let socket = self.socket(id).ok_or(libc::EBADF)?;
        (socket.host, socket.port) = endpoint;
        socket.state = SocketState::Listening(VecDeque::new());
        Ok(())
    }

    pub(super) fn connect(&mut self, id: ObjectId, address: Option<SocketAddr>) -> Errno {
        let (Some(peer), Some(socket)) = (self.endpoint_of(id, address), self.socket(id)) else {
            return libc::ENETUNREACH;
        };
        (socket.state, socket.peer) = (SocketState::Connecting, peer);
        self.start_transmission(id);
        libc::EINPROGRESS
    }

    pub(super) fn next_caller(&mut self, listener: ObjectId) -> Result<ObjectId, Errno> {
        match self.socket(listener).map(|socket| &mut socket.state) {
            Some(SocketState::Listening(callers)) => callers.pop_front().ok_or(libc::EAGAIN),
            _ => Err(libc::EINVAL),
        }
    }

    /// The address of the socket or of its peer. `None` for a Unix socket.
    pub(super) fn address_of(&mut self, id: ObjectId, of_peer: bool) -> Result<Option<SocketAddr>, Errno> {
        let socket = self.socket(id).ok_or(libc::ENOTCONN)?;
        if of_peer && !matches!(socket.state, SocketState::Connected(_)) {
            return Err(libc::ENOTCONN);
        }
        let (host, port) = if of_peer {
            socket.peer
        } else {
            (socket.host, socket.port)
        };
        let is_unix = [socket.port, socket.peer.1].contains(&CONTROL_PORT);
        Ok((!is_unix).then(|| SocketAddr::new(host_address(host), port)))
    }

    pub(super) fn take_socket_error(&mut self, id: ObjectId) -> Option<Errno> {
        match &mut self.socket(id)?.state {
            SocketState::Failed(error) => error.take(),
            _ => None,
        }
    }

    fn has_room(&self, socket: &Socket) -> bool {
        let SocketState::Connected(peer) = socket.state else {
            return false;
        };
        let unread = self
            .descriptors
            .sockets
            .get(&peer)
            .map_or(0, |peer| peer.received.len());
        socket.unsent.len() + unread < WINDOW_BYTES
    }

    /// The flags for epoll.
    pub(super) fn socket_readiness(&self, id: ObjectId) -> i32 {
        let Some(socket) = self.descriptors.sockets.get(&id) else {
            return 0;
        };
        let flag = |is_set: bool, flags: i32| if is_set { flags } else { 0 };
        match &socket.state {
            SocketState::New | SocketState::Connecting => 0,
            SocketState::Listening(callers) => flag(!callers.is_empty(), libc::EPOLLIN),
            SocketState::Failed(_) => libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLHUP | libc::EPOLLERR,
            SocketState::Connected(_) => {
                flag(!socket.received.is_empty(), libc::EPOLLIN)
                    | flag(socket.has_received_all, libc::EPOLLIN | libc::EPOLLRDHUP)
                    | flag(self.has_room(socket), libc::EPOLLOUT)
            }
        }
    }

    /// Wakes the threads that wait for this socket.
    pub(super) fn socket_changed(&mut self, id: ObjectId) {
        let readers = self
            .socket(id)
            .and_then(|socket| socket.readers.as_mut().map(std::mem::take));
        self.wake_all(readers.unwrap_or_default());
        self.notify(id);
    }

    /// `None` if the thread must wait.
    pub(super) fn receive(
        &mut self,
        me: ThreadId,
        id: ObjectId,
        buffer: &mut [u8],
    ) -> Option<Result<usize, Errno>> {
        let Some(socket) = self.socket(id) else {
            return Some(Err(libc::ENOTCONN));
        };
        let peer = match &mut socket.state {
            SocketState::Connected(peer) => *peer,
            SocketState::Failed(error) => return Some(error.take().map_or(Ok(0), Err)),
            _ => return Some(Err(libc::EAGAIN)),
        };
        if socket.received.is_empty() && !socket.has_received_all {
            let Some(readers) = &mut socket.readers else {
                return Some(Err(libc::EAGAIN));
            };
            readers.push(me);
            return None;
        }
        // tokio takes a short read as proof that no byte is left.
        let len = buffer.len().min(socket.received.len());
        std::io::Read::read_exact(&mut socket.received, &mut buffer[..len]).expect("the bytes are there");
        if self
            .socket(peer)
            .is_some_and(|peer| std::mem::take(&mut peer.wants_room))
        {
            self.socket(peer)?.wants_room = !self.has_room(&self.descriptors.sockets[&peer]);
            self.notify(peer);
        }
        Some(Ok(len))
    }

    pub(super) fn send(&mut self, id: ObjectId, bytes: Vec<u8>) -> Result<(), Errno> {
        let has_room = self
            .descriptors
            .sockets
            .get(&id)
            .is_some_and(|socket| self.has_room(socket));
        let socket = self.socket(id).ok_or(libc::EPIPE)?;
        if let SocketState::Failed(error) = &mut socket.state {
            return Err(error.take().unwrap_or(libc::EPIPE));
        }
        if socket.is_shut_down {
            return Err(libc::EPIPE);
        }
        if !has_room {
            socket.wants_room = true;
            return Err(libc::EAGAIN);
        }
        socket.unsent.extend(&bytes);
        self.note_message(&bytes);
        self.start_transmission(id);
        Ok(())
    }

    pub(super) fn shut_down(&mut self, id: ObjectId) {
        if let Some(socket) = self.socket(id) {
            socket.is_shut_down = true;
            self.start_transmission(id);
        }
    }

    /// The last descriptor of an object was closed.
    pub(super) fn close_socket(&mut self, id: ObjectId) {
        let Some(socket) = self.socket(id) else { return };
        socket.is_closed = true;
        match &mut socket.state {
            SocketState::Connected(_) => return self.shut_down(id),
            SocketState::Listening(callers) => {
                std::mem::take(callers)
                    .into_iter()
                    .for_each(|caller| self.close_socket(caller));
            }
            _ => {}
        }
        self.descriptors.sockets.remove(&id);
    }

    pub(super) fn fail_socket(&mut self, id: ObjectId, error: Errno) {
        let Some(socket) = self.socket(id) else { return };
        socket.state = SocketState::Failed(Some(error));
        if socket.is_closed {
            self.descriptors.sockets.remove(&id);
        }
        self.socket_changed(id);
    }

    pub(super) fn drop_sockets_of(&mut self, host: HostId) {
        self.descriptors.sockets.retain(|_, socket| socket.host != host);
    }
}

//! File descriptors of simulated objects, and epoll.
//!
//! Each one is also a real descriptor. That reserves its number, and lets calls such as `setsockopt` succeed.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use super::sockets::Socket;
use super::threads::{count_call, wait};
use super::{Errno, ProcessId, ThreadId, World, calls, with_world};

pub(super) type ObjectId = u64;

/// A poll that finds nothing takes this long. So a thread that polls cannot stop the clock.
const POLL_TIME: Duration = Duration::from_micros(30);

/// A device such as `/dev/fuse`. Its calls may wait.
pub trait CharacterDevice: Send + Sync {
    /// Whether a read would return at once.
    fn is_readable(&self) -> bool;
    fn has_ended(&self) -> bool;
    fn read(&self, buffer: &mut [u8]) -> Result<usize, Errno>;
    fn write(&self, bytes: &[u8]) -> Result<(), Errno>;
}

pub(super) enum Object {
    Epoll(Epoll),
    /// An eventfd, and whether it was written.
    Event(bool),
    /// Its state is in [`Descriptors::sockets`], where it may outlive its descriptors.
    Socket,
    Device(Arc<dyn CharacterDevice>),
}

/// Only edge-triggered, as tokio uses it.
#[derive(Default)]
pub(super) struct Epoll {
    tokens: BTreeMap<ObjectId, u64>,
    changed: Vec<ObjectId>,
    waiters: Vec<ThreadId>,
}

struct OpenObject {
    object: Object,
    descriptors: usize,
    /// The epolls that watch it.
    watchers: Vec<ObjectId>,
}

#[derive(Default)]
pub(super) struct Descriptors {
    open: BTreeMap<RawFd, (ObjectId, ProcessId)>,
    objects: BTreeMap<ObjectId, OpenObject>,
    pub(super) sockets: BTreeMap<ObjectId, Socket>,
    last_id: ObjectId,
}

impl Descriptors {
    pub(super) fn new_id(&mut self) -> ObjectId {
        self.last_id += 1;
        self.last_id
    }

    fn object(&mut self, id: ObjectId) -> Option<&mut Object> {
        self.objects.get_mut(&id).map(|open| &mut open.object)
    }

    fn epoll(&mut self, id: ObjectId) -> Option<&mut Epoll> {
        match self.object(id)? {
            Object::Epoll(epoll) => Some(epoll),
            _ => None,
        }
    }

    fn id_of(&self, fd: RawFd) -> Option<ObjectId> {
        self.open.get(&fd).map(|(id, _)| *id)
    }

    pub(super) fn socket_of(&mut self, fd: RawFd) -> Option<ObjectId> {
        self.id_of(fd)
            .filter(|id| matches!(self.object(*id), Some(Object::Socket)))
    }
}

impl World {
    /// Makes the real descriptor `fd` stand for an object.
    pub(super) fn attach(&mut self, me: ThreadId, fd: RawFd, id: ObjectId, object: Object) {
        assert!(fd >= 0, "the simulation has run out of descriptors");
        let open = OpenObject {
            object,
            descriptors: 1,
            watchers: Vec::new(),
        };
        self.descriptors.objects.insert(id, open);
        self.descriptors.open.insert(fd, (id, self.process_id(me)));
    }

    pub(super) fn attach_new(&mut self, me: ThreadId, fd: RawFd, object: Object) -> ObjectId {
        let id = self.descriptors.new_id();
        self.attach(me, fd, id, object);
        id
    }

    /// Makes the real descriptor `copy` stand for the same object as `fd`.
    pub(super) fn duplicate(&mut self, me: ThreadId, fd: RawFd, copy: RawFd) {
        if let Some(id) = self.descriptors.id_of(fd) {
            self.descriptors
                .objects
                .entry(id)
                .and_modify(|open| open.descriptors += 1);
            self.descriptors.open.insert(copy, (id, self.process_id(me)));
        }
    }

    pub(super) fn detach(&mut self, fd: RawFd) {
        let Some((id, _)) = self.descriptors.open.remove(&fd) else {
            return;
        };
        let open = self
            .descriptors
            .objects
            .get_mut(&id)
            .expect("it has a descriptor");
        open.descriptors -= 1;
        if open.descriptors == 0 {
            for watcher in std::mem::take(&mut open.watchers) {
                self.descriptors
                    .epoll(watcher)
                    .map(|epoll| epoll.tokens.remove(&id));
            }
            self.descriptors.objects.remove(&id);
            self.close_socket(id);
        }
    }

    pub(super) fn close_all_of(&mut self, process: ProcessId) {
        let open = self.descriptors.open.iter();
        let own: Vec<RawFd> = open
            .filter(|(_, (_, opener))| *opener == process)
            .map(|(fd, _)| *fd)
            .collect();
        for fd in own {
            self.detach(fd);
            calls::close_real(fd);
        }
    }

    /// Tells the epolls that the state of an object has changed.
    pub(super) fn notify(&mut self, id: ObjectId) {
        let watchers = self
            .descriptors
            .objects
            .get(&id)
            .map(|open| open.watchers.clone());
        for watcher in watchers.unwrap_or_default() {
            if let Some(epoll) = self.descriptors.epoll(watcher) {
                if !epoll.changed.contains(&id) {
                    epoll.changed.push(id);
                }
                let waiters = std::mem::take(&mut epoll.waiters);
                self.wake_all(waiters);
            }
        }
    }

    /// Adds `fd` to an epoll, or removes it if there is no `token`. A real descriptor never becomes ready.
    pub(super) fn watch(&mut self, epoll: RawFd, fd: RawFd, token: Option<u64>) -> Option<()> {
        let watcher = self.descriptors.id_of(epoll)?;
        let Some(id) = self.descriptors.id_of(fd) else {
            return Some(());
        };
        let tokens = &mut self.descriptors.epoll(watcher)?.tokens;
        match token {
            Some(token) => tokens.insert(id, token),
            None => tokens.remove(&id),
        };
        let watchers = &mut self.descriptors.objects.get_mut(&id)?.watchers;
        watchers.retain(|other| *other != watcher);
        watchers.extend(token.map(|_| watcher));
        self.notify(id);
        Some(())
    }

    fn take_events(&mut self, watcher: ObjectId) -> Option<Vec<(u64, u32)>> {
        let mut events = Vec::new();
        for id in std::mem::take(&mut self.descriptors.epoll(watcher)?.changed) {
            let flags = match self.descriptors.object(id) {
                Some(Object::Event(true)) => libc::EPOLLIN,
                Some(Object::Socket) => self.socket_readiness(id),
                _ => 0,
            };
            let token = self.descriptors.epoll(watcher)?.tokens.get(&id);
            events.extend(
                token
                    .filter(|_| flags != 0)
                    .map(|token| (*token, flags.unsigned_abs())),
            );
        }
        Some(events)
    }
}

/// Returns the token and the flags of each ready descriptor. `None` if `epoll` is not simulated.
pub(super) fn epoll_wait(epoll: RawFd, timeout: Option<Duration>) -> Option<Vec<(u64, u32)>> {
    let (id, deadline) = with_world(|world, me| {
        Some((
            world.descriptors.id_of(epoll)?,
            timeout.map(|time| world.after(me, time)),
        ))
    })?;
    let mut has_waited = false;
    loop {
        let events = with_world(|world, me| {
            let events = world.take_events(id)?;
            // Even without a timeout, other threads get a turn. So a thread that polls cannot stop the clock.
            let is_over = !events.is_empty() || (has_waited && deadline.is_some_and(|at| at <= world.now));
            world.descriptors.epoll(id)?.waiters = if is_over { Vec::new() } else { vec![me] };
            Some(is_over.then_some(events))
        })?;
        if events.is_some() {
            return events;
        }
        wait(deadline);
        has_waited = true;
    }
}

/// Who serves a read or a write.
enum Target {
    Event(ObjectId),
    Socket(ObjectId),
    Device(Arc<dyn CharacterDevice>),
}

fn target_of(fd: RawFd) -> Option<Target> {
    with_world(|world, _| {
        let id = world.descriptors.id_of(fd)?;
        match world.descriptors.object(id)? {
            Object::Epoll(_) => None,
            Object::Event(_) => Some(Target::Event(id)),
            Object::Socket => Some(Target::Socket(id)),
            Object::Device(device) => Some(Target::Device(device.clone())),
        }
    })
}

/// The events that `poll` returns. `None` if `fd` is not a simulated device.
pub(super) fn poll_device(fd: RawFd, events: i16) -> Option<i16> {
    let Target::Device(device) = target_of(fd)? else {
        return None;
    };
    if device.has_ended() {
        return Some(libc::POLLERR | (events & libc::POLLIN));
    }
    if device.is_readable() {
        return Some(events & libc::POLLIN);
    }
    with_world(|world, _| world.now += POLL_TIME);
    Some(0)
}

/// `None` if `fd` is not simulated.
pub(super) fn read(fd: RawFd, buffer: &mut [u8]) -> Option<Result<usize, Errno>> {
    Some(match target_of(fd)? {
        Target::Event(_) => Err(libc::EAGAIN),
        Target::Device(device) => device.read(buffer),
        Target::Socket(id) => loop {
            match with_world(|world, me| world.receive(me, id, buffer)) {
                Some(result) => break result,
                None => wait(None),
            }
        },
    })
}

/// `None` if `fd` is not simulated.
pub(super) fn write(fd: RawFd, parts: &[&[u8]]) -> Option<Result<usize, Errno>> {
    let target = target_of(fd)?;
    count_call();
    let bytes = parts.concat();
    let len = bytes.len();
    let written = match target {
        Target::Event(id) => with_world(|world, _| {
            if let Some(event) = world.descriptors.object(id) {
                *event = Object::Event(true);
            }
            world.notify(id);
            Ok(())
        }),
        Target::Socket(id) => with_world(|world, _| world.send(id, bytes)),
        Target::Device(device) => {
            with_world(|world, _| world.note_message(&bytes));
            device.write(&bytes)
        }
    };
    Some(written.map(|()| len))
}

pub fn open_device(device: Arc<dyn CharacterDevice>) -> OwnedFd {
    with_world(|world, me| {
        let real = File::open("/dev/null").expect("/dev/null exists");
        world.attach_new(me, real.as_raw_fd(), Object::Device(device));
        real.into()
    })
}

//! Processes, threads, and the choice of the thread that runs next.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use rand::RngExt as _;

use super::turns::Seat;
use super::{CURRENT, Errno, HostId, Timer, TimerKey, World, with_world};

pub type ThreadId = usize;
pub type ProcessId = usize;

pub(super) const FIRST_THREAD: ThreadId = 0;
/// Code takes no simulated time, except this much for each turn of a thread.
const TURN_NS: Range<u64> = 1_000..30_000;
/// One turn in this many comes late, as on a busy processor.
const LATE_TURNS: u32 = 300;
const LATENESS_US: Range<u64> = 100..20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ThreadState {
    /// The thread runs, or is in [`Threads::ready`].
    Ready,
    Waiting(Option<TimerKey>),
    /// Ready, but a timer delays its turn.
    Late,
    Ended,
}

struct Thread {
    process: ProcessId,
    state: ThreadState,
    seat: &'static Seat,
    joiner: Option<ThreadId>,
    is_renaming: bool,
}

#[derive(Default)]
pub(super) struct Process {
    pub(super) host: Option<HostId>,
    pub(super) is_dead: bool,
    is_paused: bool,
    /// Ready threads that may not run during the pause.
    paused_threads: Vec<ThreadId>,
    /// The process dies at its system call with this number, counted from now.
    calls_left: Option<u32>,
    /// The same for lines of its log.
    lines_left: Option<u32>,
    exit_waiters: Vec<ThreadId>,
    pub(super) io_bytes: u64,
}

pub(super) struct Threads {
    all: Vec<Thread>,
    pub(super) processes: Vec<Process>,
    ready: Vec<ThreadId>,
    /// Waiting threads, by the address of the futex.
    futexes: BTreeMap<usize, VecDeque<ThreadId>>,
    /// By `pthread_t`.
    pub(super) handles: BTreeMap<u64, ThreadId>,
}

impl Threads {
    pub(super) fn new() -> Self {
        Self {
            all: vec![Thread::new(0)],
            processes: vec![Process::default()],
            ready: Vec::new(),
            futexes: BTreeMap::new(),
            handles: BTreeMap::new(),
        }
    }
}

impl Thread {
    fn new(process: ProcessId) -> Self {
        Self {
            process,
            state: ThreadState::Ready,
            seat: Box::leak(Box::default()),
            joiner: None,
            is_renaming: false,
        }
    }
}

impl World {
    pub(super) fn process_id(&self, thread: ThreadId) -> ProcessId {
        self.threads.all[thread].process
    }

    pub(super) fn process_of(&self, thread: ThreadId) -> &Process {
        &self.threads.processes[self.process_id(thread)]
    }

    pub(super) fn is_renaming(&self, thread: ThreadId) -> bool {
        self.threads
            .all
            .get(thread)
            .is_some_and(|thread| thread.is_renaming)
    }

    /// Adds a thread to the process of `parent`. Returns it with its seat.
    pub(super) fn add_thread(&mut self, parent: ThreadId) -> (ThreadId, &'static Seat) {
        let (id, thread) = (self.threads.all.len(), Thread::new(self.process_id(parent)));
        let seat = thread.seat;
        self.threads.all.push(thread);
        self.threads.ready.push(id);
        (id, seat)
    }

    /// Returns false if the thread will never run again.
    pub(super) fn wake(&mut self, id: ThreadId) -> bool {
        let thread = &mut self.threads.all[id];
        if let ThreadState::Waiting(timer) = thread.state {
            if let Some(timer) = timer {
                self.timers.remove(&timer);
            }
            thread.state = ThreadState::Ready;
            self.threads.ready.push(id);
        }
        !self.process_of(id).is_dead
    }

    pub(super) fn wake_all(&mut self, threads: Vec<ThreadId>) {
        for thread in threads {
            self.wake(thread);
        }
    }

    pub(super) fn end_sleep(&mut self, id: ThreadId) {
        self.threads.all[id].state = ThreadState::Ready;
        self.threads.ready.push(id);
    }

    /// Chooses the thread that runs next, and advances the time until there is one.
    fn next_thread(&mut self) -> ThreadId {
        self.now += Duration::from_nanos(self.rng.random_range(TURN_NS));
        loop {
            self.run_timers();
            if self.threads.ready.is_empty() {
                self.now = self
                    .timers
                    .keys()
                    .next()
                    .expect("connections are always probed")
                    .0;
                continue;
            }
            let id = self
                .threads
                .ready
                .swap_remove(self.rng.random_range(0..self.threads.ready.len()));
            let process = &mut self.threads.processes[self.threads.all[id].process];
            if process.is_dead {
                continue;
            }
            if process.is_paused {
                process.paused_threads.push(id);
            } else if process.host.is_some() && self.rng.random_ratio(1, LATE_TURNS) {
                self.threads.all[id].state = ThreadState::Late;
                let at = self.now + Duration::from_micros(self.rng.random_range(LATENESS_US));
                self.set_timer(at, Timer::Wake(id));
            } else {
                return id;
            }
        }
    }

    /// The real threads of a dead process stay where they are, so no destructor runs.
    pub(super) fn kill(&mut self, id: ProcessId) {
        let process = &mut self.threads.processes[id];
        process.is_dead = true;
        let waiters = std::mem::take(&mut process.exit_waiters);
        self.wake_all(waiters);
        self.close_all_of(id);
    }
}

/// Ends the turn of the current thread, which takes the state that `state` returns.
fn end_turn(state: impl FnOnce(&mut World, ThreadId) -> ThreadState) {
    let change = with_world(|world, me| {
        let state = state(world, me);
        world.threads.all[me].state = state;
        if state == ThreadState::Ready {
            world.threads.ready.push(me);
        }
        let next = world.next_thread();
        (next != me).then(|| (state, world.threads.all[me].seat, world.threads.all[next].seat))
    });
    let Some((state, own, next)) = change else { return };
    let me = CURRENT.take();
    if state == ThreadState::Ended {
        own.end(next);
    } else {
        own.pass_turn(next);
        CURRENT.set(me);
    }
}

/// Waits for [`wake`], but at most until `deadline` of the simulation's clock. The caller must check its condition again.
pub fn wait(deadline: Option<Duration>) {
    end_turn(|world, me| ThreadState::Waiting(deadline.map(|at| world.set_timer(at, Timer::Wake(me)))));
}

/// Returns false if the thread will never run again.
pub fn wake(thread: ThreadId) -> bool {
    with_world(|world, _| world.wake(thread))
}

pub fn current_thread() -> ThreadId {
    with_world(|_, me| me)
}

pub(super) fn yield_turn() {
    end_turn(|_, _| ThreadState::Ready);
}

pub(super) fn sleep_until(deadline: Duration) {
    while super::now() < deadline {
        wait(Some(deadline));
    }
}

pub(super) fn end_thread() {
    end_turn(|world, me| {
        let joiner = world.threads.all[me].joiner;
        world.wake_all(joiner.into_iter().collect());
        ThreadState::Ended
    });
}

pub(super) fn join(handle: u64) {
    let has_ended = |world: &mut World, me| {
        let thread = &mut world.threads.all[world.threads.handles[&handle]];
        thread.joiner = Some(me);
        thread.state == ThreadState::Ended
    };
    while !with_world(has_ended) {
        wait(None);
    }
}

pub(super) fn futex_wait(address: usize, deadline: Option<Duration>) -> Result<(), Errno> {
    with_world(|world, me| world.threads.futexes.entry(address).or_default().push_back(me));
    wait(deadline);
    with_world(|world, me| {
        let Some(waiters) = world
            .threads
            .futexes
            .get_mut(&address)
            .filter(|waiters| waiters.contains(&me))
        else {
            return Ok(());
        };
        waiters.retain(|waiter| *waiter != me);
        if waiters.is_empty() {
            world.threads.futexes.remove(&address);
        }
        let is_late = deadline.is_some_and(|deadline| deadline <= world.now);
        Err(if is_late { libc::ETIMEDOUT } else { libc::EINTR })
    })
}

/// Returns the number of threads that it has woken.
pub(super) fn futex_wake(address: usize, count: usize) -> usize {
    with_world(|world, _| {
        let Some(mut waiters) = world.threads.futexes.remove(&address) else {
            return 0;
        };
        let mut woken = 0;
        while woken < count
            && let Some(waiter) = waiters.pop_front()
        {
            woken += usize::from(world.wake(waiter));
        }
        if !waiters.is_empty() {
            world.threads.futexes.insert(address, waiters);
        }
        woken
    })
}

/// Starts a process on `host`. It ends when `main` returns.
pub fn spawn_process(host: HostId, main: impl FnOnce() + Send + 'static) -> ProcessId {
    std::thread::spawn(move || {
        main();
        exit()
    });
    // The new thread has had no turn yet.
    with_world(|world, _| {
        let id = world.threads.processes.len();
        world.threads.processes.push(Process {
            host: Some(host),
            is_dead: !world.hosts[host].has_power,
            ..Process::default()
        });
        world.threads.all.last_mut().expect("it was just added").process = id;
        id
    })
}

/// Ends the current process at once.
pub fn exit() -> ! {
    with_world(|world, me| world.kill(world.process_id(me)));
    loop {
        wait(None);
    }
}

/// Ends another process at once.
pub fn kill(process: ProcessId) {
    with_world(|world, _| world.kill(process));
}

/// The process dies just before one of its next system calls that other processes can notice.
pub fn die_after_calls(process: ProcessId, calls: u32) {
    with_world(|world, _| world.threads.processes[process].calls_left = Some(calls));
}

/// The process dies just after one of its next log lines. These mark short steps, which a count of calls seldom hits.
pub fn die_after_lines(process: ProcessId, lines: u32) {
    with_world(|world, _| world.threads.processes[process].lines_left = Some(lines));
}

/// Cancels the planned deaths of a process.
pub fn spare(process: ProcessId) {
    with_world(|world, _| {
        let process = &mut world.threads.processes[process];
        (process.calls_left, process.lines_left) = (None, None);
    });
}

/// Counts a log line of the current process, which may die here.
pub fn count_line() {
    let must_die = with_world(|world, me| {
        let id = world.process_id(me);
        count_down(&mut world.threads.processes[id].lines_left)
    });
    if must_die {
        exit();
    }
}

/// Returns true if nothing was left.
fn count_down(left: &mut Option<u32>) -> bool {
    let before = std::mem::replace(left, left.and_then(|left| left.checked_sub(1)));
    before == Some(0)
}

/// Counts a system call that other processes can notice. The process may die here, or lose its turn.
pub(super) fn count_call() {
    let (must_die, must_yield) = with_world(|world, me| {
        let id = world.process_id(me);
        let must_die = count_down(&mut world.threads.processes[id].calls_left);
        (must_die, world.rng.random_ratio(1, 16))
    });
    if must_die {
        exit();
    }
    if must_yield {
        yield_turn();
    }
}

/// Counts a call of the current process that reads or writes its device.
pub fn note_io(bytes: usize) {
    count_call();
    with_world(|world, me| {
        let id = world.process_id(me);
        world.threads.processes[id].io_bytes += bytes as u64;
    });
}

/// Returns false if the process still runs at `deadline`.
pub fn wait_for_exit(process: ProcessId, deadline: Option<Duration>) -> bool {
    loop {
        let outcome = with_world(|world, me| {
            let process = &mut world.threads.processes[process];
            process.exit_waiters.push(me);
            (process.is_dead || deadline.is_some_and(|deadline| deadline <= world.now))
                .then_some(process.is_dead)
        });
        match outcome {
            Some(has_exited) => return has_exited,
            None => wait(deadline),
        }
    }
}

/// As SIGSTOP and SIGCONT.
pub fn set_paused(process: ProcessId, is_paused: bool) {
    with_world(|world, _| {
        let process = &mut world.threads.processes[process];
        process.is_paused = is_paused;
        world.threads.ready.append(&mut process.paused_threads);
    });
}

/// Sets whether /proc shows the current thread in a rename.
pub fn set_renaming(is_renaming: bool) {
    with_world(|world, me| world.threads.all[me].is_renaming = is_renaming);
}

//! Threads, processes, clocks and random numbers.

use std::cell::{Cell, RefCell};
use std::ffi::{c_char, c_int, c_long, c_uint, c_void};
use std::os::fd::{BorrowedFd, RawFd};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use bramble_daemon::embedded::{NOTIFY_COMMAND, serve_notifications};
use libc::{clockid_t, pthread_t, timespec};
use rand::Rng as _;

use super::text;
use crate::os::threads::{end_thread, futex_wait, futex_wake, join, sleep_until, yield_turn};
use crate::os::turns::Seat;
use crate::os::{CURRENT, ThreadId, random, with_world};

/// Its destructor ends a thread's last turn. The destructors of Rust's thread-local values run before it.
static END_OF_THREAD: OnceLock<libc::pthread_key_t> = OnceLock::new();

thread_local! {
    /// The standard input and output of the process that this thread starts next.
    static REDIRECTED: RefCell<[RawFd; 2]> = const { RefCell::new([-1; 2]) };
    /// See [`register_with_parking_lot`].
    static SEES_END_OF_TIME: Cell<bool> = const { Cell::new(false) };
}

pub(in crate::os) fn prepare_process() {
    extern "C" fn destructor(_: *mut c_void) {
        end_thread();
    }
    let mut key = 0;
    unsafe {
        assert_eq!(libc::pthread_key_create(&raw mut key, Some(destructor)), 0);
        // A woken thread then waits until its waker sleeps, which halves the switches between threads.
        libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed());
        // Threads run one at a time, so they need no arenas of their own.
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 256 << 20);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 8 << 20);
    }
    END_OF_THREAD.get_or_init(|| key);
}

/// parking_lot 0.12 unlocks fairly whenever a timer in its table has run out. The address of the lock selects that timer,
/// and addresses differ between runs. The table grows when a thread first waits, and its timers begin at that time. So
/// each thread first waits at the end of time, and no timer ever runs out.
pub(in crate::os) fn register_with_parking_lot() {
    SEES_END_OF_TIME.set(true);
    parking_lot_0_12::Condvar::new().wait_until(&mut parking_lot_0_12::Mutex::new(()).lock(), Instant::now());
    SEES_END_OF_TIME.set(false);
}

type ThreadMain = extern "C" fn(*mut c_void) -> *mut c_void;

struct ThreadStart {
    id: ThreadId,
    seat: &'static Seat,
    main: ThreadMain,
    argument: *mut c_void,
}

extern "C" fn run_thread(start: *mut c_void) -> *mut c_void {
    let start = unsafe { Box::from_raw(start.cast::<ThreadStart>()) };
    start.seat.begin();
    CURRENT.set(Some(start.id));
    unsafe { libc::pthread_setspecific(*END_OF_THREAD.wait(), std::ptr::dangling()) };
    register_with_parking_lot();
    (start.main)(start.argument)
}

fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec.max(0).unsigned_abs(), time.tv_nsec as u32)
}

/// Converts a timeout, or a moment of the monotonic clock, to the simulation's clock.
fn deadline(time: &timespec, is_moment: bool) -> Duration {
    with_world(|world, me| {
        let passed = if is_moment {
            world.monotonic(me)
        } else {
            Duration::ZERO
        };
        world.after(me, duration(time).saturating_sub(passed))
    })
}

unsafe fn fill_randomly(buffer: *mut c_void, len: usize) {
    if len > 0 {
        random(|rng| rng.fill_bytes(unsafe { std::slice::from_raw_parts_mut(buffer.cast(), len) }));
    }
}

replace! {
    fn pthread_create(handle: *mut pthread_t, attributes: *const libc::pthread_attr_t, main: ThreadMain, argument: *mut c_void) -> c_int {
        with_world(|world, me| {
            let (id, seat) = world.add_thread(me);
            let start = Box::into_raw(Box::new(ThreadStart { id, seat, main, argument }));
            assert_eq!(libc::pthread_create(handle, attributes, run_thread, start.cast()), 0, "too many threads");
            world.threads.handles.insert(*handle, id);
        });
        Some(Ok(0))
    }

    fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int {
        join(handle);
        None
    }

    fn sched_yield() -> c_int {
        yield_turn();
        Some(Ok(0))
    }

    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long {
        if number == libc::SYS_getrandom {
            fill_randomly(a as *mut c_void, b);
            return Some(Ok(b as c_long));
        }
        if number != libc::SYS_futex {
            return None;
        }
        Some(match b as c_int & libc::FUTEX_CMD_MASK {
            libc::FUTEX_WAKE => Ok(futex_wake(a, c as u32 as usize) as c_long),
            libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET if *(a as *const u32) != c as u32 => Err(libc::EAGAIN),
            command @ (libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET) => {
                let timeout = (d as *const timespec).as_ref();
                futex_wait(a, timeout.map(|time| deadline(time, command == libc::FUTEX_WAIT_BITSET))).map(|()| 0)
            }
            _ => Err(libc::ENOSYS),
        })
    }

    fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
        fill_randomly(buffer, len);
        Some(Ok(len.cast_signed()))
    }

    fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
        let now = with_world(|world, me| match clock {
            _ if SEES_END_OF_TIME.get() => Duration::from_secs(1 << 40),
            libc::CLOCK_REALTIME => world.wall(me),
            _ => world.monotonic(me),
        });
        ((*time).tv_sec, (*time).tv_nsec) = (now.as_secs().cast_signed(), now.subsec_nanos().into());
        Some(Ok(0))
    }

    fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
        sleep_until(deadline(&*time, false));
        Some(Ok(0))
    }

    fn clock_nanosleep(clock: clockid_t, flags: c_int, time: *const timespec, left: *mut timespec) -> c_int {
        sleep_until(deadline(&*time, flags & libc::TIMER_ABSTIME != 0));
        Some(Ok(0))
    }

    fn getpid() -> c_int {
        Some(Ok(with_world(|world, me| world.process_id(me)) as c_int + 1000))
    }

    fn uname(system: *mut libc::utsname) -> c_int {
        let release = with_world(|world, me| Some(world.host_of(me)?.settings.kernel_release))?;
        *system = std::mem::zeroed();
        std::ptr::copy(release.as_ptr().cast(), (&raw mut (*system).release).cast::<c_char>(), release.len());
        Some(Ok(0))
    }

    fn posix_spawn_file_actions_adddup2(actions: *mut c_void, fd: c_int, target: c_int) -> c_int {
        REDIRECTED.with_borrow_mut(|fds| fds.get_mut(target as usize).map(|redirected| *redirected = fd));
        None
    }

    // Only the helper that notifies the kernel exists. It becomes a thread of its daemon.
    fn posix_spawnp(pid: *mut c_int, file: *const c_char, actions: *const c_void, attributes: *const c_void, arguments: *const *const c_char, environment: *const *const c_char) -> c_int {
        if text(*arguments.add(1)) != Some(NOTIFY_COMMAND) {
            return Some(Ok(libc::ENOENT));
        }
        let [input, output] = REDIRECTED.with_borrow(|fds| *fds).map(|fd| BorrowedFd::borrow_raw(fd).try_clone_to_owned());
        let (socket, device) = (input.expect("it is open").into(), output.expect("it is open"));
        std::thread::spawn(move || serve_notifications(socket, device));
        // No real process has this id.
        *pid = c_int::MAX;
        Some(Ok(0))
    }
}

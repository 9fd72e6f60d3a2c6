//! The process of one program. It reads a request from each line of its input, and prints the answer as JSON.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Barrier;
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{self as sys, FallocateFlags, FlockOperation, Mode, OFlags, SeekFrom};

use super::calls::{Access, LockCall, LockFamily, LockMode, SLOTS, Span, TwinAnswer, TwinCall, TwinRequest};
use super::differences;
use super::process::TWIN_VARIABLE;
use crate::sys::MappedFile;

/// A later time is that of a write, and differs between the twins.
const SET_TIME_MAX_S: i64 = 1_000_000;

/// Serves requests until the input ends. Returns at once unless the comparison has started this process.
pub fn serve_twin() {
    if std::env::var_os(TWIN_VARIABLE).is_none() {
        return;
    }
    let mut slots: [Option<File>; SLOTS] = Default::default();
    handle_signal();
    for line in io::stdin().lines() {
        let request = serde_json::from_str(&line.unwrap()).unwrap();
        let answer: TwinAnswer = execute(&mut slots, request).map_err(|error| error.raw_os_error().unwrap());
        println!("\n{}", serde_json::to_string(&answer).unwrap());
    }
}

/// Without `SA_RESTART`, so that SIGUSR1 ends a wait.
#[expect(unsafe_code, reason = "signal handlers are what is tested")]
fn handle_signal() {
    extern "C" fn ignore(_: i32) {}
    // SAFETY: zeros are a valid sigaction, and the handler does nothing.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = ignore as extern "C" fn(i32) as usize;
        libc::sigaction(libc::SIGUSR1, &raw const action, std::ptr::null_mut());
    }
}

/// The child ends when the test closes the program's input, at the latest.
#[expect(unsafe_code, reason = "inherited descriptors are what is tested")]
fn fork() -> io::Result<String> {
    let mut input = libc::pollfd {
        fd: 0,
        events: 0,
        revents: 0,
    };
    // SAFETY: the child makes only these two system calls.
    unsafe {
        match libc::fork() {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                libc::poll(&raw mut input, 1, -1);
                libc::_exit(0)
            }
            child => Ok(child.to_string()),
        }
    }
}

fn execute(slots: &mut [Option<File>; SLOTS], request: TwinRequest) -> io::Result<String> {
    let TwinRequest { slot, call, number } = request;
    match call {
        TwinCall::Enter(directory) => {
            std::env::set_current_dir(directory)?;
            return Ok(rustix::thread::gettid().as_raw_nonzero().to_string());
        }
        TwinCall::Fork => return fork(),
        TwinCall::Close => slots[slot] = None,
        TwinCall::Open(name, access) => {
            let flags = match access {
                Access::Read => OFlags::RDONLY,
                Access::Write => OFlags::WRONLY,
                Access::ReadWrite => OFlags::RDWR,
                Access::Append => OFlags::RDWR | OFlags::APPEND,
            };
            slots[slot] = Some(sys::open(name.to_string(), flags, Mode::empty())?.into());
        }
        call => {
            let [file, other] = [slot, (slot + 1) % SLOTS].map(|slot| slots[slot].as_ref());
            return use_file(file.unwrap(), other, call, number);
        }
    }
    Ok(String::new())
}

fn use_file(file: &File, other: Option<&File>, call: TwinCall, number: u64) -> io::Result<String> {
    let allocate = |flags, range: Span| sys::fallocate(file, flags, range.offset, range.len as u64);
    let set_time = |time_s| file.set_modified(UNIX_EPOCH + Duration::from_secs(time_s));
    match call {
        TwinCall::TryLock(lock) => set_lock(file, lock, false)?,
        TwinCall::WaitForLock(lock) => set_lock(file, lock, true)?,
        TwinCall::TestLock(lock) => {
            let blocker = fcntl(file, lock, [libc::F_GETLK, libc::F_OFD_GETLK])?;
            return Ok(differences::any_blocker(&blocker));
        }
        TwinCall::Write(range, buffers) => {
            let bytes = pattern(range, number);
            let pieces = Vec::from_iter(bytes.chunks(range.len.div_ceil(buffers)).map(IoSlice::new));
            return Ok(rustix::io::pwritev(file, &pieces, range.offset)?.to_string());
        }
        TwinCall::WriteInThreads(range, threads) => return Ok(write_in_threads(range, threads, number)),
        TwinCall::WriteMapped(range, time_s) => {
            if let Some(range) = mappable(file, range)? {
                let mut mapped = MappedFile::new(file, range.offset as usize + range.len, true)?;
                mapped.write(range.offset as usize, &pattern(range, number));
                time_s.map(set_time).transpose()?;
                drop(mapped);
                return stat(file);
            }
        }
        TwinCall::Read(range) => return Ok(digest(&read(file, range)?)),
        TwinCall::ReadMapped(range) => {
            if let Some(Span { offset, len }) = mappable(file, range)? {
                let end = offset as usize + len;
                return Ok(digest(
                    &MappedFile::read_only(file, end)?.read(offset as usize..end),
                ));
            }
        }
        TwinCall::Truncate(size) => file.set_len(size)?,
        TwinCall::Punch(range) => allocate(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range)?,
        TwinCall::Zero(range) => allocate(FallocateFlags::ZERO_RANGE, range)?,
        TwinCall::Allocate(range) => {
            differences::allocation_time(file, range)?;
            allocate(FallocateFlags::empty(), range)?;
        }
        TwinCall::Copy(Span { mut offset, len }, mut target) => {
            let source = other.unwrap();
            differences::stale_end(source)?;
            return Ok(
                sys::copy_file_range(source, Some(&mut offset), file, Some(&mut target), len)?.to_string(),
            );
        }
        TwinCall::SetTime(time_s) => set_time(time_s)?,
        TwinCall::Stat => return stat(file),
        TwinCall::Seek => return wrong_holes(file),
        TwinCall::Sync => file.sync_all()?,
        TwinCall::Enter(_) | TwinCall::Open(..) | TwinCall::Close | TwinCall::Fork => unreachable!(),
    }
    Ok(String::new())
}

fn set_lock(file: &File, lock: LockCall, waits: bool) -> io::Result<()> {
    let operation = match (lock.family, lock.mode, waits) {
        (LockFamily::Flock, LockMode::Shared, true) => FlockOperation::LockShared,
        (LockFamily::Flock, LockMode::Shared, false) => FlockOperation::NonBlockingLockShared,
        (LockFamily::Flock, LockMode::Exclusive, true) => FlockOperation::LockExclusive,
        (LockFamily::Flock, LockMode::Exclusive, false) => FlockOperation::NonBlockingLockExclusive,
        (LockFamily::Flock, LockMode::Unlock, _) => FlockOperation::Unlock,
        (.., true) => return fcntl(file, lock, [libc::F_SETLKW, libc::F_OFD_SETLKW]).map(drop),
        (.., false) => return fcntl(file, lock, [libc::F_SETLK, libc::F_OFD_SETLK]).map(drop),
    };
    Ok(sys::flock(file, operation)?)
}

/// `commands` has the command for a lock of the process, and that for a lock of the open file.
#[expect(unsafe_code, reason = "rustix has no byte-range locks")]
fn fcntl(file: &File, lock: LockCall, commands: [i32; 2]) -> io::Result<libc::flock> {
    let mut argument = libc::flock {
        l_type: match lock.mode {
            LockMode::Shared => libc::F_RDLCK,
            LockMode::Exclusive => libc::F_WRLCK,
            LockMode::Unlock => libc::F_UNLCK,
        } as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: lock.start,
        l_len: lock.len,
        l_pid: 0,
    };
    let command = commands[usize::from(lock.family == LockFamily::OpenFile)];
    // SAFETY: `argument` is a valid flock structure for the time of the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut argument) } {
        0 => Ok(argument),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Has no zeros. Its period is a prime, so bytes in a wrong place show.
fn pattern(range: Span, number: u64) -> Vec<u8> {
    let period = Vec::from_iter((0..251).map(|at| ((at + number) % 251) as u8 + 1));
    let mut bytes = period.repeat(range.len.div_ceil(period.len()));
    bytes.truncate(range.len);
    bytes
}

fn digest(bytes: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    format!("{} bytes {:x}", bytes.len(), hasher.finish())
}

fn read(file: &File, range: Span) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; range.len];
    let len = file.read_at(&mut bytes, range.offset)?;
    bytes.truncate(len);
    Ok(bytes)
}

/// The part of `range` that a mapping of the file can reach.
fn mappable(file: &File, range: Span) -> io::Result<Option<Span>> {
    let len = range
        .len
        .min(differences::stale_end(file)?.saturating_sub(range.offset) as usize);
    Ok((len > 0).then_some(Span { len, ..range }))
}

fn stat(file: &File) -> io::Result<String> {
    let found = file.metadata()?;
    let set_time_s = Some(found.mtime()).filter(|time_s| *time_s <= SET_TIME_MAX_S);
    Ok(format!("{} bytes, set time {set_time_s:?}", found.len()))
}

fn write_in_threads(range: Span, threads: usize, number: u64) -> String {
    let (bytes, start) = (&pattern(range, number), &Barrier::new(threads));
    let write = move |name: String| {
        let file = File::create_new(&name).unwrap();
        start.wait();
        let counts = [(); 2].map(|()| file.write_at(bytes, range.offset).unwrap());
        let found = digest(&read(&file, range).unwrap());
        fs::remove_file(name).unwrap();
        format!("{counts:?} {found}")
    };
    std::thread::scope(|scope| {
        let writers = (0..threads).map(|thread| scope.spawn(move || write(format!("thread{thread}"))));
        let results = Vec::from_iter(writers).into_iter();
        let different: std::collections::BTreeSet<_> = results.map(|writer| writer.join().unwrap()).collect();
        format!("{different:?}")
    })
}

fn wrong_holes(file: &File) -> io::Result<String> {
    let len = file.metadata()?.len() as usize;
    let contents = read(file, Span { offset: 0, len })?;
    let (mut at, mut wrong) = (0, Vec::new());
    while at < len {
        let start = sys::seek(file, SeekFrom::Hole(at as u64))? as usize;
        at = match sys::seek(file, SeekFrom::Data(start as u64)) {
            Err(rustix::io::Errno::NXIO) => len,
            data => data? as usize,
        };
        if !differences::any_holes(&contents, start..at) {
            wrong.push(start..at);
        }
    }
    Ok(format!("wrong holes: {wrong:?}"))
}

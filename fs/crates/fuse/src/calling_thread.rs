//! What /proc says about the thread that waits for a request.
//!
//! FUSE sends little more than the thread's id, but some answers depend on the caller:
//! - The kernel reports that a signal has arrived, but not which. Only some signals may end a request.
//! - A close may wait for a commit, but not if its process was killed.
//! - A request does not say which system call has caused it.
//! - The counters and the log name the application and its container.
//!
//! The thread waits in its call meanwhile, so its id is still its own. But /proc may not show it, for example
//! if it is outside the daemon's process namespace. So each function has a result for "unknown".

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use bramble_base::process::container_id;
use bramble_posix::ProcessFate;
use bramble_posix::load::CallingApplication;

/// How often to look for a thread's system call. /proc shows it only once the thread sleeps in it, and the
/// thread may first have to wait for a core.
const SLEEP_CHECKS_MAX: u32 = 500;
const SLEEP_CHECK_INTERVAL: Duration = Duration::from_millis(1);

const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of this capability's bit.
const CAP_SYS_ADMIN: u32 = 21;

/// Signals whose default action does not end a process.
const HARMLESS_SIGNALS: [i32; 8] = [
    libc::SIGCHLD,
    libc::SIGCONT,
    libc::SIGSTOP,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
    libc::SIGURG,
    libc::SIGWINCH,
];

/// The numbers of rename, renameat and renameat2, on x86 or else on ARM. 64-bit and 32-bit applications
/// number their calls differently, and the list has both. That causes no false match: for the other kind of
/// application, each number names a call without a path, which makes no lookup.
const RENAME_CALLS: &[u64] = if cfg!(target_arch = "x86_64") {
    &[82, 264, 316, 38, 302, 353]
} else {
    &[38, 276, 329, 382]
};

/// The id of a calling thread. It is 0 if the thread is outside the daemon's process namespace.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallingThread(pub(super) u32);

struct SystemCall {
    number: u64,
    second_argument: u64,
}

impl CallingThread {
    /// Whether a pending signal ends the thread's process. `None` if /proc does not show the thread.
    pub(super) fn is_killed(self) -> Option<bool> {
        has_fatal_signal(&self.read("status")?)
    }

    /// Completes once SIGINT or SIGTERM waits for this thread, also if its application handles them. Other
    /// handled signals are routine, and their applications expect no error.
    pub(super) async fn stop_request(self) {
        let is_pending = || {
            let status = self.read("status")?;
            let set = |name| bit_set(&status, name);
            let pending = (set("SigPnd:")? | set("ShdPnd:")?) & !set("SigBlk:")?;
            Some(pending & (bit(libc::SIGINT) | bit(libc::SIGTERM)) != 0)
        };

        loop {
            tokio::time::sleep(SIGNAL_CHECK_INTERVAL).await;
            if is_pending() == Some(true) {
                return;
            }
        }
    }

    /// Whether the thread's process runs, exits or is being killed. A thread that /proc does not show counts
    /// as running.
    pub(super) fn fate(self) -> ProcessFate {
        match self.exit_status() {
            Some(status) if libc::WIFSIGNALED(status) => ProcessFate::Killed,
            Some(_) => ProcessFate::Exits,
            None if self.is_killed() == Some(true) => ProcessFate::Killed,
            None => ProcessFate::Runs,
        }
    }

    /// What the parent will get from `wait`, if the thread is exiting.
    fn exit_status(self) -> Option<i32> {
        // An exiting thread drops its memory before it closes its files, so it has no `VmSize`. This check
        // must come first. In some kernels, reading `stat` takes `exec_update_lock`, which a thread holds
        // while its `exec` waits for a close, and so for this daemon.
        if self.read("status")?.contains("\nVmSize:") {
            return None;
        }

        // The exit status is field 52 in proc_pid_stat(5). Field 2 is the name, which can contain spaces and
        // ends at the last parenthesis. So the rest begins with field 3.
        let stat = self.read("stat")?;
        let (_, after_name) = stat.rsplit_once(')')?;
        after_name.split_whitespace().nth(52 - 3)?.parse().ok()
    }

    /// The effective uid and gid.
    pub(super) fn ids(self) -> Option<(u32, u32)> {
        let directory = std::fs::metadata(format!("/proc/{}", self.0)).ok()?;
        Some((directory.uid(), directory.gid()))
    }

    /// Whether the thread has a mount table of its own, as in a container or a service with a sandbox, and
    /// cannot leave that. The applications that set up such a table can leave it, because they have
    /// CAP_SYS_ADMIN on the machine. In another user namespace, that capability does not count.
    pub(super) fn is_sandboxed(self) -> bool {
        let Some(mounts) = self.namespace("mnt") else {
            return false;
        };

        let daemon = Self(std::process::id());
        if [daemon, Self(1)]
            .iter()
            .any(|other| other.namespace("mnt").as_ref() == Some(&mounts))
        {
            return false;
        }

        let capabilities = self.read("status").and_then(|status| bit_set(&status, "CapEff:"));
        let is_admin = capabilities.is_some_and(|set| set & 1 << CAP_SYS_ADMIN != 0);
        !is_admin || self.namespace("user") != daemon.namespace("user")
    }

    fn namespace(self, kind: &str) -> Option<PathBuf> {
        std::fs::read_link(format!("/proc/{}/ns/{kind}", self.0)).ok()
    }

    /// Whether the thread has certainly ended. False if /proc cannot tell.
    pub(super) fn is_gone(self) -> bool {
        matches!(std::fs::exists(format!("/proc/{}", self.0)), Ok(false))
    }

    /// The id of the thread's process.
    pub(super) fn process(self) -> Option<u32> {
        let status = self.read("status")?;
        status
            .lines()
            .find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok())
    }

    /// The thread's application and container. The name is that of the process, because databases give their
    /// threads names of their own.
    pub(super) fn application(self) -> Option<CallingApplication> {
        let name = Self(self.process()?).read("comm")?;
        Some(CallingApplication {
            name: name.trim_end().to_owned(),
            container_id: self
                .read("cgroup")
                .as_deref()
                .and_then(container_id)
                .map(String::from),
        })
    }

    /// Whether the thread certainly waits in a rename.
    pub(super) async fn is_renaming(self) -> bool {
        let call = self.system_call().await;
        call.is_some_and(|call| RENAME_CALLS.contains(&call.number))
    }

    /// For a thread in fcntl: whether it certainly requests a lock for its process, not for the open file.
    pub(super) async fn locks_for_process(self) -> bool {
        let command = self.system_call().await.map(|call| call.second_argument as i32);
        command.is_some_and(|command| !matches!(command, libc::F_OFD_SETLK | libc::F_OFD_SETLKW))
    }

    /// The system call in which the thread sleeps. Reading it needs CAP_SYS_PTRACE.
    async fn system_call(self) -> Option<SystemCall> {
        for _ in 0..SLEEP_CHECKS_MAX {
            let line = self.read("syscall")?;
            if !line.starts_with("running") {
                let mut fields = line.split_whitespace();
                return Some(SystemCall {
                    number: fields.next()?.parse().ok()?,
                    second_argument: u64::from_str_radix(fields.nth(1)?.strip_prefix("0x")?, 16).ok()?,
                });
            }
            tokio::time::sleep(SLEEP_CHECK_INTERVAL).await;
        }
        None
    }

    fn read(self, file: &str) -> Option<String> {
        // The name of a thread can have any bytes.
        let bytes = std::fs::read(format!("/proc/{}/{file}", self.0)).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Names the application of a process or thread on this machine, as in `python3 (process 55)`.
#[must_use]
pub fn describe_process(id: u32) -> Option<String> {
    let application = CallingThread(id).application()?;
    let process = CallingThread(id).process()?;
    let container = application.container_id.map(|id| format!(", container {id:.12}"));
    // A name can have control characters.
    let name = application.name.escape_debug();
    Some(format!(
        "{name} (process {process}{})",
        container.unwrap_or_default()
    ))
}

/// Whether /proc/ID/status shows a pending signal that ends the process: one that is not blocked, ignored,
/// caught or harmless.
///
/// Looking for SIGKILL would not do. The kernel turns most fatal signals into it, but not if the signal dumps
/// core, or if the thread has a pending signal already.
fn has_fatal_signal(status: &str) -> Option<bool> {
    let set = |name| bit_set(status, name);
    let pending = set("SigPnd:")? | set("ShdPnd:")?;
    let harmless = HARMLESS_SIGNALS.iter().fold(0, |set, signal| set | bit(*signal));
    Some(pending & !(set("SigBlk:")? | set("SigIgn:")? | set("SigCgt:")? | harmless) != 0)
}

/// Parses the hexadecimal set in the line of /proc/ID/status that begins with `name`.
fn bit_set(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    u64::from_str_radix(value.trim(), 16).ok()
}

/// The bit of a signal in such a set.
const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_exiting_thread_has_an_exit_status() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let thread = CallingThread(child.id());
        assert_eq!(thread.exit_status(), None);
        assert_eq!(thread.fate(), ProcessFate::Runs);
        child.kill().unwrap();
        while !thread.read("stat").unwrap().contains(") Z ") {
            std::thread::yield_now();
        }
        assert_eq!(thread.exit_status(), Some(libc::SIGKILL));
        assert_eq!(thread.fate(), ProcessFate::Killed);
        child.wait().unwrap();
    }

    #[test]
    fn only_a_signal_that_ends_the_process_is_fatal() {
        let (blocked, ignored, handled) = (bit(libc::SIGUSR1), bit(libc::SIGHUP), bit(libc::SIGALRM));
        let is_fatal = |own: u64, shared: u64| {
            has_fatal_signal(&format!(
                "SigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\n\
                 SigIgn:\t{ignored:016x}\nSigCgt:\t{handled:016x}\n"
            ))
        };
        assert_eq!(
            is_fatal(blocked | ignored, handled | bit(libc::SIGSTOP)),
            Some(false)
        );
        assert_eq!(is_fatal(bit(libc::SIGKILL), 0), Some(true));
        assert_eq!(is_fatal(handled, bit(libc::SIGTERM)), Some(true));
        assert_eq!(is_fatal(0, bit(libc::SIGQUIT)), Some(true));
        assert_eq!(CallingThread(0).is_killed(), None);
    }
}

//! What /proc says about the thread that waits for a request. FUSE itself sends only the thread's id.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use bramble_base::process::container_id;
use bramble_posix::ProcessFate;
use bramble_posix::load::CallingApplication;

/// A thread needs a core before it can go to sleep in its call, and only then /proc shows the call.
const SLEEP_CHECKS_MAX: u32 = 500;
const SLEEP_CHECK_INTERVAL: Duration = Duration::from_millis(1);

const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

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

/// rename, renameat and renameat2, for 64-bit and for 32-bit applications. In the other table, each number names a
/// call without a path.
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

    /// Completes once SIGINT or SIGTERM waits for this thread, also if its application handles them. Other handled signals
    /// are routine, and their applications expect no error.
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

    /// A thread that /proc does not show counts as running.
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
        // `do_exit` drops the memory before it closes the files. No other thread's `stat` may be read: in some kernels,
        // that takes `exec_update_lock`, which a thread holds while its `exec` waits for a close.
        if self.read("status")?.contains("\nVmSize:") {
            return None;
        }
        // proc_pid_stat(5) counts from 1, and the name is field 2.
        let stat = self.read("stat")?;
        stat.rsplit_once(')')?
            .1
            .split_whitespace()
            .nth(52 - 3)?
            .parse()
            .ok()
    }

    /// The effective uid and gid.
    pub(super) fn ids(self) -> Option<(u32, u32)> {
        let directory = std::fs::metadata(format!("/proc/{}", self.0)).ok()?;
        Some((directory.uid(), directory.gid()))
    }

    /// Whether it has a mount table of its own, as a container or a service with a sandbox has, and cannot leave that. The
    /// applications that set up such a table can leave it, because they have CAP_SYS_ADMIN on the machine.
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

    /// False if /proc cannot tell.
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

    /// Has the name of the process, because databases name their threads.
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

    /// Needs CAP_SYS_PTRACE.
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
    let (application, process) = (CallingThread(id).application()?, CallingThread(id).process()?);
    let container = application.container_id.map(|id| format!(", container {id:.12}"));
    // A name can have control characters.
    let name = application.name.escape_debug();
    Some(format!(
        "{name} (process {process}{})",
        container.unwrap_or_default()
    ))
}

/// The kernel turns most fatal signals into SIGKILL. It does not if the signal dumps core, or if the thread has a
/// pending signal already. So all pending signals count.
fn has_fatal_signal(status: &str) -> Option<bool> {
    let set = |name| bit_set(status, name);
    let pending = set("SigPnd:")? | set("ShdPnd:")?;
    let harmless = HARMLESS_SIGNALS.iter().fold(0, |set, signal| set | bit(*signal));
    Some(pending & !(set("SigBlk:")? | set("SigIgn:")? | set("SigCgt:")? | harmless) != 0)
}

fn bit_set(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    u64::from_str_radix(value.trim(), 16).ok()
}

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

//! Simulated hosts. Each has its own network, mount and UTS namespaces, a link with limited bandwidth, and a
//! device.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader};

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use bramble_hosts::janitor::JanitorProcess;
use bramble_hosts::network::{add_host, add_netns, add_switch, enter_netns};

use super::command::{run, run_line};
use super::device::{Device, DeviceKind, Limits};
use super::fuse_requests::FuseRequests;
use super::link::{Traffic, traffic};
use super::processor::cpu_seconds;
use crate::layer::Directory;
use crate::report::HostUse;
use crate::{Error, Result, files};

/// The hardware that hosts simulate.
#[derive(Debug, Clone, Copy)]
pub struct Hardware<'a> {
    /// The kind of device of each host.
    pub device_kind: DeviceKind,
    pub device_bytes: u64,
    /// The rate of each host's link, in the format of tc, such as 1gbit.
    pub link: &'a str,
    /// Number of files that a device must be able to store.
    pub files: u64,
}

/// A simulated host.
#[derive(Debug)]
pub struct Host {
    /// The host's address in the lab's network.
    pub ip: String,
    /// Mount point of the device, as the host sees it.
    pub device_dir: PathBuf,
    /// Mount point for the measured filesystem, as the host sees it.
    pub mount: PathBuf,
    /// Log file for the output of the host's daemons.
    pub log: PathBuf,
    /// Directory that contains the mount points and the log.
    pub dir: PathBuf,
    /// A name that is unique on the machine.
    pub name: String,
    /// Network namespace of programs that use the filesystem, and whose processor time does not count.
    clients: String,
    device: Device,
    /// Process that keeps the host's namespaces alive.
    holder: Child,
    /// The process of systemd, if the host runs it.
    init: OnceLock<u32>,
}

/// Hosts that are connected by one switch.
#[derive(Debug)]
pub struct Hosts {
    hosts: Vec<Host>,
    fuse_requests: OnceLock<FuseRequests>,
    // Must be dropped last, because it removes the hosts' files and namespaces.
    janitor: JanitorProcess,
}

impl Hosts {
    /// Creates `count` hosts. Needs root.
    pub fn new(parent: &Path, system: &str, count: u8, hardware: Hardware) -> Result<Self> {
        let janitor = JanitorProcess::start(parent, "lab", None)?;
        let tag = format!("bl{}-{system}", std::process::id());
        let switch = format!("{tag}-switch");
        add_switch(&janitor, &switch)?;
        add_netns(&janitor, &clients_netns(&tag))?;
        let hosts = (1..=count)
            .map(|number| Host::new(&janitor, &tag, number, hardware))
            .collect::<Result<Vec<_>>>()?;
        Ok(Self {
            hosts,
            fuse_requests: OnceLock::new(),
            janitor,
        })
    }

    /// Runs `work`. During this time, [`Hosts::used`] also counts FUSE requests.
    pub fn count_fuse_requests<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let counter = match self.fuse_requests.get() {
            Some(counter) => counter,
            None => {
                let counter = FuseRequests::new(&self.janitor)?;
                self.fuse_requests.get_or_init(|| counter)
            }
        };
        counter.enable(true)?;
        let done = work();
        // The counter sees the requests of all filesystems, and makes them slower.
        counter.enable(false).and(done)
    }

    #[must_use]
    pub fn janitor(&self) -> &JanitorProcess {
        &self.janitor
    }

    /// Resources that each host has used so far.
    pub fn used(&self) -> Result<Vec<HostUse>> {
        let mut used = self.hosts.iter().map(Host::used).collect::<Result<Vec<_>>>()?;
        // The web site runs on the first host, so only its kernel sends requests.
        if let Some(first) = used.first_mut() {
            first.fuse_requests = self.fuse_requests()?;
        }
        Ok(used)
    }

    /// The requests during all calls of [`Hosts::count_fuse_requests`].
    pub fn fuse_requests(&self) -> Result<u64> {
        self.fuse_requests.get().map_or(Ok(0), FuseRequests::count)
    }

    #[must_use]
    pub fn all(&self) -> &[Host] {
        &self.hosts
    }

    /// The first host. Most jobs run there.
    pub fn first(&self) -> Result<&Host> {
        self.hosts
            .first()
            .ok_or_else(|| Error::Usage("the lab has no host".to_owned()))
    }

    /// The last lines of all hosts' logs, for an error message.
    #[must_use]
    pub fn logs(&self) -> String {
        let mut text = format!("(in {})", self.janitor.dir().display());
        for host in &self.hosts {
            let log = files::read(&host.log).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(10)..];
            text.push_str(&format!("\n--- {} ---\n{}", host.name, tail.join("\n")));
        }
        text
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // The janitor kills the other processes on the hosts. These are children of this process, which must
        // wait for them.
        for host in &mut self.hosts {
            let _ = host.holder.kill();
            let _ = host.holder.wait();
        }
    }
}

impl Host {
    fn new(janitor: &JanitorProcess, tag: &str, number: u8, hardware: Hardware) -> Result<Self> {
        let name = format!("{tag}-host{number}");
        let base = janitor.dir().join(format!("host{number}"));
        for dir in [base.clone(), base.join("device"), base.join("mnt")] {
            files::make_dir(&dir)?;
        }
        let device = Device::new(
            janitor,
            &base,
            hardware.device_kind,
            hardware.device_bytes,
            hardware.files,
        )?;
        let link = hardware.link;
        let ip = format!("10.79.0.{number}");
        let switch = format!("{tag}-switch");
        add_host(janitor, &name, &ip, &switch, &format!("port{number}"))?;
        for line in [
            // Each of these limits one direction of the link.
            format!("tc -n {name} qdisc add dev eth0 root tbf rate {link} burst 1mb latency 50ms"),
            format!("tc -n {switch} qdisc add dev port{number} root tbf rate {link} burst 1mb latency 50ms"),
        ] {
            run_line(&line)?;
        }
        let (device_dir, mount) = (base.join("device"), base.join("mnt"));
        let holder = start_holder(&name, number, &device, &device_dir)?;
        device.adopt_kernel_threads()?;
        Ok(Self {
            ip,
            device_dir,
            mount,
            log: base.join("log"),
            name,
            clients: clients_netns(tag),
            device,
            holder,
            dir: base,
            init: OnceLock::new(),
        })
    }

    /// Creates a command that runs on the host.
    #[must_use]
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.enter("--net", program)
    }

    /// As [`Host::command`], for a program whose processor time and memory do not count. It has no network but
    /// its own loopback.
    #[must_use]
    pub fn client_command(&self, program: impl AsRef<OsStr>) -> Command {
        self.enter(&format!("--net=/run/netns/{}", self.clients), program)
    }

    fn enter(&self, network: &str, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(self.init.get().map(|_| "--pid"))
            .args([network, "--mount", "--uts", "--target"])
            .arg(self.namespace_pid().to_string())
            .arg("--")
            .arg(program);
        command
    }

    /// From now on, commands and paths use the namespaces of this systemd.
    pub fn set_init(&self, pid: u32) {
        let _ = self.init.set(pid);
    }

    fn namespace_pid(&self) -> u32 {
        self.init.get().copied().unwrap_or(self.holder.id())
    }

    /// Starts a daemon that prints to the host's log, and returns its process id. The janitor kills it.
    pub fn spawn(&self, command: &mut Command) -> Result<u32> {
        let log = files::append_to(&self.log)?;
        let errors = log.try_clone().map_err(Error::io("open", &self.log))?;
        command
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .map(|child| child.id())
            .map_err(Error::io("start a daemon on", &self.log))
    }

    /// Moves the calling thread into the network of [`Host::client_command`].
    pub fn enter_clients_network(&self) -> Result<()> {
        Ok(enter_netns(&self.clients)?)
    }

    /// Runs a shell script on the host, and returns its output. Fails if the script fails.
    pub fn sh(&self, script: &str) -> Result<String> {
        run(self.command("/bin/sh").args(["-euc", script]))
    }

    /// Runs a script with mounts of its own, and then its function `timed`, if it has defined one. Returns the duration of
    /// that function.
    pub fn timed_sh_ms(&self, script: &str) -> Result<f64> {
        let script = format!(
            "timed() {{ :; }}\n{{ {script}\n}} >/dev/null
             start=${{EPOCHREALTIME/[.,]}}; timed >/dev/null; echo $((${{EPOCHREALTIME/[.,]}} - start))"
        );
        let printed = run(self.command("unshare").args(["--mount", "bash", "-euc", &script]))?;
        let time_us = printed.trim().parse::<f64>();
        Ok(time_us.map_err(|_| Error::Usage(format!("a script printed {printed:?}")))? / 1000.0)
    }

    /// Opens a directory. `path` is the path that the host sees.
    pub fn directory(&self, path: &Path) -> Result<Directory> {
        directory_of(self.namespace_pid(), path)
    }

    /// The path at which this process reaches `path` of the host.
    #[must_use]
    pub fn reach(&self, path: &Path) -> PathBuf {
        path_in(self.namespace_pid(), path)
    }

    /// Writes all cached changes to the host's device.
    pub fn sync(&self) -> Result<()> {
        use crate::layer::Files as _;
        // Only the holder survives `kill_all`.
        let directory = directory_of(self.holder.id(), &self.device_dir)?;
        directory
            .sync_tree(".")
            .map_err(Error::io("sync", &self.device_dir))
    }

    /// Bytes that files take on the host's device.
    pub fn device_used_bytes(&self) -> Result<u64> {
        let space = directory_of(self.holder.id(), &self.device_dir)?.space();
        Ok(space.map_err(Error::io("measure", &self.device_dir))?.used_bytes)
    }

    /// The part of [`Host::used`] that the device counts. It is much cheaper to read.
    pub fn device_counters(&self) -> Result<HostUse> {
        self.device.counters()
    }

    pub fn limit_device(&self, janitor: &JanitorProcess, limits: Limits) -> Result<()> {
        self.device.change_limits(janitor, limits)
    }

    /// Drops the cached pages of all files on the host's device. Other labs on the machine keep theirs.
    pub fn drop_cache(&self) -> Result<()> {
        self.sync()?;
        let mut find = self.client_command("find");
        find.arg(&self.device_dir);
        let words = "-ignore_readdir_race -type f -exec dd if={} iflag=nocache count=0 status=none ;";
        run(find.args(words.split(' '))).map(drop)
    }

    /// All daemons and other programs on the host.
    pub fn pids(&self) -> Result<Vec<u32>> {
        let listed = run_line(&format!("ip netns pids {}", self.name))?;
        let pids = listed.split_whitespace().filter_map(|pid| pid.parse().ok());
        Ok(pids.filter(|pid| *pid != self.holder.id()).collect())
    }

    /// Kills all daemons and other programs on the host.
    pub fn kill_all(&self) -> Result<()> {
        for pid in self.pids()? {
            // The process may have exited in the meantime.
            let _ = run_line(&format!("kill -9 {pid}"));
        }
        Ok(())
    }

    /// Resources that this host has used so far.
    pub fn used(&self) -> Result<HostUse> {
        let mut used = self.device.counters()?;
        let holder = self.holder.id().to_string();
        let Traffic { sent, received } =
            traffic(&files::read(Path::new(&format!("/proc/{holder}/net/dev")))?)?;
        (used.sent_bytes, used.received_bytes) = (sent, received);
        let mut program_bytes = 0;
        for pid in self.pids()? {
            // The process may have exited in the meantime.
            let (Ok(stat), Ok(status)) = (
                files::read(Path::new(&format!("/proc/{pid}/stat"))),
                files::read(Path::new(&format!("/proc/{pid}/status"))),
            ) else {
                continue;
            };
            used.cpu_seconds += cpu_seconds(&stat).unwrap_or(0.0);
            // The processes of a daemon share the pages of their program, so these count once.
            let program = kib(&status, "RssFile:") * 1024;
            program_bytes = program_bytes.max(program);
            used.memory_bytes += (kib(&status, "VmRSS:") * 1024).saturating_sub(program);
            used.memory_peak_bytes += (kib(&status, "VmHWM:") * 1024).saturating_sub(program);
        }
        used.memory_bytes += program_bytes;
        used.memory_peak_bytes += program_bytes;
        Ok(used)
    }
}

fn path_in(pid: u32, path: &Path) -> PathBuf {
    format!("/proc/{pid}/root{}", path.display()).into()
}

fn directory_of(pid: u32, path: &Path) -> Result<Directory> {
    let path = path_in(pid, path);
    Directory::open(&path).map_err(Error::io("open", &path))
}

fn clients_netns(tag: &str) -> String {
    format!("{tag}-clients")
}

/// Starts the first process on a host. It mounts the device, and then keeps the namespaces alive.
fn start_holder(name: &str, number: u8, device: &Device, device_dir: &Path) -> Result<Child> {
    let script = format!(
        "hostname host{number} && mount -t tmpfs tmpfs /run && mount {} {} && echo ready && exec sleep infinity",
        device.path,
        device_dir.display()
    );
    // Does not use `ip netns exec`, because that mounts a new /sys without control groups.
    let mut child = Command::new("nsenter")
        .arg(format!("--net=/run/netns/{name}"))
        .args([
            "unshare",
            "--mount",
            "--uts",
            "--propagation",
            "private",
            "/bin/sh",
            "-c",
        ])
        .arg(script)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(Error::io("start the first process of", name))?;
    let mut line = String::new();
    if let Some(stdout) = child.stdout.take() {
        BufReader::new(stdout)
            .read_line(&mut line)
            .map_err(Error::io("read from", name))?;
    }
    if line.trim() == "ready" {
        return Ok(child);
    }
    let _ = child.wait();
    Err(Error::Usage(format!("cannot set up {name}; the reason is above")))
}

pub(super) fn kib(status: &str, name: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_are_read_as_proc_writes_them() {
        let status = "Name:\tx\nVmHWM:\t    2048 kB\nVmRSS:\t    1024 kB\n";
        assert_eq!(
            (kib(status, "VmRSS:"), kib(status, "VmHWM:"), kib("", "VmRSS:")),
            (1024, 2048, 0)
        );
    }
}

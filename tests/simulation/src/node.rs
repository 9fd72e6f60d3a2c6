//! One machine of the cluster, with the service manager that starts its daemons.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bramble_daemon::embedded::{
    DaemonExit, KeptDescriptors, StopRequest, StoreLocation, Tuning, is_continuable, new_mount_log,
};
use bramble_tests::consistency::history::now_us;
use bramble_tests::status::Status;
use parking_lot::{Mutex, MutexGuard};
use raftstore::disk::{Disk as _, SimDisk};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use rustix::fs::OFlags;
use tokio::sync::mpsc;

use crate::device::Device;
use crate::kernel::{self, Kernel, KernelFile};
use crate::os::{self, HostId, HostSettings, ProcessId};
use crate::{lease_rules, promises, trace};

pub const STORE_PATH: &str = "/simulated/store";
pub const MOUNT_PATH: &str = "/simulated/mount";
const PORT: u16 = 7400;
/// What a temporary node gets of 1 GiB.
const MEMORY_BYTES: u64 = 256 << 20;
/// `RestartSec` of bramble.service.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// Leases allow for a tenth in each direction.
const DRIFTS_PPM: [i64; 3] = [100, 5_000, 50_000];
/// The first one can forget missing names, and the second cannot.
const KERNEL_RELEASES: [&str; 2] = ["6.12.0", "6.19.0"];

#[derive(Default)]
pub struct NodeState {
    /// The feature level of the installed program.
    pub feature_level: u32,
    /// The administrator has set `--data none`.
    pub is_without_data: bool,
    /// Bits in the store have flipped since the last scrub.
    pub has_damage: bool,
    /// Each of the next daemons dies after this many system calls.
    pub fatal_calls: VecDeque<u32>,
    /// The next daemon dies after this many lines of its log.
    pub fatal_line: Option<u32>,
    /// The next daemon starts this much later than usual.
    pub start_delay: Duration,
    /// Daemons that have ended.
    pub ended_daemons: u32,
    /// When the node got new mounts.
    pub mounted_at_us: Vec<u64>,
    /// The device has refused a write or a sync before.
    pub has_refused: bool,
    /// The errors with which daemons have ended.
    pub errors: Vec<String>,
    /// The longest time for which a mount has had no daemon.
    pub longest_takeover: Duration,
    /// The service manager starts no further daemon.
    pub is_stopping: bool,
    /// When the mount lost its daemon, if it still has none.
    unserved_since: Option<Duration>,
    /// The files in /run. They last as long as the mount.
    memory: SimDisk,
    kernel: Option<Arc<Kernel>>,
    kept: Weak<KeptDescriptors>,
    daemon: Option<(ProcessId, mpsc::Sender<StopRequest>)>,
    is_managed: bool,
}

pub struct Node {
    pub host: HostId,
    pub device: Device,
    tuning: Arc<dyn Tuning>,
    state: Mutex<NodeState>,
}

impl Node {
    pub fn new(host: HostId, device: Device, feature_level: u32, tuning: Arc<dyn Tuning>) -> Arc<Self> {
        let state = Mutex::new(NodeState {
            feature_level,
            ..NodeState::default()
        });
        let node = Arc::new(Self {
            host,
            device,
            tuning,
            state,
        });
        node.power_on();
        node
    }

    /// The caller must not wait while it has the state.
    pub fn state(&self) -> MutexGuard<'_, NodeState> {
        let mut state = self.state.lock();
        let served_since = state.kernel.as_ref().and_then(|kernel| kernel.served_since());
        if let Some(since) = state.unserved_since {
            let served = served_since.filter(|served| *served > since);
            state.longest_takeover = state.longest_takeover.max(served.unwrap_or_else(os::now) - since);
            state.unserved_since = served.is_none().then_some(since);
        }
        state
    }

    pub fn name(&self) -> String {
        format!("node{}", self.host)
    }

    pub fn keeps_data(&self) -> bool {
        !self.state().is_without_data
    }

    /// This node's entry in the status of any node, or null.
    pub fn member_in<'a>(&self, status: &'a Status) -> &'a serde_json::Value {
        let mut members = status.0["cluster"]["nodes"].as_array().unwrap().iter();
        members
            .find(|member| member["name"] == self.name())
            .unwrap_or(&serde_json::Value::Null)
    }

    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(os::host_address(self.host), PORT)
    }

    pub fn store(&self) -> StoreLocation {
        let path = Path::new(STORE_PATH);
        self.device
            .contents()
            .create_dir_all(path.parent().unwrap())
            .unwrap();
        StoreLocation {
            disk: Arc::new(self.device.clone()),
            memory: Arc::new(self.state().memory.clone()),
            path: path.into(),
        }
    }

    /// The mount, once a daemon has served it.
    pub fn mount(&self) -> Option<Arc<Kernel>> {
        self.state()
            .kernel
            .clone()
            .filter(|kernel| kernel.served_since().is_some())
    }

    /// Opens `path` below the mount.
    pub fn open(&self, path: &str, flags: OFlags) -> io::Result<KernelFile> {
        self.mount()
            .ok_or(rustix::io::Errno::NOENT)?
            .open_file(path, flags)
    }

    pub fn open_root(&self) -> io::Result<KernelFile> {
        self.open("", OFlags::DIRECTORY)
    }

    /// The memory that the mount log takes.
    pub fn mount_log_bytes(&self) -> usize {
        let kept = self.state().kept.upgrade();
        kept.map_or(0, |kept| {
            rustix::fs::fstat(&kept.log).unwrap().st_blocks as usize * 512
        })
    }

    /// Whether the daemon runs without its device.
    pub fn is_temporary(&self) -> bool {
        self.state().memory.list(Path::new("/run/memory/store")).is_ok()
    }

    /// Whether a daemon serves the mount now.
    pub fn is_served(&self) -> bool {
        self.mount().is_some() && self.state().unserved_since.is_none()
    }

    pub fn daemon(&self) -> Option<ProcessId> {
        self.state().daemon.as_ref().map(|(process, _)| *process)
    }

    pub fn signal(&self, request: StopRequest) {
        if let Some((_, requests)) = &self.state().daemon {
            // A daemon that has a request already needs no second one.
            let _ = requests.try_send(request);
        }
    }

    pub fn power_on(&self) {
        let settings = os::random(|rng| {
            let drift_ppm = *DRIFTS_PPM.choose(rng).unwrap();
            HostSettings {
                drift_ppm: rng.random_range(-drift_ppm..=drift_ppm),
                kernel_release: KERNEL_RELEASES.choose(rng).unwrap(),
            }
        });
        os::boot(self.host, settings);
    }

    /// Cuts the power. The device may have done so already.
    pub fn power_off(&self) {
        os::power_off(self.host);
        self.state().is_stopping = true;
        while self.is_managed() {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.device.lose_power();
    }

    pub fn is_managed(&self) -> bool {
        self.state().is_managed
    }

    /// Starts the service, with a new mount.
    pub fn start(self: &Arc<Self>) {
        let mut state = self.state();
        assert!(!state.is_managed);
        state.memory = SimDisk::new();
        state.memory.set_capacity_bytes(MEMORY_BYTES);
        (state.is_managed, state.is_stopping) = (true, false);
        let node = self.clone();
        std::thread::spawn(move || node.manage());
    }

    /// Ends the last mount, if there is one. A daemon cannot mount here, so it gets a new mount to continue.
    fn mount_again(&self, listener: OwnedFd) -> Arc<KeptDescriptors> {
        let kernel = Kernel::new(self.host);
        self.state().mounted_at_us.push(now_us());
        let last = self.state().kernel.replace(kernel.clone());
        last.inspect(|last| last.abort());
        lease_rules::note_end_of_mount(self.host, Some(&kernel));
        let kept = Arc::new(KeptDescriptors {
            connection: os::open_device(kernel),
            log: new_mount_log(kernel::VERSION, kernel::CAPABILITIES).unwrap(),
            listener,
        });
        self.state().kept = Arc::downgrade(&kept);
        kept
    }

    /// Starts one daemon after the other, until the service stops.
    fn manage(&self) {
        let mut kept = self.mount_again(TcpListener::bind(self.address()).unwrap().into());
        while !self.state().is_stopping && os::has_power(self.host) {
            let exit = self.run_daemon(&kept);
            trace::line(Some(self.host), format_args!("the daemon has ended: {exit:?}"));
            let is_fenced = !is_continuable(kept.log.try_clone().unwrap());
            if is_fenced {
                kept = self.mount_again(kept.listener.try_clone().unwrap());
            }
            let mut state = self.state();
            state.ended_daemons += 1;
            state.unserved_since.get_or_insert_with(os::now);
            state.errors.extend(exit.clone().and_then(|exit| exit.error));
            if exit.is_some_and(|exit| !exit.keeps_mount) {
                assert!(
                    state.is_stopping || is_fenced,
                    "{} has unmounted its filesystem",
                    self.name()
                );
            }
            if !state.is_stopping && os::has_power(self.host) {
                let delay = RESTART_DELAY + std::mem::take(&mut state.start_delay);
                drop(state);
                std::thread::sleep(delay);
            }
        }
        self.state().kernel.iter().for_each(|kernel| kernel.abort());
        lease_rules::note_end_of_mount(self.host, None);
        let mut state = self.state();
        (state.kernel, state.daemon, state.unserved_since, state.is_managed) = (None, None, None, false);
    }

    /// Returns `None` if the daemon was killed.
    fn run_daemon(&self, kept: &Arc<KeptDescriptors>) -> Option<DaemonExit> {
        promises::note_start(self.host);
        let (sender, requests) = mpsc::channel(1);
        let exit = Arc::new(Mutex::new(None));
        let (store, kept, reported) = (self.store(), Arc::downgrade(kept), exit.clone());
        let mut state = self.state();
        let (feature_level, tuning) = (state.feature_level, self.tuning.clone());
        let process = os::spawn_process(self.host, move || {
            // These copies belong to the new process, and end with it.
            let copy = |descriptor: &OwnedFd| descriptor.try_clone().unwrap();
            let kept = kept.upgrade().map(|kept| KeptDescriptors {
                connection: copy(&kept.connection),
                log: copy(&kept.log),
                listener: copy(&kept.listener),
            });
            let exit = store.run(kept.unwrap(), requests, feature_level, tuning);
            *reported.lock() = Some(exit);
        });
        if let Some(calls) = state.fatal_calls.pop_front() {
            os::die_after_calls(process, calls);
        }
        if let Some(lines) = state.fatal_line.take() {
            os::die_after_lines(process, lines);
        }
        state.daemon = Some((process, sender));
        drop(state);
        os::wait_for_exit(process, None);
        self.state().daemon = None;
        exit.lock().take()
    }
}

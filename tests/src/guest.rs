//! A virtual machine with its own kernel, systemd, 1 GB of memory and a USB disk, as the third node of a cluster.
//!
//! QEMU emulates the processor, so a guest needs no KVM. `scripts/testing/guests.sh` makes the images.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use crate::net::in_netns;
use crate::status::Status;
use crate::{Cluster, Options, OwnCluster, assert_success, outcome, run, sh, wait_for};

/// The limit for one step in an emulator.
pub const PATIENCE: Duration = Duration::from_secs(300);
const NODE_INDEX: usize = 2;
const SHELL_PORT: u16 = 23;
/// QEMU releases the file of a pulled disk only a moment later.
const USB_DISK: &str = "usb-storage,drive=disk,id=usb,share-rw=on";

/// A kernel, and the machine that it runs on.
pub struct GuestModel {
    image: &'static str,
    emulator: &'static str,
    console: &'static str,
}

/// Debian 13. QEMU emulates this architecture faster, and it runs the program of the other tests.
pub const AMD64: GuestModel = GuestModel {
    image: "amd64",
    emulator: "qemu-system-x86_64 -M q35 -cpu Nehalem",
    console: "ttyS0",
};
/// Debian 13 on the processor of a Pi 3.
pub const ARM64_4K: GuestModel = GuestModel {
    image: "arm64",
    emulator: "qemu-system-aarch64 -M virt -cpu cortex-a53",
    console: "ttyAMA0",
};
/// Debian 13 with the processor and the page size of a Pi 5.
pub const ARM64_16K: GuestModel = GuestModel {
    image: "arm64-16k",
    emulator: "qemu-system-aarch64 -M virt -cpu cortex-a76",
    console: "ttyAMA0",
};

/// A path that `scripts/test` has put into this variable.
#[must_use]
pub fn prepared(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable).expect("run this test with `scripts/test full guests`");
    path.into()
}

/// A running guest, and the two other nodes of its cluster.
pub struct Guest {
    pub cluster: OwnCluster,
    model: &'static GuestModel,
    qemu: Child,
}

impl Guest {
    /// Boots a guest, installs `package`, and runs `bramble bootstrap` with the USB disk.
    #[must_use]
    pub fn join(test: &str, model: &'static GuestModel, package: &Path) -> Self {
        let options = Options {
            nodes: NODE_INDEX,
            ..Options::with_servers()
        };
        let cluster = Cluster::own(test, options);
        let dir = cluster.local_dir("guest");
        let card = prepared("BRAMBLE_TEST_GUESTS").join(model.image).join("card");
        run("cp", [&card, &dir]);
        File::create(dir.join("disk")).unwrap().set_len(2 << 30).unwrap();
        let ip = format!("ip -n {}", cluster.network().switch());
        sh(
            &dir,
            &format!("{ip} tuntap add guest mode tap; {ip} link set guest master bridge up"),
        );
        cluster.janitor().add_log(&dir.join("console"));
        let qemu = start_qemu(&cluster, model);
        let mut guest = Self { cluster, model, qemu };
        guest.wait_booted();
        guest.copy_in(package, "/root/bramble.deb");
        let peer = guest.cluster.node(0);
        // The image has the files of the required packages, but dpkg does not know them.
        guest.run(&format!(
            "dpkg --force-depends -i /root/bramble.deb
             until [ -b /dev/sda ]; do sleep 1; done
             bramble bootstrap --disk /dev/sda --yes-erase /dev/sda --peer {} --token {}",
            peer.listen,
            peer.token(&[])
        ));
        wait_for("the guest to vote", PATIENCE, || {
            (peer.status().voters() == 3).then_some(())
        });
        guest
    }

    fn wait_booted(&mut self) {
        let begun = Instant::now();
        let kernel = wait_for("the guest to boot", PATIENCE, || {
            assert_eq!(self.qemu.try_wait().unwrap(), None);
            std::thread::sleep(Duration::from_secs(1));
            outcome(&self.exchange("uname -rm", &[]).ok()?).ok()
        });
        eprintln!("Linux {} has booted in {:.0?}", kernel.trim(), begun.elapsed());
    }

    /// Starts a script through `tests/guest/test-shell`. Returns its input and output.
    pub fn start(&self, script: &str) -> io::Result<TcpStream> {
        let network = self.cluster.network();
        let connect = || TcpStream::connect((network.ip(NODE_INDEX), SHELL_PORT));
        let mut stream = in_netns(&network.netns(0).unwrap(), connect)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        write!(stream, "{}\n{script}", script.len())?;
        Ok(stream)
    }

    fn exchange(&self, script: &str, input: &[u8]) -> io::Result<Output> {
        let mut stream = self.start(script)?;
        stream.write_all(input)?;
        stream.shutdown(Shutdown::Write)?;
        let mut stdout = Vec::new();
        stream.read_to_end(&mut stdout)?;
        let code = stdout.split_off(stdout.len().saturating_sub(3));
        let code: i32 = String::from_utf8_lossy(&code)
            .trim()
            .parse()
            .map_err(io::Error::other)?;
        Ok(Output {
            status: ExitStatus::from_raw(code << 8),
            stdout,
            stderr: Vec::new(),
        })
    }

    /// Runs a shell script in the guest, stopping at its first failing command.
    #[must_use]
    pub fn try_run(&self, script: &str) -> Output {
        let output = self.exchange(script, &[]);
        output.unwrap_or_else(|error| panic!("`{script}` got no answer: {error}"))
    }

    /// Runs a script that must succeed. Returns its trimmed output.
    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        let output = self.try_run(script);
        assert_success(&output, || format!("`{script}`"));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Repeats a condition of the shell until it is true.
    pub fn wait_until(&self, condition: &str) {
        self.run(&format!("until {condition}; do sleep 1; done"));
    }

    /// Copies a file into the guest, and makes it executable.
    pub fn copy_in(&self, from: &Path, to: &str) {
        let copied = self.exchange(&format!("cat >{to}; chmod +x {to}"), &fs::read(from).unwrap());
        assert_success(&copied.unwrap(), || to);
    }

    #[must_use]
    pub fn status(&self) -> Status {
        self.try_status().expect("the guest's daemon answers")
    }

    #[must_use]
    pub fn try_status(&self) -> Option<Status> {
        serde_json::from_slice(&self.try_run("bramble status --json").stdout)
            .ok()
            .map(Status)
    }

    /// The messages of the kernel and of all services, over all boots.
    #[must_use]
    pub fn console(&self) -> String {
        let bytes = fs::read(self.cluster.local_dir("guest").join("console")).unwrap();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// The file behind the USB disk. The guest's page cache does not notice changes in it.
    #[must_use]
    pub fn disk_image(&self) -> PathBuf {
        self.cluster.local_dir("guest").join("disk")
    }

    /// Returns once the kernel has noticed it.
    pub fn pull_disk(&self) {
        self.change_usb("device_del usb", "USB disconnect");
    }

    /// Returns once the kernel has noticed it.
    pub fn plug_disk(&self) {
        self.change_usb(
            &format!("device_add {USB_DISK}"),
            "USB Mass Storage device detected",
        );
    }

    fn change_usb(&self, command: &str, message: &str) {
        let count = || self.console().matches(message).count();
        let before = count();
        writeln!(self.qemu.stdin.as_ref().unwrap(), "{command}").unwrap();
        wait_for(message, PATIENCE, || (count() > before).then_some(()));
    }

    /// Ends the guest at once, and boots it again. It loses its page cache, but nothing that its disks have received.
    pub fn cut_power(&mut self) {
        self.qemu.kill().unwrap();
        self.qemu.wait().unwrap();
        self.qemu = start_qemu(&self.cluster, self.model);
        self.wait_booted();
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

fn start_qemu(cluster: &Cluster, model: &GuestModel) -> Child {
    let GuestModel {
        image,
        emulator,
        console,
    } = model;
    let (switch, ip) = (cluster.network().switch(), cluster.network().ip(NODE_INDEX));
    let dir = cluster.local_dir("guest").display().to_string();
    // The card is about as slow as an SD card, so that a page fault takes time.
    let arguments = format!(
        "--net=/run/netns/{switch} qemu/usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2
         --library-path qemu/usr/lib/x86_64-linux-gnu qemu/usr/bin/{emulator}
         -L qemu/usr/share/qemu -L qemu/usr/share/seabios -m 1024 -nodefaults -no-reboot -display none -monitor stdio
         -chardev file,id=console,path={dir}/console,append=on -serial chardev:console
         -drive file={dir}/card,format=raw,if=virtio,cache=unsafe,throttling.bps-total=40000000,throttling.iops-total=2000
         -blockdev file,filename={dir}/disk,node-name=disk,cache.no-flush=on -device qemu-xhci -device {USB_DISK}
         -netdev tap,id=net,ifname=guest,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile=
         -kernel {image}/kernel -initrd {image}/initramfs -append"
    );
    let qemu = Command::new("nsenter")
        .args(arguments.split_whitespace())
        .arg(format!(
            "console={console} panic=-1 mitigations=off cryptomgr.notests net.ifnames=0 systemd.setenv=GUEST_IP={ip} \
             TERM=dumb systemd.hostname=guest systemd.show_status=no systemd.journald.forward_to_console"
        ))
        .current_dir(prepared("BRAMBLE_TEST_GUESTS"))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    cluster.janitor().add_pid(qemu.id());
    qemu
}

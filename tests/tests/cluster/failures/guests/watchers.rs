//! Replays rely on the kernel's cache of names, so the mirror's watcher also runs on the kernel of Debian.

use std::path::PathBuf;

use bramble_tests::guest::{AMD64, Guest, PATIENCE};
use bramble_tests::mirror::{MIRROR_COMMAND, MirrorNodes, MirrorProcess, MirrorRun};
use bramble_tests::{Seed, package};

use crate::applications::mirror::MirrorCluster;

struct WatchingGuest<'a>(&'a Guest, MirrorCluster<'a>);

impl MirrorNodes for WatchingGuest<'_> {
    fn mount(&self, node: usize) -> PathBuf {
        if node == 2 {
            "/mnt/cluster".into()
        } else {
            self.1.mount(node)
        }
    }

    fn volume(&self, node: usize, args: &str) -> bool {
        if node == 2 {
            self.0.try_run(&format!("bramble volume {args}")).status.success()
        } else {
            self.1.volume(node, args)
        }
    }
}

/// A kernel that does not cache the root's ACL sends one request for each path walk.
fn check_path_walks(guest: &Guest) {
    let requests = guest.run("reads() { cat /proc/$(systemctl show -P MainPID bramble)/io | sed -n 's/syscr: //p'; }
         sleep 20; before=$(reads); test $before -gt 100
         setpriv --reuid 33 perl -e 'stat q(/mnt/cluster/.) or die for 1..10000'; echo $(($(reads) - before))");
    assert!(requests.parse::<u32>().unwrap() < 15_000, "{requests} requests");
}

#[test]
#[ignore = "needs QEMU"]
fn a_mirror_follows_on_linux_6_12() {
    let out = tempfile::tempdir().unwrap();
    let guest = Guest::join("guest_mirror", &AMD64, &package::build(out.path()));
    assert!(guest.run("uname -r").starts_with("6.12."));
    check_path_walks(&guest);
    guest.copy_in(&std::env::current_exe().unwrap(), "/root/tests");
    let stream = guest
        .start(&format!("export tests=/root/tests; {MIRROR_COMMAND}"))
        .unwrap();
    let watcher = &mut MirrorProcess::connect(stream.try_clone().unwrap(), stream);
    let nodes = &WatchingGuest(
        &guest,
        MirrorCluster {
            cluster: &guest.cluster,
            kills_daemons: false,
        },
    );
    for seed in (Seed::new().value..).take(5) {
        MirrorRun {
            nodes,
            watcher,
            patience: PATIENCE / 3,
            seed,
        }
        .check();
    }
}

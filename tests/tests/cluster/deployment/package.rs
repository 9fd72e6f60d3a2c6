//! The Debian package of a debug build, installed for real on a temporary copy of this machine's root
//! directory.

use std::path::Path;
use std::time::Duration;

use bramble_tests::janitor::Janitor;
use bramble_tests::{package, run, sh};

/// Runs a script in a root directory that shows this machine's files, and keeps all changes to itself.
fn run_in_root_copy(janitor: &Janitor, script: &str) -> String {
    let dir = janitor.dir().display();
    sh(
        janitor.dir(),
        &format!(
            "mkdir -p upper work root
             cat >script <<'SCRIPT'\n{script}\nSCRIPT
             unshare --mount --pid --net --fork --kill-child --propagation private /bin/sh -euc '
                 # Not on the disk of {dir}, because the overlay shows that disk.
                 mount -t tmpfs tmpfs upper
                 mkdir upper/files upper/work
                 mount -t overlay -o lowerdir=/,upperdir=upper/files,workdir=upper/work overlay root
                 mount -t proc proc root/proc
                 mount -t tmpfs tmpfs root/tmp
                 mount --bind /dev root/dev
                 # Each call of dpkg would index all manual pages again.
                 rm -f root/var/lib/man-db/auto-update
                 cp script *.deb root/tmp
                 env -u BRAMBLE chroot root /bin/sh -eux /tmp/script 2>&1
             '"
        ),
    )
}

#[test]
fn the_package_installs_upgrades_and_goes_without_touching_the_store() {
    let janitor = Janitor::new(Duration::from_secs(900));
    let deb = package::build(janitor.dir());
    let version = run("dpkg-deb", ["--field", deb.to_str().unwrap(), "Version"]);
    assert!(
        version.contains("+git"),
        "two builds of different commits have the version {version}"
    );
    let list = run("dpkg-deb", ["--contents", deb.to_str().unwrap()]);
    for path in [
        "./usr/bin/bramble",
        "./usr/lib/bramble/daemon-ended",
        "./usr/lib/systemd/system/bramble.service",
        "./usr/lib/systemd/system/bramble-vip.path",
        "./usr/lib/systemd/system/bramble-disk.service",
        "./usr/lib/systemd/system/bramble-start.service",
        "./usr/lib/systemd/system/bramble-drain.service",
        "./usr/lib/systemd/system/docker.service.d/bramble.conf",
        "./usr/lib/udev/rules.d/90-bramble.rules",
        "./usr/share/man/man1/bramble.1.gz",
        "./usr/share/man/man1/bramble-vip.1.gz",
        "./usr/share/bash-completion/completions/bramble",
        "./usr/share/zsh/vendor-completions/_bramble",
        "./usr/share/fish/vendor_completions.d/bramble.fish",
        "./etc/bramble/environment",
        "./usr/share/bramble/monitoring/grafana-dashboard.json",
        "./usr/lib/bramble/measure",
        "./usr/share/bramble/monitoring/prometheus-rules.yml",
        "./usr/share/bramble/monitoring/zabbix-template.yaml",
        "./usr/share/doc/bramble/copyright",
        "./usr/share/doc/bramble/docs/INSTALL.md",
        "./usr/share/doc/bramble/stacks/zabbix.yml",
    ] {
        assert!(
            list.lines().any(|line| line.ends_with(path)),
            "no {path} in\n{list}"
        );
    }
    assert!(list.lines().all(|line| line.contains(" root/root ")), "{list}");

    let said = run_in_root_copy(
        &janitor,
        "cd /tmp
         [ ! -e /var/lib/bramble ]
         dpkg -i *.deb
         bramble --version
         dpkg-deb --fsys-tarfile *.deb | tar -xO ./usr/share/doc/bramble/copyright >notices
         for words in '= tokio v' '= fuser v' 'For Zstandard software'; do grep -q \"$words\" notices; done
         [ \"$(systemctl is-enabled bramble.service)\" = enabled ]
         [ -d /mnt/cluster ]
         if mkdir /mnt/cluster/local; then false; fi
         bash -c '. /usr/share/bash-completion/completions/bramble; complete -p bramble'
         # An upgrade keeps what the administrator has changed.
         echo BRAMBLE_LOG=debug >>/etc/bramble/environment
         systemctl disable bramble.service
         mkdir /var/lib/bramble/store; echo data >/var/lib/bramble/store/identity
         dpkg -i *.deb
         grep -q -x BRAMBLE_LOG=debug /etc/bramble/environment
         [ \"$(systemctl is-enabled bramble.service || true)\" = disabled ]
         mkdir -p /etc/keepalived
         echo '# Written by `bramble vip` for node one.' >/etc/keepalived/keepalived.conf
         dpkg -r bramble >said
         grep 'bramble export' said; grep 'chattr -i /mnt/cluster' said
         [ ! -e /usr/bin/bramble ]
         [ ! -e /etc/keepalived/keepalived.conf ]
         grep -q data /var/lib/bramble/store/identity
         # An installation undoes the removal.
         dpkg -i *.deb
         grep -q 'for node one' /etc/keepalived/keepalived.conf
         [ \"$(systemctl is-enabled bramble.service || true)\" = disabled ]
         systemctl enable bramble.service
         dpkg -r bramble
         dpkg -i *.deb
         [ \"$(systemctl is-enabled bramble.service)\" = enabled ]
         dpkg -P bramble
         [ ! -e /mnt/cluster ]
         [ ! -e /var/lib/bramble.removed ]
         [ ! -e /etc/bramble ]
         grep -q data /var/lib/bramble/store/identity
         # One command creates a node. Repeating it changes nothing.
         rm -rf /var/lib/bramble /mnt/cluster
         ip link set lo up
         node='--listen 127.0.0.1 --name one --start background --docker-plugin off'
         dpkg -i *.deb
         if setarch --uname-2.6 bramble bootstrap $node 2>said; then false; fi
         grep 'needs Linux 6.6.*linux-image' said
         [ ! -e /var/lib/bramble/store ]
         bramble bootstrap $node >said || { cat said /var/lib/bramble/bramble.log; false; }
         grep 'this node is ready' said
         if grep 'no daemon is running' said; then false; fi
         echo data >/mnt/cluster/file; sync /mnt/cluster/file
         bramble bootstrap $node >said || { cat said; false; }
         grep 'one is already node 1' said; grep 'runs already' said; grep 'this node is ready' said
         grep -x data /mnt/cluster/file
         # On an old kernel, an upgrade leaves the node as it is.
         program=$(stat -c %i /usr/bin/bramble)
         if setarch --uname-2.6 dpkg -i *.deb 2>said; then false; fi
         grep 'install the package linux-image' said
         [ \"$(dpkg-query -W -f '${db:Status-Abbrev}' bramble)$(stat -c %i /usr/bin/bramble)\" = \"ii $program\" ]
         bramble health
         cat /var/lib/bramble/bramble.log
         echo all is well",
    );
    let log = janitor.dir().join("log");
    std::fs::write(&log, &said).unwrap();
    janitor.add_log(&log);
    assert!(said.ends_with("all is well\n"), "{said}");
    assert!(
        !Path::new("/usr/share/doc/bramble/copyright").exists(),
        "it was installed on this machine"
    );
}

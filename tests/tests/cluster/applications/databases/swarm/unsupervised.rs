//! Two idle PostgreSQL servers that no supervisor knows: one in a person's login, and one in a sandbox. Each has at most
//! its working directory on the mount, and would write `pg_control` through an absolute path at its stop.

use bramble_tests::home::hosts::Host;

/// Each has its name, its port, and the command that runs its script.
const SERVERS: [(&str, u16, &str); 2] = [
    ("login", 8101, "sh -c"),
    ("sandbox", 8102, "unshare --mount sh -c"),
];
const AS_NOBODY: &str =
    "setpriv --reuid 65534 --regid 65534 --clear-groups env PATH=$(echo /usr/lib/postgresql/*/bin):$PATH";
/// A server that writes by itself would notice the fence, and end.
const IDLE: &str = "--wal_level=minimal --max_wal_senders=0 --autovacuum=off";

pub(super) fn install(host: &Host<'_>) {
    for (name, ..) in SERVERS {
        host.run(&format!(
            "install -d -o 65534 -m 700 /mnt/cluster/{name}
             {AS_NOBODY} initdb --no-sync --no-locale --wal-segsize=1 -U root /mnt/cluster/{name}; sync /mnt/cluster"
        ));
    }
    start(host);
}

/// On another host, this waits until the old servers have lost their locks.
pub(super) fn start(host: &Host<'_>) {
    for (name, port, shell) in SERVERS {
        let dir = format!("/mnt/cluster/{name}");
        let (bind, dir) = match name {
            "sandbox" => (format!("mount --bind {dir} /media;"), "/media"),
            _ => (String::new(), &*dir),
        };
        host.insist(&format!(
            "systemd-run --quiet --scope --slice user.slice {shell} \
             \"{bind} {AS_NOBODY} pg_ctl start -D {dir} -l /tmp/{name}.log -o '-k /tmp -p {port} {IDLE}'\""
        ));
    }
}

/// `old` has been fenced. The administrator stops what he finds there.
pub(super) fn check(old: &Host<'_>, successor: &Host<'_>) {
    let survivors = old.run("pkill --echo -INT --ns 1 --nslist pid -x postgres || true");
    assert_eq!(survivors, "", "an old server has outlived the new mount");
    old.insist("test $(bramble status | grep -c 'postgres (process') = 2");
    for (name, port, _) in SERVERS {
        successor.run(&format!(
            "{AS_NOBODY} pg_controldata /mnt/cluster/{name} | grep 'in production'
             {AS_NOBODY} psql -X -h /tmp -p {port} -U root postgres -c checkpoint"
        ));
    }
}

//! Measures how soon programs return after a fence.

use std::time::Duration;

use bramble_tests::figure;

use super::faults::signal;
use super::{home, machines, others};
use bramble_tests::home::hosts::Host;

const RUN: &str = "--network host --user 65534";

/// Prints the milliseconds from the new mount until each group of ten ports has served its page.
const WATCH: &str = r#"now() { echo $(($(date +%s%N) / 1000000)); }
    mount_id() { grep -F ' /mnt/cluster ' /proc/self/mountinfo | cut -d ' ' -f 3; }
    old=$(mount_id); GO_ON
    while [ "$(mount_id)" = "$old" ] || [ -z "$(mount_id)" ]; do sleep 0.02; done
    begin=$(now)
    for group in 910 911 912 913; do (
        for port in $(seq ${group}0 ${group}9); do
            until [ "$(busybox nc 127.0.0.1 $port </dev/null 2>/dev/null)" = page ]; do sleep 0.2; done
        done
        echo "$group $(($(now) - begin))"
    ) & done | sort"#;

const GROUPS: [&str; 4] = [
    "containers that only read",
    "services of Swarm that only read",
    "containers that write",
    "services of Swarm that write",
];

fn deploy(host: &Host<'_>) {
    host.run(&format!(
        r#"mkdir -m 777 /mnt/cluster/site; echo page >/mnt/cluster/site/page
        for port in $(seq 9100 9139); do
            server="exec nc -ll -p $port -e cat /data/page"
            [ $port -lt 9120 ] || server="exec 3>>/data/$port; exec nc -ll -p $port -e sh -c 'echo visit >&3 && cat /data/page'"
            options="--detach --name web$port {RUN} --mount type=bind,source=/mnt/cluster/site,target=/data"
            case $port in
                91[02]?) docker run $options --restart always databases sh -c "$server" ;;
                *) docker service create $options --no-resolve-image --constraint node.hostname=={} databases sh -c "$server" ;;
            esac
        done"#,
        host.name
    ));
    host.insist(
        "for port in $(seq 9100 9139); do busybox nc 127.0.0.1 $port </dev/null | grep -q page; done",
    );
}

#[test]
#[ignore = "measures, so it needs an idle machine"]
fn servers_soon_return_after_a_fence() {
    let home = home();
    let pis = home.three_pis();
    let hosts = machines(&home, &pis);
    let (host, other) = (&hosts[1], &hosts[others(1)[0]]);
    deploy(host);
    let readers = || {
        host.run(
            "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(docker ps -q -f 'name=web91[01]' | sort)",
        )
    };
    let before = readers();
    for _ in 0..3 {
        host.run(&signal("bramble", "STOP"));
        other.run("echo successor >>/mnt/cluster/site/9120");
        let times = host.run(&WATCH.replace("GO_ON", &signal("bramble", "CONT")));
        for (group, line) in GROUPS.iter().zip(times.lines()) {
            figure::time(group, Duration::from_millis(line[4..].parse().unwrap()));
        }
        assert_eq!(readers(), before, "a server that only reads was restarted");
    }
}

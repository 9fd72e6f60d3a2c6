//! Runs the commands of the manual as a reader types them.

use std::fs;

use bramble_tests::machine::BootedMachine;
use bramble_tests::wait_for;

use super::{Blog, PATIENCE, PAUSE, follow};
use bramble_tests::home::Home;
use bramble_tests::home::page::ManualPage;

#[test]
#[ignore = "needs the package of the previous release"]
fn the_update_steps_and_the_other_operations_lose_no_post() {
    let previous = std::env::var("BRAMBLE_PREVIOUS_PACKAGE").expect("`scripts/test full sites` sets this");
    let (home, page) = (Home::with_wordpress(), ManualPage::open("OPERATIONS.md"));
    fs::copy(previous, home.dir().join("srv/previous.deb")).unwrap();
    let (pis, spare, fourth) = (home.three_pis(), home.blank("spare", 3), home.blank("fourth", 4));
    let mut nodes = home.form_cluster(&pis, "previous");
    let blog = Blog::new(&home);
    blog.deploy(&nodes[0]);
    std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        wait_for("some posts", PATIENCE, || (blog.posts().len() > 3).then_some(()));
        update(&page, &nodes);
        blog.settle("the update", &nodes);
        page.run("\nOK: ", &nodes[..1], &[]);

        page.run("journalctl -u bramble", &nodes[..1], &[]);
        page.run("--dispatcher-heartbeat", &nodes[..1], &[]);
        page.run("Storage=persistent", &nodes[..1], &[]);
        // The first reboot after the update drains, too.
        nodes[1].wait_state("bramble-drain.service", "active");
        page.run(
            "systemctl poweroff",
            &nodes[1..2],
            &[("systemctl poweroff", "systemctl --dry-run poweroff")],
        );
        nodes.remove(1).shut_down();
        nodes.insert(1, home.boot(&pis[1]));
        follow(&nodes[1], "node_drained");
        blog.settle("a node that was off", &nodes);

        page.run(
            "apt install docker.io",
            &nodes[..1],
            &[("apt install", "apt install --no-upgrade --no-install-recommends")],
        );
        blog.settle("a restart of Docker", &nodes);

        page.run(
            "bramble move",
            &nodes[..1],
            &[("/dev/sdb", &format!("{0} --yes-erase {0}", pis[0].ssd))],
        );
        blog.settle("the move", &nodes);

        nodes.pop().unwrap().cut_power();
        page.run("LOOK: ", &nodes[..1], &[]);
        for pi in [&spare, &fourth] {
            let token = format!(
                "{} --disk {1} --yes-erase {1}",
                nodes[0].run("bramble token"),
                pi.stick
            );
            let blank = home.first_boot(pi);
            blank.run("dpkg --install /srv/bramble.deb");
            page.run(
                "--peer 192.168.1.11 --token TOKEN",
                std::slice::from_ref(&blank),
                &[("TOKEN", &token)],
            );
            nodes.push(blank);
        }
        page.run("bramble node rm", &nodes[..1], &[]);
        nodes.pop().unwrap().shut_down();
        nodes[2].run("bramble vip --remove; systemctl stop keepalived");
        page.run(
            "bramble vip --address",
            &nodes[2..],
            &[("apt install", "apt install --no-upgrade --no-install-recommends")],
        );
        blog.settle("a replaced and a removed machine", &nodes);
    });
    page.assert_all_have_run();
}

const POSTGRESQL_PATH: &str =
    "bin=$(ls -dv /usr/lib/postgresql/*/bin | tail -n 1); export PGHOST=/tmp PGUSER=postgres; cd /tmp";
/// One connection inserts rows until the file `enough` exists. Any error ends it.
const START_POSTGRESQL: &str = r#"install -d -o postgres -m 700 /mnt/cluster/pg
    runuser -u postgres -- $bin/initdb --data-checksums /mnt/cluster/pg
    runuser -u postgres -- $bin/pg_ctl -D /mnt/cluster/pg -l /tmp/pg.log -o '-k /tmp' start >/dev/null 2>&1
    $bin/psql -c 'create table rows (id serial primary key)'
    { until [ -e enough ]; do echo 'insert into rows default values;'; sleep 0.05; done |
        $bin/psql -v ON_ERROR_STOP=1 && echo finished; } >inserts 2>&1 &"#;
const CHECK_POSTGRESQL: &str = r#"sleep 2; touch enough; timeout 60 sh -c 'until grep -q finished inserts; do sleep 1; done'
    rows=$(grep -c INSERT inserts); echo $rows
    runuser -u postgres -- $bin/pg_ctl -D /mnt/cluster/pg -l /tmp/pg.log restart >/dev/null 2>&1
    test "$($bin/psql -At -c 'select count(*) from rows')" = $rows
    $bin/pg_amcheck --install-missing --heapallindexed
    runuser -u postgres -- $bin/pg_ctl -D /mnt/cluster/pg stop >/dev/null"#;

/// Updates one node and takes that back. Then updates all nodes.
fn update(page: &ManualPage, nodes: &[BootedMachine<'_>]) {
    let on_each = |command: &str| Vec::from_iter(nodes.iter().map(|node| node.run(command)));
    let are_new = || {
        let statuses = on_each("bramble status --json || true").into_iter();
        let version =
            |json: String| serde_json::from_str::<serde_json::Value>(&json).unwrap()["version"].clone();
        Vec::from_iter(statuses.map(|json| version(json) == env!("CARGO_PKG_VERSION")))
    };
    let package = |name: &str| format!("--yes --allow-downgrades --no-install-recommends /srv/{name}.deb");
    let (file, new, old) = (
        "./bramble_VERSION_arm64.deb",
        package("bramble"),
        package("previous"),
    );
    page.run("apt update && apt install bramble", &nodes[..1], &[(file, &new)]);
    page.run("drain --swarm\nsystemctl restart bramble", &nodes[..1], &[]);
    assert_eq!(are_new(), [true, false, false]);
    page.run("bramble=VERSION", &nodes[..1], &[(file, &old)]);
    assert_eq!(are_new(), [false; 3]);

    wait_for("the tasks", PATIENCE, || {
        std::thread::sleep(PAUSE);
        nodes[0]
            .try_run("docker ps | grep blog_web && bramble status | grep 'Any one node'")
            .then_some(())
    });
    let containers = on_each("docker ps -q");
    nodes[1].run(&format!("{POSTGRESQL_PATH}; {START_POSTGRESQL}"));
    page.run("apt update && apt install bramble", nodes, &[(file, &new)]);
    page.run("bramble upgrade", &nodes[..1], &[]);
    assert_eq!(are_new(), [true; 3]);
    assert_eq!(on_each("docker ps -q"), containers);
    eprintln!(
        "rows of PostgreSQL: {}",
        nodes[1].run(&format!("{POSTGRESQL_PATH}; {CHECK_POSTGRESQL}"))
    );
}

#[test]
#[ignore = "boots three machines"]
fn the_pages_on_setup_and_alerts_show_real_output() {
    let home = Home::with_wordpress();
    let pages = ["INSTALL.md", "CLUSTER-SIZES.md", "ALERTS.md"].map(ManualPage::open_consoles);
    let [install, sizes, alerts] = &pages;
    let pis = home.three_pis();
    let mut nodes = Vec::from_iter(pis.iter().map(|pi| home.first_boot(pi)));
    for node in &nodes {
        // PHP plays the servers that take the messages.
        node.run("dpkg --install /srv/bramble.deb; touch /srv/empty.php; systemd-run php -S 127.0.0.1:81 /srv/empty.php");
    }
    install.run_rest(&nodes, &[]);
    sizes.run_rest(&nodes[..1], &[]);
    nodes.pop().unwrap().cut_power();
    wait_for("the finding", PATIENCE, || {
        std::thread::sleep(PAUSE);
        nodes[0]
            .try_run("bramble status | grep 'LOOK: pi-3 has been away'")
            .then_some(())
    });
    let servers = [
        ("to ntfy", "to ntfy:http://127.0.0.1:81/bramble-1"),
        ("https://example.org", "http://127.0.0.1:81"),
    ];
    alerts.run_rest(&nodes[..1], &servers);
    pages.iter().for_each(ManualPage::assert_all_have_run);
}

#[test]
#[ignore = "boots a machine with GlusterFS"]
fn the_move_from_glusterfs_runs_and_has_a_way_back() {
    let (home, page) = (Home::with_wordpress(), ManualPage::open("GLUSTERFS.md"));
    let pi = home.blank("first", 1);
    let nodes = [home.install(
        &pi,
        "bramble bootstrap --listen 10.77.0.1 --no-swarm --mount /mnt/bramble",
    )];
    nodes[0].run(&format!(
        "echo 10.77.0.1 pi-1 >>/etc/hosts; mkfs.ext4 -q {0}; mount --mkdir {0} /mnt/brick; glusterd
         gluster volume create gv0 pi-1:/mnt/brick/gv0; gluster volume start gv0
         for at in gluster cluster; do mkdir -p /mnt/$at; mount -t glusterfs -o acl pi-1:/gv0 /mnt/$at; done
         mkdir /mnt/gluster/web; echo page >/mnt/gluster/web/index.html",
        pi.ssd
    ));
    let press_enter = [(
        "bramble import",
        "run() { while echo; do sleep 1; done | script -qec \"$*\" /dev/null; }; run bramble import",
    )];
    page.run("--to /mnt/bramble", &nodes, &press_enter);
    page.run("--volume web", &nodes, &press_enter);
    page.run("umount /mnt/cluster", &nodes, &[]);
    nodes[0].run(
        "cd /mnt/cluster; cmp web/index.html volumes/web/index.html; echo later >volumes/web/index.html",
    );
    page.run("rsync", &nodes, &[]);
    assert_eq!(
        nodes[0].run(
            "umount /mnt/gluster; mount -t glusterfs pi-1:/gv0 /mnt/gluster; cat /mnt/gluster/web/index.html"
        ),
        "later"
    );
    page.assert_all_have_run();
}

//! Runs the commands of RECOVERY.md under a running site.

use bramble_tests::machine::BootedMachine;
use bramble_tests::wait_for_ok;

use super::{Blog, PATIENCE, example, status, wait_finding};
use bramble_tests::home::page::ManualPage;
use bramble_tests::home::{Home, Pi};

fn recover_alone<'a>(
    page: &ManualPage,
    blog: &Blog<'_>,
    pis: &'a [Pi<'a>],
    nodes: &mut Vec<BootedMachine<'a>>,
) {
    nodes.drain(1..).for_each(BootedMachine::cut_power);
    let node = &nodes[0];
    page.run("systemctl stop docker.socket docker bramble    #", nodes, &[]);
    node.run("mkdir -p /mnt/usb /mnt/card");
    page.run("bramble export --to", nodes, &[]);
    node.run("test -s /mnt/usb/rescued/db/ibdata1; rm -r /mnt/usb/rescued");
    node.run(&format!(
        "mknod {0} b 7 {1}; mount {0} /mnt/card",
        pis[1].stick,
        &pis[1].stick["/dev/loop".len()..]
    ));
    page.run("--chunks-from", nodes, &[]);
    node.run("test -s /mnt/usb/rescued/db/ibdata1; rm -r /mnt/usb/rescued; umount /mnt/card");
    node.run(&format!("rm {}", pis[1].stick));
    // Without a terminal, an option answers the question.
    page.run(
        "bramble recover",
        nodes,
        &[("bramble recover", "bramble recover --yes")],
    );
    wait_finding(node, "swarm_down");
    // Docker refuses to choose between the machine's own address and the virtual one.
    example::find(nodes, "ip address | grep 10.77.0.100/");
    // This unit waits for Swarm's leader. Meanwhile, `status` holds its advice back for five minutes, because the other
    // managers may only be late. The test stops the unit in place of that wait.
    node.run("systemctl stop bramble-drain");
    wait_for_ok("the advice for a new Swarm", PATIENCE, || {
        let text = status(node);
        let has_advice = text.contains("docker swarm init --force-new-cluster --advertise-addr 10.77.0.1`");
        has_advice.then_some(()).ok_or(text)
    });
    node.run("systemctl start --no-block bramble-drain");
    page.run("--force-new-cluster", nodes, &[]);
    example::find(nodes, "docker ps | grep blog_db");
    for pi in &pis[1..] {
        let other = blog.home.boot(pi);
        // The daemon and Docker now wait for a majority that never comes.
        example::find(
            std::slice::from_ref(&other),
            "pgrep -x bramble && ! systemctl list-jobs | grep -e mount -e bramble-start",
        );
        page.run(
            "rm -r /var/lib/bramble/store",
            std::slice::from_ref(&other),
            &[("TOKEN", &nodes[0].run("bramble token"))],
        );
        nodes.push(other);
    }
}

fn lock_out_thief<'a>(page: &ManualPage, home: &Home, spare: &'a Pi<'a>, nodes: &mut Vec<BootedMachine<'a>>) {
    nodes[0].run("mount --mkdir -t tmpfs tmpfs /mnt/nas; bramble backup to /mnt/nas/bramble");
    nodes.pop().unwrap().cut_power();
    wait_finding(&nodes[0], "node_away");
    page.run("--new-key", &nodes[..1], &[("sftp:nas:", "/mnt/nas")]);
    page.run("rekey --to", &nodes[..1], &[]);
    let keys = nodes[0].run("base64 /root/rekey");
    nodes[1].run(&format!("echo '{keys}' | base64 -d >/root/rekey"));
    page.run("rekey --from", nodes, &[]);
    example::find(&nodes[..1], "docker node ls");
    page.run("ca --rotate", &nodes[..1], &[]);
    nodes.push(home.install(
        spare,
        &format!(
            "bramble bootstrap --peer 10.77.0.1 --token {}",
            nodes[0].run("bramble token")
        ),
    ));
}

fn change_address(node: &BootedMachine<'_>, from: usize, to: usize) {
    node.run(&format!("ip address del 10.77.0.{from}/24 dev eth0"));
    node.give_address(to);
}

#[test]
#[ignore = "boots four machines with Docker and WordPress"]
fn each_command_of_the_page_runs() {
    let (home, page) = (Home::with_wordpress(), ManualPage::open("RECOVERY.md"));
    let (pis, spare) = (home.three_pis(), home.blank("spare", 3));
    let mut nodes = home.form_cluster(&pis, "bramble");
    let blog = Blog::new(&home);
    blog.deploy(&nodes[0]);
    std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        blog.settle("the first start", &nodes);
        // Only a majority has each confirmed post, and the leader is always a part of it.
        nodes[1..].iter().for_each(|node| drop(node.run("bramble drain")));
        recover_alone(&page, &blog, &pis, &mut nodes);
        blog.settle("two dead machines", &nodes);

        lock_out_thief(&page, &home, &spare, &mut nodes);
        blog.settle("a stolen machine", &nodes);

        change_address(&nodes[0], 1, 21);
        page.run("node address pi-1 192.168.1.21\nsystemctl", &nodes[..1], &[]);
        page.run("docker swarm leave --force\nbramble bootstrap", &nodes[..1], &[]);
        blog.settle("a new address", &nodes);

        for (node, from, to) in [(0, 21, 31), (1, 2, 32), (2, 3, 33)] {
            change_address(&nodes[node], from, to);
        }
        page.run("node address pi-3", &nodes, &[]);
        for (node, old) in nodes.chunks(1).zip(["10.77.0.21", "10.77.0.2", "10.77.0.3"]) {
            page.run("ip address add", node, &[("OLD", old)]);
        }
        for node in nodes.chunks(1) {
            example::find(
                node,
                "test $(docker node ls | grep Ready | grep -c -e Reachable -e Leader) = 3",
            );
            page.run("docker swarm leave --force\nbramble bootstrap", node, &[]);
        }
        nodes.iter().for_each(|node| {
            drop(node.run("ip address del $(ip -o address | grep -o -E '10.77.0.(2|3|21)/24') dev eth0"))
        });
        page.run("bramble vip --address", &nodes, &[]);
        blog.settle("three new addresses", &nodes);
    });

    nodes.drain(1..).for_each(BootedMachine::cut_power);
    page.run("BRAMBLE_DOCKER_WAIT=no", &nodes, &[]);
    nodes[0].run("! bramble health; docker run --rm --network none php true");
    page.assert_all_have_run();
}

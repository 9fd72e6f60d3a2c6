//! Follows the tutorial, and the pages that show output for its cluster. Then all machines are lost.

use bramble_tests::machine::BootedMachine;
use bramble_tests::{sh, wait_for};

use super::example::{self, WEB};
use super::{Blog, PATIENCE, PAUSE, on_all_at_once};
use bramble_tests::home::page::ManualPage;
use bramble_tests::home::{Home, Pi};

/// The machines reach no mirror and no registry. They have Docker, keepalived and the images already.
const OFFLINE: [(&str, &str); 7] = [
    ("apt update", "apt-get check"),
    ("apt install", "apt install --no-upgrade --no-install-recommends"),
    ("./bramble_*_arm64.deb", "/srv/bramble.deb"),
    ("docker pull", "docker image inspect -f found"),
    ("stack deploy", "stack deploy --resolve-image never"),
    // Without a terminal, an option answers the question.
    ("/dev/sda", "$(cat /root/stick) --yes-erase $(cat /root/stick)"),
    ("sftp:nas:", "/mnt/usb"),
];

/// Steps 1 and 2.
fn form_cluster<'a>(home: &Home, pis: &'a [Pi<'a>], tutorial: &ManualPage) -> Vec<BootedMachine<'a>> {
    let nodes = Vec::from_iter(pis.iter().map(|pi| home.first_boot(pi)));
    for (node, pi) in nodes.iter().zip(pis) {
        node.run(&format!(
            "echo {} >/root/stick; cp /srv/restic /usr/bin",
            pi.stick
        ));
    }
    tutorial.run("apt install", &nodes, &OFFLINE);
    nodes.iter().for_each(example::prepare);
    tutorial.run("--listen", &nodes, &OFFLINE);
    tutorial.run("NODE ", &nodes, &OFFLINE);
    nodes
}

fn mount_backup_disk(node: &BootedMachine<'_>, disk: &str) {
    let minor = disk.trim_start_matches("/dev/loop");
    node.run(&format!(
        "[ -e {disk} ] || mknod {disk} b 7 {minor}; mount --mkdir {disk} /mnt/usb"
    ));
}

#[test]
#[ignore = "boots six machines with Docker and WordPress"]
fn the_site_survives_a_pulled_plug_and_the_loss_of_all_machines() {
    let (home, tutorial) = (Home::with_debian("trixie"), ManualPage::open("TUTORIAL.md"));
    let pages = ["../README.md", "DIAGNOSIS.md", "VOLUMES.md"].map(ManualPage::open_consoles);
    let restores = ManualPage::open_consoles("RESTORE.md");
    let backups = ManualPage::open_consoles("BACKUP.md");
    example::pack_images(&home);
    sh(home.dir(), "cp /usr/bin/restic srv");
    let (pis, blank_pis) = (
        home.three_pis(),
        [1, 2, 3].map(|host| home.blank(&format!("blank{host}"), host)),
    );
    let blog = Blog {
        services: example::SERVICES,
        ..Blog::new(&home)
    };
    let wait_site = || {
        wait_for("the site", PATIENCE, || {
            std::thread::sleep(PAUSE);
            blog.answers().then_some(())
        })
    };

    let mut nodes = form_cluster(&home, &pis, &tutorial);
    tutorial.run("docker pull", &nodes, &OFFLINE);
    tutorial.run("stack deploy", &nodes, &OFFLINE);
    example::start_mesh(&nodes[0], "wordpress_inside", WEB);
    blog.set_up(&nodes[0], "wordpress");
    std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        blog.settle("the first start", &nodes);
        let tasks = tutorial.run("service ps", &nodes, &[]);
        let running = tasks.lines().find(|line| line.contains("Running")).unwrap();
        let index = (1..=3)
            .position(|host| running.contains(&format!("pi-{host}")))
            .unwrap();
        nodes.remove(index).cut_power();
        example::find(&nodes, "docker ps | grep wordpress_db");
        wait_site();
        nodes.insert(index, home.boot(&pis[index]));
        blog.settle("the pulled plug", &nodes);
    });
    // The restore would take later posts back.
    tutorial.run_rest(&nodes, &[]);
    std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        blog.settle("the restore of the site", &nodes);
        pages.iter().for_each(|page| page.run_rest(&nodes[..1], &[]));
        for block in [
            "bramble undelete",
            "restore web before-update",
            "volume rm web-test",
        ] {
            restores.run(block, &nodes[..1], &[]);
        }
    });

    let disk = &pis[0].ssd;
    nodes[0].run(&format!("mkfs.ext4 -q {disk}"));
    mount_backup_disk(&nodes[0], disk);
    let said = backups.run("backup now", &nodes[..1], &OFFLINE);
    let key = said.lines().find_map(|line| line.strip_prefix("    ")).unwrap();
    restores.run("--replace", &nodes[..1], &OFFLINE);
    on_all_at_once(&mut nodes, BootedMachine::cut_power);
    assert!(!blog.answers());

    let nodes = form_cluster(&home, &blank_pis, &tutorial);
    mount_backup_disk(&nodes[0], disk);
    nodes[0].run(&format!("echo {key} >/root/key"));
    restores.run_rest(&nodes[..1], &OFFLINE);
    example::start_mesh(&nodes[0], "wordpress_inside", WEB);
    wait_site();
    eprintln!("{} posts are back", blog.check_posts("the restore"));
    assert!(blog.publish(0));
    pages
        .iter()
        .chain([&tutorial, &restores, &backups])
        .for_each(ManualPage::assert_all_have_run);
}

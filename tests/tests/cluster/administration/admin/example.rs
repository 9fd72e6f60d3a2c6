//! Runs `scripts/stacks/wordpress.yml` from the package, on machines without a registry and without IPVS.

use std::time::Duration;

use bramble_tests::machine::BootedMachine;
use bramble_tests::{images, sh, wait_for};

use super::{Blog, PATIENCE, PAUSE};
use crate::containers::stacks::{adapt_to_docker, commands};
use bramble_tests::home::{Home, Pi, VIP, stack_dir};

const STACKS: &str = "/usr/share/doc/bramble/stacks";
pub const TRAEFIK: &str = "traefik_traefik";
/// Those of the stack, and the mesh.
pub const SERVICES: usize = 4;
pub const DATABASE: &str = "wordpress_db";
pub const WEB: &str = "wordpress_wordpress";

/// These give the stack's images the programs of this machine.
const IMPORT_DATABASE: &str = r#"set -- $(sed -n 's/^    image: //p' wordpress.yml)
docker import --change 'ENTRYPOINT ["entrypoint.sh"]' /srv/database.tar $1"#;
const IMPORT_WEB: &str = r#"docker import --change 'ENTRYPOINT ["entrypoint.sh"]' --change 'CMD ["apache2-foreground"]' /srv/wordpress.tar $2
docker tag $2 mesh"#;

/// Takes out of an example what needs IPVS, a registry or Let's Encrypt.
const WITHOUT_INTERNET: &str = r"sed -i 's/^    deploy:$/&\n      endpoint_mode: dnsrr/; /^    ports:/d
    s/stack deploy/& --resolve-image never/; /redirections/d; /--certificatesResolvers/d'";

/// Swarm's routing mesh needs IPVS. In its place, a task on each machine connects to the name of a service. Swarm gives a
/// task that name at the moment at which the mesh would take it.
pub fn start_mesh(node: &BootedMachine<'_>, network: &str, service: &str) {
    node.run(&format!(
        "docker service create --detach --no-resolve-image --name mesh --mode global --network {network} --endpoint-mode dnsrr \
         --publish mode=host,target=80,published=80 --entrypoint socat mesh TCP-LISTEN:80,fork,reuseaddr,backlog=128 TCP:{service}:80"
    ));
}

/// Imports the images, and adapts the package's examples to this machine.
pub fn prepare(node: &BootedMachine<'_>) {
    prepare_with(node, IMPORT_WEB);
}

/// The same for a stack that has only its database.
pub fn prepare_only_database(node: &BootedMachine<'_>) {
    prepare_with(
        node,
        "sed -i '/^  wordpress:/,/^networks:/{/^networks:/!d}' wordpress.yml",
    );
}

fn prepare_with(node: &BootedMachine<'_>, script: &str) {
    node.run(&format!(
        "cd {STACKS}; {IMPORT_DATABASE}; {script}; sync -f /var/lib/docker; {WITHOUT_INTERNET} *.yml; {}",
        adapt_to_docker("*.yml")
    ));
}

pub fn deploy(node: &BootedMachine<'_>, file: &str) {
    let commands = commands(&node.run(&format!("cat {STACKS}/{file}")));
    node.run(&format!("cd {STACKS}\n{commands}"));
}

/// Must run before the machines are made.
pub fn pack_traefik(home: &Home) {
    let program = std::env::var("BRAMBLE_TEST_TRAEFIK").expect("`scripts/test full outages` sets this");
    let tree = home.dir().join("traefik");
    images::fill(images::BUSYBOX, &tree);
    sh(
        &tree,
        &format!("cp {program} bin; cp --parents /lib64/ld-* . || true; tar -cf ../srv/traefik.tar ."),
    );
}

/// Publishes the site as the head of `traefik.yml` says, but without TLS.
pub fn put_behind_traefik(blog: &mut Blog<'_>, nodes: &[BootedMachine<'_>]) {
    for node in nodes {
        node.run(r#"docker import --change 'ENTRYPOINT ["traefik"]' /srv/traefik.tar traefik:v3; sync -f /var/lib/docker"#);
    }
    deploy(&nodes[0], "traefik.yml");
    nodes[0].run(&format!(
        "docker service rm mesh; docker service update --detach --no-resolve-image --network-add proxy \
         --label-add traefik.enable=true --label-add 'traefik.http.routers.blog.rule=Host(`{VIP}`)' \
         --label-add traefik.http.services.blog.loadbalancer.server.port=80 {WEB}"
    ));
    start_mesh(&nodes[0], "proxy", TRAEFIK);
    blog.services += 2;
}

/// Must run before the machines are made.
pub fn pack_images(home: &Home) {
    pack_image(home, "database", images::MARIADB);
    pack_image(home, "wordpress", images::APACHE);
}

pub fn pack_image(home: &Home, name: &str, programs: &str) {
    let tree = home.dir().join(name);
    images::fill(programs, &tree);
    let scripts = stack_dir().join(format!("{name}-image"));
    sh(
        &tree,
        &format!(
            "cp {}/* bin; cp ../srv/site.tar.gz .; tar -cf ../srv/{name}.tar .",
            scripts.display()
        ),
    );
}

pub fn start<'a>(home: &'a Home, pis: &'a [Pi<'a>]) -> (Blog<'a>, Vec<BootedMachine<'a>>) {
    let nodes = home.form_cluster(pis, "bramble");
    nodes.iter().for_each(prepare);
    deploy(&nodes[0], "wordpress.yml");
    start_mesh(&nodes[0], "wordpress_inside", WEB);
    let blog = Blog {
        services: SERVICES,
        ..Blog::new(home)
    };
    blog.set_up(&nodes[0], "wordpress");
    eprintln!(
        "{}",
        nodes[0].run("cat /etc/debian_version; docker --version; keepalived --version 2>&1 | head -n 1")
    );
    (blog, nodes)
}

/// The index of the first machine on which `script` succeeds.
pub fn find(nodes: &[BootedMachine<'_>], script: &str) -> usize {
    wait_for(script, PATIENCE, || {
        std::thread::sleep(PAUSE / 4);
        nodes.iter().position(|node| node.try_run(script))
    })
}

/// Moves the only task of a service.
pub fn place(nodes: &[BootedMachine<'_>], service: &str, index: usize) {
    let runs = format!("docker ps -q --filter name={service}. --filter health=healthy | grep .");
    if find(nodes, &runs) != index {
        let set_others = |availability: &str| {
            for host in (1..=nodes.len()).filter(|host| *host != index + 1) {
                nodes[index].run(&format!(
                    "docker node update --availability {availability} pi-{host}"
                ));
            }
        };
        set_others("pause");
        nodes[index].run(&format!(
            "docker service update --detach --no-resolve-image --force {service}"
        ));
        find(&nodes[index..=index], &runs);
        set_others("active");
    }
}

pub fn place_address(nodes: &[BootedMachine<'_>], index: usize) {
    let others = || {
        nodes
            .iter()
            .enumerate()
            .filter(|(at, _)| *at != index)
            .map(|(_, node)| node)
    };
    others().for_each(|node| drop(node.run("systemctl stop keepalived")));
    find(&nodes[index..=index], &format!("ip address | grep {VIP}/"));
    others().for_each(|node| drop(node.run("systemctl start keepalived")));
    // keepalived takes an address only after two checks.
    std::thread::sleep(Duration::from_secs(6));
}

#[test]
#[ignore = "boots three machines with Docker and WordPress"]
fn a_crawler_cannot_fill_the_memory_of_a_node() {
    const CLIENTS: usize = 60;
    let home = Home::with_debian("trixie");
    pack_images(&home);
    let pis = home.three_pis();
    let (blog, nodes) = start(&home, &pis);
    let container = format!("$(docker ps -q --filter name={WEB}.)");
    let node = &nodes[find(&nodes, &format!("test -n \"{container}\""))];
    let before = node.run(&format!("echo {container}"));
    let pages: usize = std::thread::scope(|scope| {
        let client = || (0..5).filter(|_| blog.answers()).count();
        let clients = Vec::from_iter((0..CLIENTS).map(|_| scope.spawn(client)));
        clients.into_iter().map(|client| client.join().unwrap()).sum()
    });
    let sizes =
        node.run("for pid in $(pgrep -x apache2); do grep ^Pss: /proc/$pid/smaps_rollup || true; done");
    let sizes_kib = Vec::from_iter(
        sizes
            .lines()
            .map(|line| line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()),
    );
    let used_mib = sizes_kib.iter().sum::<u64>() >> 10;
    eprintln!(
        "{pages} pages for {CLIENTS} clients; {} processes of Apache have {used_mib} MiB",
        sizes_kib.len()
    );
    assert_eq!(
        (pages, node.run(&format!("echo {container}"))),
        (5 * CLIENTS, before)
    );
    assert!(sizes_kib.len() <= 10 && used_mib < 192);
}

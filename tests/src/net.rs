//! The network between the nodes of a cluster.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU8, Ordering};

use bramble_hosts::network::{add_host, add_switch, enter_netns};

use crate::janitor::Janitor;
use crate::run::run;

const PORT: u16 = 7400;

/// The network of one cluster. No packet leaves the machine.
#[derive(Debug, Clone)]
pub enum Network {
    /// Loopback addresses that only this cluster uses.
    Loopback {
        /// Address of the first node. Those of the others follow it.
        first: Ipv4Addr,
    },
    /// A network namespace for each node. A bridge in another namespace connects them, so that tests can cut
    /// links.
    Namespaces {
        /// The namespace with the bridge. The names of the nodes' namespaces derive from it.
        switch: String,
    },
}

impl Network {
    /// Chooses loopback addresses that no other test process and no other cluster of this process uses:
    /// `127.a.b.c`.
    #[must_use]
    pub fn loopback() -> Self {
        static CLUSTERS: AtomicU8 = AtomicU8::new(0);
        let run = std::process::id();
        let mut candidates = (0..60).map(|_| {
            let cluster = u32::from(CLUSTERS.fetch_add(1, Ordering::Relaxed));
            let parts = [
                100 + run / 62 % 150,
                run % 62 * 4 + cluster / 15 % 4,
                cluster % 15 * 16 + 1,
            ];
            let [a, b, c] = parts.map(|part| u8::try_from(part).expect("below 256"));
            Ipv4Addr::new(127, a, b, c)
        });
        // The addresses repeat after 60 clusters, and a shared cluster lives as long as the process.
        let first = candidates.find(|first| TcpStream::connect((*first, PORT)).is_err());
        Self::Loopback {
            first: first.expect("fewer than 60 clusters run"),
        }
    }

    /// Creates namespaces for `nodes` nodes, and a bridge between them.
    ///
    /// # Panics
    /// If that does not work.
    #[must_use]
    pub fn namespaces(janitor: &Janitor, nodes: usize) -> Self {
        let switch = janitor.process.unique_name("switch");
        add_switch(&janitor.process, &switch).unwrap();
        let network = Self::Namespaces { switch };
        for node in 0..nodes {
            let (host, ip) = (network.netns(node).unwrap(), network.ip(node));
            add_host(&janitor.process, &host, &ip, network.switch(), &port_name(node)).unwrap();
        }
        network
    }

    /// The network namespace of a node, if it has one.
    #[must_use]
    pub fn netns(&self, node: usize) -> Option<String> {
        match self {
            Self::Loopback { .. } => None,
            Self::Namespaces { switch } => Some(format!("{}n{node}", switch.trim_end_matches("switch"))),
        }
    }

    /// The option with which `nsenter` runs a program in a node's network.
    fn enter(&self, node: usize) -> String {
        let netns = self.netns(node).expect("loopback nodes share a network");
        format!("--net=/run/netns/{netns}")
    }

    /// The namespace with the bridge.
    pub(crate) fn switch(&self) -> &str {
        let Self::Namespaces { switch } = self else {
            panic!("a loopback network has no switch")
        };
        switch
    }

    pub(crate) fn ip(&self, node: usize) -> String {
        match self {
            Self::Loopback { first } => {
                let node = u32::try_from(node).expect("few nodes");
                std::net::Ipv4Addr::from_bits(first.to_bits() + node).to_string()
            }
            Self::Namespaces { .. } => format!("10.77.0.{}", node + 1),
        }
    }

    /// The address that a node listens on.
    #[must_use]
    pub fn listen(&self, node: usize) -> String {
        format!("{}:{PORT}", self.ip(node))
    }

    /// Opens a port that the nodes reach through their cables.
    #[must_use]
    pub fn listen_at_switch(&self) -> TcpListener {
        let switch = self.switch();
        let ip = self.ip(249);
        run(
            "ip",
            [
                "-n",
                switch,
                "addr",
                "replace",
                &format!("{ip}/24"),
                "dev",
                "bridge",
            ],
        );
        in_netns(switch, || TcpListener::bind((ip, 0)).unwrap())
    }

    /// Cuts a node's cable at the switch. Everything that is sent from or to the node is lost silently.
    ///
    /// # Panics
    /// On a loopback network, which has no cables.
    pub fn cut(&self, node: usize) {
        let Self::Namespaces { switch } = self else {
            panic!("loopback links cannot be cut")
        };
        run("ip", ["-n", switch, "link", "set", &port_name(node), "nomaster"]);
    }

    /// Repairs what [`Network::cut`] cut.
    ///
    /// # Panics
    /// On a loopback network.
    pub fn heal(&self, node: usize) {
        let Self::Namespaces { switch } = self else {
            panic!("loopback links cannot be cut")
        };
        run(
            "ip",
            ["-n", switch, "link", "set", &port_name(node), "master", "bridge"],
        );
    }

    /// Limits what a node sends and receives, for example to `10mbit`.
    pub fn slow_down(&self, node: usize, rate: &str) {
        let netns = self.netns(node).expect("loopback links have no rate");
        for (netns, device) in [(self.switch(), &*port_name(node)), (&*netns, "eth0")] {
            let qdisc = ["-n", netns, "qdisc", "replace", "dev", device, "root"];
            let limit = ["tbf", "rate", rate, "burst", "16kb", "latency", "50ms"];
            run("tc", qdisc.iter().chain(&limit));
        }
    }

    /// Makes a node send packets as a real network card does. Otherwise large ones pass any MTU.
    pub fn split_packets(&self, node: usize) {
        let netns = self.netns(node).expect("loopback links have no MTU");
        run("ip", ["-n", &netns, "link", "set", "eth0", "gso_max_segs", "1"]);
    }

    /// Makes the switch drop a node's packets above this size, without a notice.
    pub fn set_port_mtu(&self, node: usize, bytes: u32) {
        let (port, bytes) = (port_name(node), bytes.to_string());
        run("ip", ["-n", self.switch(), "link", "set", &port, "mtu", &bytes]);
    }

    /// Cuts all links at once, as a switch does that loses its power.
    ///
    /// # Panics
    /// On a loopback network.
    pub fn cut_all(&self) {
        self.set_switch("down");
    }

    /// Repairs what [`Network::cut_all`] cut.
    ///
    /// # Panics
    /// On a loopback network.
    pub fn heal_all(&self) {
        self.set_switch("up");
    }

    fn set_switch(&self, state: &str) {
        let Self::Namespaces { switch } = self else {
            panic!("loopback links cannot be cut")
        };
        run("ip", ["-n", switch, "link", "set", "bridge", state]);
    }

    /// Drops everything that `from` sends to `to`, and nothing else.
    ///
    /// # Panics
    /// On a loopback network.
    pub fn cut_way(&self, from: usize, to: usize) {
        // An address that no network card has.
        let nobody = ["lladdr", "02:00:00:00:00:01", "nud", "permanent"];
        self.set_neighbor("replace", from, to, &nobody);
    }

    /// Repairs what [`Network::cut_way`] cut.
    ///
    /// # Panics
    /// On a loopback network.
    pub fn heal_way(&self, from: usize, to: usize) {
        self.set_neighbor("del", from, to, &[]);
    }

    fn set_neighbor(&self, change: &str, from: usize, to: usize, options: &[&str]) {
        let netns = self.netns(from).expect("loopback links cannot be cut");
        let to = self.ip(to);
        let args = ["-n", &netns, "neigh", change, &to, "dev", "eth0"];
        run("ip", args.iter().chain(options));
    }

    /// Returns how many open connections to other nodes the kernel of node `from` has with node `to`.
    ///
    /// # Panics
    /// On a loopback network.
    #[must_use]
    pub fn connections(&self, from: usize, to: usize) -> usize {
        let (net, to) = (self.enter(from), self.ip(to));
        let open = run(
            "nsenter",
            [&net, "ss", "-Htn", "state", "established", "dst", &to],
        );
        open.lines().count()
    }

    /// Returns how many pings a node has received.
    ///
    /// # Panics
    /// On a loopback network.
    #[must_use]
    pub fn pings_received(&self, node: usize) -> u64 {
        let text = run("nsenter", [&self.enter(node), "cat", "/proc/net/snmp"]);
        // The first line has names, and the second has numbers.
        let mut lines = text.lines().filter(|line| line.starts_with("Icmp: "));
        let [names, numbers] = [lines.next(), lines.next()].map(|line| line.expect("counters").split(' '));
        let mut fields = names.zip(numbers);
        let (_, count) = fields
            .find(|(name, _)| *name == "InEchos")
            .expect("a counter of pings");
        count.parse().unwrap()
    }

    /// Returns whether `to` answers a ping from `from`. This proves that a link works, or that it is cut.
    ///
    /// # Panics
    /// On a loopback network.
    #[must_use]
    pub fn reaches(&self, from: usize, to: usize) -> bool {
        let probe = format!("ping -c 1 -W 1 {} >/dev/null 2>&1", self.ip(to));
        crate::run::try_run("nsenter", [&self.enter(from), "/bin/sh", "-c", &probe])
            .status
            .success()
    }
}

/// Opens a socket in a network namespace. The socket stays there when the thread ends.
pub fn in_netns<T: Send>(name: &str, open: impl FnOnce() -> T + Send) -> T {
    let enter = || {
        enter_netns(name).unwrap();
        open()
    };
    std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
}

fn port_name(node: usize) -> String {
    format!("port{node}")
}

//! Reads the kernel's network tables: whether this machine has the virtual address, whether keepalived works,
//! and how much an interface has carried.
//!
//! It parses the text files in /proc, because the daemon's sandbox allows no netlink sockets. A table that
//! cannot be read counts as empty.

use std::net::{IpAddr, Ipv4Addr};

/// In the table of raw sockets, the protocol stands in place of the port. VRRP is protocol 112.
const VRRP_SUFFIX: &str = ":0070";

fn table(name: &str) -> String {
    std::fs::read_to_string(format!("/proc/self/net/{name}")).unwrap_or_default()
}

/// Whether a process on this machine has a raw socket for VRRP, the protocol with which keepalived moves the
/// address. Looking for the process would not do: it also exists without a configuration.
#[must_use]
pub fn runs_keepalived() -> bool {
    ["raw", "raw6"].iter().any(|name| has_vrrp_socket(&table(name)))
}

fn has_vrrp_socket(table: &str) -> bool {
    let mut locals = table.lines().filter_map(|line| line.split_whitespace().nth(1));
    locals.any(|local| local.ends_with(VRRP_SUFFIX))
}

/// Whether an interface of this machine has the address. Trying to bind it would prove nothing on a machine
/// with `ip_nonlocal_bind`.
pub(super) fn has_address(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => has_local_route(&table("fib_trie"), &ip.to_string()),
        IpAddr::V6(ip) => table("if_inet6").contains(&format!("{:032x} ", ip.to_bits())),
    }
}

/// In `fib_trie`, each leaf begins with `|-- ADDRESS`, and lists its routes in the next lines.
fn has_local_route(trie: &str, ip: &str) -> bool {
    let mut leaves = trie.split("|-- ");
    leaves.any(|leaf| leaf.lines().next() == Some(ip) && leaf.contains("/32 host LOCAL"))
}

/// The bytes that the interface with the address `ip` has sent and received. Without an address, the default route decides.
#[must_use]
pub fn interface_bytes(ip: Option<IpAddr>) -> Option<u64> {
    let name = match ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()) {
        ip if ip.is_loopback() => return None,
        IpAddr::V4(ip) => routed_interface(&table("route"), ip)?.to_owned(),
        IpAddr::V6(ip) => {
            let addresses = table("if_inet6");
            let wanted = format!("{:032x} ", ip.to_bits());
            addresses
                .lines()
                .find(|line| line.starts_with(&wanted))?
                .split_whitespace()
                .last()?
                .to_owned()
        }
    };
    carried_bytes(&table("dev"), &name)
}

/// The interface of the route to `ip`. The longest prefix wins. Among equal ones, the table has the preferred
/// route first.
fn routed_interface(routes: &str, ip: Ipv4Addr) -> Option<&str> {
    let matching = routes.lines().filter_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let number = |at: usize| u32::from_str_radix(fields.get(at)?, 16).ok();

        // The table prints these two columns as hexadecimal numbers in the machine's byte order.
        let destination = number(1)?;
        let mask = number(7)?;
        (u32::from_ne_bytes(ip.octets()) & mask == destination).then(|| (mask.count_zeros(), fields[0]))
    });
    matching
        .min_by_key(|(host_bits, _)| *host_bits)
        .map(|(_, name)| name)
}

fn carried_bytes(devices: &str, name: &str) -> Option<u64> {
    let counters = devices
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(name)?.strip_prefix(':'))?;
    // Each direction has eight counters, and the bytes come first.
    counters
        .split_whitespace()
        .step_by(8)
        .map(|bytes| bytes.parse::<u64>().ok())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_interface_of_the_own_address_counts() {
        let routes =
            "Iface Destination\nwlan0 00000000 0 3 0 0 0 00000000\neth0 0001A8C0 0 1 0 0 0 00FFFFFF\n";
        assert_eq!(routed_interface(routes, [192, 168, 1, 11].into()), Some("eth0"));
        assert_eq!(routed_interface(routes, Ipv4Addr::UNSPECIFIED), Some("wlan0"));
        let devices = " eth0.5: 7 1 0 0 0 0 0 0 7 1\n  eth0: 100 1 0 0 0 0 0 0 20 1 0 0 0 0 0 0\n";
        assert_eq!(carried_bytes(devices, "eth0"), Some(120));
    }

    #[test]
    fn only_own_addresses_and_vrrp_sockets_count() {
        let trie = " |-- 10.0.0.1\n  /32 link UNICAST\n |-- 10.0.0.100\n  /32 host LOCAL\n";
        assert_eq!(
            ["10.0.0.1", "10.0.0.10", "10.0.0.100"].map(|ip| has_local_route(trie, ip)),
            [false, false, true]
        );
        assert!(has_vrrp_socket(" 112: 0100000A:0070 00000000:0000 07"));
        assert!(!has_vrrp_socket("   1: 00000000:0001 00000000:0070 07"));
    }
}

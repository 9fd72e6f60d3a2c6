//! Reads the kernel's network tables in /proc. The daemon's sandbox has no netlink sockets.

use std::net::IpAddr;

/// In the table of raw sockets, the protocol stands in place of the port. VRRP is protocol 112.
const VRRP_SUFFIX: &str = ":0070";

fn table(name: &str) -> String {
    std::fs::read_to_string(format!("/proc/self/net/{name}")).unwrap_or_default()
}

/// Whether a program on this machine speaks VRRP. A keepalived without a configuration does not.
#[must_use]
pub fn runs_keepalived() -> bool {
    ["raw", "raw6"].iter().any(|name| has_vrrp_socket(&table(name)))
}

fn has_vrrp_socket(table: &str) -> bool {
    let mut locals = table.lines().filter_map(|line| line.split_whitespace().nth(1));
    locals.any(|local| local.ends_with(VRRP_SUFFIX))
}

/// A bind to the address would prove nothing on a machine with `ip_nonlocal_bind`.
pub(super) fn has_address(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => has_local_route(&table("fib_trie"), &ip.to_string()),
        IpAddr::V6(ip) => table("if_inet6").contains(&format!("{:032x} ", ip.to_bits())),
    }
}

fn has_local_route(trie: &str, ip: &str) -> bool {
    let mut leaves = trie.split("|-- ");
    leaves.any(|leaf| leaf.lines().next() == Some(ip) && leaf.contains("/32 host LOCAL"))
}

#[cfg(test)]
mod tests {
    use super::*;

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

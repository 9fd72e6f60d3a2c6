//! Fuzz tests of the parsers for a store's small files, and for values that people type. Each test gives
//! valid samples, which the fuzzer mutates. No input may cause a panic.

use bramble_base::device::DeviceSpeed;
use bramble_base::human::parse;
use bramble_fuzz::{json, run};
use raftstore::raft::Member;

use crate::address::NodeAddress;
use crate::address_overrides::SetAddress;
use crate::layout::Identity;
use crate::memory_dir::DeviceFailure;
use crate::token::JoinToken;

fn text(name: &str, samples: &[&str], parse: fn(&str) -> bool) {
    let samples: Vec<Vec<u8>> = samples.iter().map(|sample| (*sample).into()).collect();
    run(name, &samples, &|bytes| str::from_utf8(bytes).is_ok_and(parse));
}

#[test]
fn files() {
    json::<Identity>(
        r#"{"format_version": 1, "cluster_id": "c", "node_id": 3, "founder": false, "started": true,
            "takeover": {"refused_below": 4, "pending": true}, "later": [[{}]]}"#,
    );
    json::<Vec<(u64, Member)>>(r#"[[1, {"name": "pi-1", "listen": "192.0.2.1:7400"}]]"#);
    json::<Vec<SetAddress>>(r#"[{"name": "pi-1", "listen": "192.0.2.1:7400", "instead_of": "pi:1"}]"#);
    json::<DeviceFailure>(r#"{"what": "read error", "answers": false}"#);
    // Docker's answers are decoded in this way first.
    json::<serde_json::Value>(r#"[{"Id": "a", "Mounts": [[1.5, null]]}]"#);
    let speed = DeviceSpeed {
        sync_latency: std::time::Duration::from_millis(5),
        write_bytes_per_s: 10 << 20,
    }
    .encode();
    text(
        "the device's speed",
        &[speed.split_once("crc32").unwrap().0],
        |text| {
            let file = format!("{text}crc32 {:08x}\n", crc32fast::hash(text.as_bytes()));
            DeviceSpeed::decode(file.as_bytes()).is_some()
        },
    );
}

#[test]
fn values() {
    text("sizes", &["1.5G", "10,25 MiB"], |text| parse::size(text).is_ok());
    text("times", &["1h 30min", "1.5d"], |text| {
        parse::duration(text).is_ok()
    });
    text(
        "addresses",
        &["192.0.2.1", "[2001:db8::1]:80", "pi-1.lan:7400"],
        |text| {
            // Other nodes get the address as text.
            let address = text.parse::<NodeAddress>();
            address
                .map(|address| assert_eq!(address.to_string().parse(), Ok(address)))
                .is_ok()
        },
    );
    let token = JoinToken {
        ca_fingerprint: [7; 32],
        secret: "12".repeat(20),
    };
    text("tokens", &[&token.to_string()], |text| {
        text.parse::<JoinToken>().is_ok()
    });
}

//! How full the nodes' devices are: the thresholds, and the lines of `status --verbose`.
//! `findings/devices.rs` uses the same thresholds.

use bramble_base::human::human_bytes;

use super::document::MemberStatus;

/// From this percentage in use on, a device needs attention.
pub(super) const NEARLY_FULL_PERCENT: u64 = 85;
/// From this percentage in use on, a device soon accepts no more data.
pub(super) const URGENTLY_FULL_PERCENT: u64 = 95;

/// The levels at which `status` lists a device, the highest first: the percentage in use, the word for the
/// urgency, and the advice.
const LEVELS: [(u64, &str, &str); 3] = [
    (
        URGENTLY_FULL_PERCENT,
        "URGENT",
        ". It will soon take no more data: see `bramble df`",
    ),
    (90, "WARNING", ". See `bramble df`"),
    (NEARLY_FULL_PERCENT, "NOTE", ""),
];

/// Percentage of a node's device that is in use; `None` if the node has not reported it.
#[must_use]
pub fn used_percent(node: &MemberStatus) -> Option<u64> {
    let used_bytes = node.capacity_bytes.saturating_sub(node.available_bytes);
    let percent = u128::from(used_bytes) * 100 / u128::from(node.capacity_bytes.max(1));
    (node.capacity_bytes > 0).then(|| u64::try_from(percent).unwrap_or(100))
}

/// The end of a sentence about a full device, which says who uses the space. Empty if the node has not
/// reported that.
pub(super) fn use_suffix(node: &MemberStatus) -> String {
    node.device_parts().map_or_else(String::new, |parts| {
        let [bramble, others] = [parts.bramble_bytes(), parts.other_processes_bytes].map(human_bytes);
        format!(": Bramble uses {bramble}, other programs {others}")
    })
}

/// One line for each device that is nearly full, the fullest first.
#[must_use]
pub fn full_devices(nodes: &[MemberStatus]) -> Vec<String> {
    let mut full: Vec<_> = nodes
        .iter()
        .filter_map(|node| Some((used_percent(node)?, node)))
        .filter_map(|(percent, node)| {
            let level = LEVELS.iter().find(|(from, ..)| percent >= *from)?;
            Some((percent, node, level))
        })
        .collect();
    full.sort_by_key(|(percent, ..)| std::cmp::Reverse(*percent));

    let line = |(percent, node, (_, urgency, advice)): (u64, &MemberStatus, &(u64, &str, &str))| {
        let advice = if node.without_data && !advice.is_empty() {
            ". It needs room for the journal, and for handoff copies"
        } else {
            *advice
        };
        format!(
            "{urgency:<9} the device of {} is {percent} % full, {} are free{}{advice}",
            node.name,
            human_bytes(node.available_bytes),
            use_suffix(node)
        )
    };
    full.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fuller_a_device_the_more_urgent_its_line() {
        let node = |name: &str, available_bytes| MemberStatus {
            name: name.into(),
            capacity_bytes: 1000,
            available_bytes,
            ..MemberStatus::default()
        };
        let nodes = [
            node("roomy", 151),
            node("filling", 150),
            node("fuller", 91),
            node("full", 50),
            MemberStatus::default(),
        ];
        let lines = full_devices(&nodes);
        let begins = |line: usize, with: &str| assert!(lines[line].starts_with(with), "{lines:?}");
        assert_eq!(lines.len(), 3);
        begins(0, "URGENT    the device of full is 95 % full, 50 B are free. ");
        begins(1, "WARNING   the device of fuller is 90 % full, ");
        begins(2, "NOTE      the device of filling is 85 % full, 150 B are free");
    }
}

//! Judges the facts that `machine/mod.rs` reads about the machines under the nodes.
//!
//! Low voltage and a wrong clock are findings. Facts that do no harm by themselves are only *notes*, which
//! `status --verbose`, `bootstrap` and the daemon's log show.

use bramble_base::human::{DAY_S, human_time};

use super::{Finding, FindingKind};
use crate::document::{MachineFacts, MemberStatus, Status};

/// A drop is reported for this long. It is more than a day, so that a drop during each nightly backup stays
/// one alert.
const LOW_VOLTAGE_REPORTED_S: u64 = 2 * DAY_S;
const CLOCK_DIFFERENCE_S_MAX: u64 = 120;
const CLOCK_ADVICE: &str =
    "Check the time with `timedatectl`. `timedatectl set-ntp true` takes it from a time server";

impl MachineFacts {
    /// Facts that do no harm by themselves, each with its remedy. They leave the urgency alone.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let behind_s = self
            .binary_built_s
            .map(|built_s| built_s.saturating_sub(self.clock_s));
        let notes = [
            (
                self.has_default_host_name,
                "each new Pi has the host name raspberrypi, and Docker Swarm needs different names",
                "Set one in Raspberry Pi Imager or with `raspi-config`, and reboot. --name does not change it",
            ),
            (
                self.lacks_memory_controller,
                "this kernel cannot limit the memory of the daemon or of containers",
                "On a Raspberry Pi, add `cgroup_enable=memory` to the line in /boot/firmware/cmdline.txt, and reboot",
            ),
            (
                self.cannot_continue_mount,
                "with this kernel, programs lose their open files when the daemon restarts or its device fails",
                "Upgrade to Linux 6.9 or later, and reboot",
            ),
            (
                behind_s > Some(DAY_S.cast_signed()),
                "the clock shows a date before this program was built",
                CLOCK_ADVICE,
            ),
        ];

        let notes = notes.iter().filter(|(applies, ..)| *applies);
        notes
            .map(|(_, fact, remedy)| format!("{fact}. {remedy}"))
            .collect()
    }
}

impl Status {
    #[must_use]
    pub fn machine_findings(&self) -> Vec<Finding> {
        let nodes = &self.cluster.nodes;
        let findings = nodes
            .iter()
            .flat_map(|node| [low_voltage(node), wrong_clock(node, nodes)]);
        findings.flatten().collect()
    }
}

fn low_voltage(node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    let ago_s = node.machine?.low_voltage_s_ago?;

    // The time of the drop is the extent, so a later drop ends an acknowledgement. The margin allows for
    // small steps of the clock.
    let dropped_at_s = node.machine?.clock_s.unsigned_abs().saturating_sub(ago_s);
    let text = match ago_s {
        0 => format!("The voltage of {name} is too low"),
        LOW_VOLTAGE_REPORTED_S.. => return None,
        ago_s => format!("The voltage of {name} was too low {} ago", human_time(ago_s)),
    };
    let advice = "USB disks fail then. Use the Pi's official power supply, or give the disk a powered hub";
    Some(
        Finding::new(FindingKind::LowVoltage, name, text)
            .extent(dropped_at_s, CLOCK_DIFFERENCE_S_MAX)
            .advise(advice),
    )
}

/// A clock counts as right if most clocks agree with it. So of two that differ, both are reported.
fn wrong_clock(node: &MemberStatus, nodes: &[MemberStatus]) -> Option<Finding> {
    let name = &node.name;
    let own_s = node.machine?.clock_s;
    let clocks = nodes
        .iter()
        .filter_map(|other| Some((&other.name, other.machine?.clock_s)));
    let (near, far): (Vec<_>, Vec<_>) =
        clocks.partition(|(_, other_s)| own_s.abs_diff(*other_s) <= CLOCK_DIFFERENCE_S_MAX);
    // `near` includes the node itself.
    if far.len() < near.len() {
        return None;
    }

    let &(other, other_s) = far.first()?;
    let direction = if own_s < other_s { "behind" } else { "ahead of" };
    let difference = human_time(own_s.abs_diff(other_s));
    let text =
        format!("The clock of {name} is {difference} {direction} that of {other}, so files get wrong times");
    Some(
        Finding::new(FindingKind::ClockDiffers, name, text)
            .extent(own_s.abs_diff(other_s), own_s.abs_diff(other_s))
            .advise(CLOCK_ADVICE)
            .run("timedatectl"),
    )
}

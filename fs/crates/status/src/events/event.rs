//! One entry of `bramble events`, and the kinds of entries. Nodes store and exchange them as JSON.

use serde::{Deserialize, Serialize};

/// `events --json` prints these names, so they never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The machine has booted, and nobody had stopped the daemon.
    PowerLoss,
    /// The daemon has ended without a request to stop.
    Crash,
    /// The node reached no leader, while the other nodes kept their majority.
    CutOff,
    /// The node was away while it waited for its device.
    DeviceStall,
    /// The daemon got no processor time.
    Freeze,
    /// The device has failed, and a temporary node has continued the mount.
    DeviceFailure,
    /// The daemons ran, but none reached a majority.
    NetworkDown,
    /// The node had no leader, because too many other nodes were away.
    NoMajority,
    Repair,
    Alert,
    AlertOver,
    Restart,
    Upgrade,
    /// A change of a node, such as its first start or a new address.
    Node,
    Volume,
    Snapshot,
    Command,
    /// From a newer binary.
    #[serde(other)]
    Other,
}

impl EventKind {
    /// Whether the event reports a problem, and no routine.
    #[must_use]
    pub fn is_trouble(self) -> bool {
        self.cause().is_some() || matches!(self, Self::Repair | Self::Alert)
    }

    /// Whether this is an unplanned absence whose cause lies with the node.
    pub(super) fn counts_against_node(self) -> bool {
        self.cause().is_some() && !matches!(self, Self::NetworkDown | Self::NoMajority)
    }

    /// For an unplanned absence: the words that follow the names of the nodes, and the advice.
    #[rustfmt::skip]
    pub(crate) fn cause(self) -> Option<(&'static str, &'static str)> {
        Some(match self {
            Self::PowerLoss => ("lost power", "Check the power supply. A reset or a crash of Linux looks the same."),
            Self::Crash => ("had a crash of the daemon", "`journalctl -u bramble` on that node says why."),
            Self::CutOff => ("lost the network", "Check the cable, and the port of the switch."),
            Self::DeviceStall => ("waited for a hanging or full device", "Look at `bramble df`, and at `dmesg` on that node."),
            Self::Freeze => ("stood still", "Check the free memory and the load of that machine."),
            Self::DeviceFailure => ("lost the device", "Check the device, its plug and the power supply."),
            Self::NetworkDown => ("had no working network", "Check the switch and the cables."),
            Self::NoMajority => ("had no majority", "Too many other nodes were away."),
            _ => return None,
        })
    }
}

/// `number` and `node` together identify an event.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeEvent {
    /// Orders the events. It is larger than that of each event that the node knew, even if its clock is
    /// wrong.
    pub(super) number: u64,
    pub(super) node: String,
    /// Grows when the node corrects the event. A merge keeps the highest revision.
    pub(super) revision: u32,
    /// Seconds since 1970. For an absence, this is its end.
    pub(super) at_s: i64,
    pub(super) kind: EventKind,
    /// Follows the name of the node. It has no paths and no secrets.
    pub(super) text: String,
    /// The length of an absence, if it is known.
    pub(super) away_s: Option<u64>,
}

//! For how long each kind of finding must last before it causes an alert.
//!
//! The table in `findings/kinds.rs` gives most kinds an alert of their own: a delay, and a text for the end.
//! The other kinds get a long delay here. The administrator can override each delay (`settings.rs`).

use bramble_base::human::DAY_S;

use crate::findings::FindingKind;

/// The delay of an alert that is switched off.
pub const NEVER_S: u64 = u64::MAX;
/// The delay of the findings without an alert of their own.
pub(super) const OTHER_DELAY_S: u64 = DAY_S;
/// A finding with the urgency ACT waits at most this long, unless the administrator has set its delay.
pub(super) const URGENT_DELAY_S_MAX: u64 = 600;

#[derive(Clone, Copy)]
pub(super) struct AlertRule {
    pub(super) kind: FindingKind,
    /// The finding must last this long, unless the administrator has set another time.
    pub(super) delay_s: u64,
    /// The text when the finding is over. `{}` stands for its subject. `None` for a kind without an alert of
    /// its own.
    pub(super) over: Option<&'static str>,
}

impl AlertRule {
    /// Every kind has a rule, because people take the absence of alerts for health.
    pub(super) fn of(kind: FindingKind) -> Self {
        let (delay_s, over) = kind.alert().unzip();
        let delay_s = delay_s.unwrap_or(OTHER_DELAY_S);
        Self { kind, delay_s, over }
    }

    /// `None` if only a newer binary knows the name.
    pub(super) fn named(name: &str) -> Option<Self> {
        FindingKind::named(name).map(Self::of)
    }

    /// Whether `subject` is the name of a node in a finding of this kind.
    pub(super) fn is_about_node(&self, subject: &str) -> bool {
        !subject.is_empty() && self.kind.is_about_node()
    }

    /// Whether the finding compares a measured value with a threshold. Such a value can cross its threshold
    /// each day, so the tracker ends a repeated alert later.
    pub(super) fn has_threshold(&self) -> bool {
        use FindingKind::{Blackouts, DeviceFull, DeviceSlow, NodeUnstable, VolumeFull};
        matches!(
            self.kind,
            DeviceFull | VolumeFull | DeviceSlow | NodeUnstable | Blackouts
        )
    }
}

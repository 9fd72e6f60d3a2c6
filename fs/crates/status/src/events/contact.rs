//! Finds the length and the cause of this node's absences, from its contact with the leader.
//!
//! A node that gets no answer from the leader cannot tell why: it may be cut off, or all nodes may be. And
//! after a loss of power, it cannot tell for how long it was off, because a Pi has no clock battery. Only the
//! other nodes know.
//!
//! So the recorder calls `ContactWatch::observe` each second, with the leader's last answer to a keep-alive.
//! The watch notes this node's last *outage*, a time without answers, and the last *silence* of each other
//! node, which the leader's answers report. A few seconds after a return, when all nodes have *settled*, the
//! recorder fetches these notes from the others. `explain_outage` and `away_before_start_s` compare them.
//!
//! All times are seconds since the start of the daemon that has noted them. Nodes compare only lengths and
//! ages, so their clocks need not agree.

use std::collections::BTreeMap;

use bramble_base::human::human_time;
use serde::{Deserialize, Serialize};

use super::event::EventKind;

/// A shorter silence of another node can be a late keep-alive.
const SILENCE_S_MIN: u64 = 5;
/// A shorter time without a leader can be an election.
const OUTAGE_S_MIN: u64 = 10;
/// After this time, all nodes have noticed a return.
const SETTLE_S: u64 = 3;

/// The summary of a node's events that each of its node reports has. The events themselves travel only on
/// request.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodePresence {
    /// Time since the start of the daemon.
    pub up_s: u64,
    /// The unplanned absences of the last day, the newest first.
    pub absences: Vec<EventKind>,
    /// The losses of power among them whose length no running node has seen, as in a blackout of all nodes.
    pub unseen_power_losses: usize,
    /// Equal on nodes that know the same events.
    pub events_digest: u32,
}

/// An outage of this node, or a silence of another one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ContactGap {
    from_s: u64,
    until_s: u64,
    /// Set if the node has seen the cause in itself: a freeze, or a stalled device.
    own_cause: Option<EventKind>,
}

impl ContactGap {
    pub(super) fn length_s(self) -> u64 {
        self.until_s.saturating_sub(self.from_s)
    }
}

/// The observations of a node. With them, another node explains its own absence.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ContactReport {
    /// The present time of that node.
    up_s: u64,
    /// The last time without a leader. It may still last.
    outage: ContactGap,
    /// The last silence of each other node.
    silences: BTreeMap<String, ContactGap>,
}

impl ContactReport {
    /// Whether `gap` reaches into the last `window_s` seconds.
    fn has_ended_within(&self, gap: &ContactGap, window_s: u64) -> bool {
        self.up_s.saturating_sub(gap.until_s) <= window_s
    }

    /// The last outage if it reaches into the last `window_s` seconds, and otherwise an empty gap.
    fn outage_within(&self, window_s: u64) -> ContactGap {
        Some(self.outage)
            .filter(|gap| self.has_ended_within(gap, window_s))
            .unwrap_or_default()
    }
}

#[derive(Default)]
struct PeerContact {
    /// When the leader has last heard from that node.
    heard_s: Option<u64>,
    /// Since when this node has been following it.
    watched_s: u64,
    /// Whether the log has reported its silence.
    is_silent: bool,
}

#[derive(Default)]
pub(super) struct ContactWatch {
    pub(super) report: ContactReport,
    /// The time of the leader's last answer.
    answered_s: Option<u64>,
    /// A freeze or a stall that this node has noticed since that answer.
    own_cause: Option<EventKind>,
    peers: BTreeMap<String, PeerContact>,
    /// An outage that has ended, and has no event yet.
    unexplained: Option<ContactGap>,
    /// When to ask the other nodes after a return.
    settles_s: Option<u64>,
}

impl ContactWatch {
    /// `answered_s` is the time of the leader's last answer. `silent_s` has each other node, with its silence at that time.
    /// Returns whether to ask the other nodes, because a node has returned.
    pub(super) fn observe(
        &mut self,
        now_s: u64,
        answered_s: Option<u64>,
        silent_s: &BTreeMap<String, Option<u64>>,
        is_stalled: bool,
    ) -> bool {
        // This runs each second, so a long time since the last call means that the process stood still.
        if now_s >= std::mem::replace(&mut self.report.up_s, now_s) + SILENCE_S_MIN {
            self.own_cause = Some(EventKind::Freeze);
        } else if is_stalled {
            self.own_cause.get_or_insert(EventKind::DeviceStall);
        }

        let gap = ContactGap {
            from_s: self.answered_s.unwrap_or(0),
            until_s: now_s,
            own_cause: self.own_cause,
        };
        if gap.length_s() >= SILENCE_S_MIN {
            self.report.outage = gap;
        }

        // Only a new and recent answer ends an outage. One from just before a freeze is new, but not recent.
        let is_fresh = |at_s: &u64| Some(*at_s) > self.answered_s && now_s < at_s + SILENCE_S_MIN;
        if let Some(answered_s) = answered_s.filter(is_fresh) {
            self.own_cause = None;
            let is_first = self.answered_s.replace(answered_s).is_none();
            if is_first || gap.length_s() >= OUTAGE_S_MIN {
                // The wait for the first answer is no outage: the event of the start covers it.
                self.unexplained = (!is_first).then_some(gap);
                self.settles_s = Some(now_s + SETTLE_S);
            }
            self.observe_peers(answered_s, silent_s, gap.length_s());
        }

        self.settles_s.take_if(|settles_s| *settles_s <= now_s).is_some()
    }

    /// Notes the silences of the other nodes. `blind_s` is the time for which this node itself had no answer.
    fn observe_peers(&mut self, now_s: u64, silent_s: &BTreeMap<String, Option<u64>>, blind_s: u64) {
        self.peers.retain(|name, _| silent_s.contains_key(name));
        self.report.silences.retain(|name, _| silent_s.contains_key(name));
        for (name, silent_s) in silent_s {
            let unknown = || PeerContact {
                watched_s: now_s,
                ..PeerContact::default()
            };
            let peer = self.peers.entry(name.clone()).or_insert_with(unknown);

            // This node was away itself, so it must not take that time for a silence of the other node.
            if blind_s >= OUTAGE_S_MIN && !peer.is_silent {
                *peer = unknown();
            }
            if !silent_s.is_some_and(|silent_s| silent_s < SILENCE_S_MIN) {
                // `None` means that the leader has not heard from the node at all. A new leader has heard
                // from nobody, so the node gets time to find it.
                let is_overdue = silent_s.is_some()
                    || now_s >= peer.heard_s.unwrap_or(peer.watched_s) + SILENCE_S_MIN + blind_s;
                if is_overdue && !std::mem::replace(&mut peer.is_silent, true) {
                    tracing::warn!("{name} stopped answering");
                }
                continue;
            }

            let until_s = now_s.saturating_sub(silent_s.unwrap_or(0));
            let gap = peer.heard_s.replace(until_s).map(|from_s| ContactGap {
                from_s,
                until_s,
                own_cause: None,
            });
            if std::mem::take(&mut peer.is_silent) {
                let after = gap.map(|gap| format!(" after {}", human_time(gap.length_s())));
                tracing::info!("{name} is back{}", after.unwrap_or_default());
            }

            // The node is back or new, so it may have events that this node lacks.
            if gap.is_none_or(|gap| gap.length_s() >= SILENCE_S_MIN) {
                self.report.silences.extend(gap.map(|gap| (name.clone(), gap)));
                self.settles_s = Some(now_s + SETTLE_S);
            }
        }
    }

    /// Whether this node has had an answer, and no return is so recent that other nodes may have missed it.
    pub(super) fn has_settled(&self) -> bool {
        self.answered_s.is_some() && self.settles_s.is_none()
    }

    /// The cause of an outage that still lasts, or has no event yet. Call this only if the other nodes are
    /// known to have had a leader, because it blames this node.
    pub(super) fn unreported_cause(&self) -> Option<EventKind> {
        let lasts = |gap: &ContactGap| gap.length_s() > 0 && Some(gap.from_s) == self.answered_s;
        let gap = self.unexplained.or(Some(self.report.outage).filter(lasts))?;
        Some(gap.own_cause.unwrap_or(EventKind::CutOff))
    }

    /// The cause and the length of this daemon's last outage. Returns each outage only once.
    pub(super) fn explain_outage(&mut self, others: &[ContactReport]) -> Option<(EventKind, u64)> {
        let gap = self.unexplained.take()?;
        let window_s = self.report.up_s.saturating_sub(gap.from_s);

        // Another node ran if its daemon was up all the time, and neither froze nor stalled. If such a node
        // has kept its leader, only this one was cut off. If all ran and none kept it, the network was down.
        let ran = |other: &ContactReport| {
            other.up_s >= window_s && other.outage_within(window_s).own_cause.is_none()
        };
        let kept_leader = |other: &ContactReport| {
            ran(other) && other.outage_within(window_s).length_s() < gap.length_s() / 2
        };

        let kind = match gap.own_cause {
            Some(kind) => kind,
            None if others.iter().any(kept_leader) => EventKind::CutOff,
            None if !others.is_empty() && others.iter().all(ran) => EventKind::NetworkDown,
            None => EventKind::NoMajority,
        };
        Some((kind, gap.length_s()))
    }

    /// For how long the others have missed this node before this daemon started: the shortest of the silences
    /// that have ended since. `None` if no running node has seen one.
    pub(super) fn away_before_start_s(&self, node: &str, others: &[ContactReport]) -> Option<u64> {
        let missed_s = |other: &ContactReport| {
            let gap = other.silences.get(node)?;
            other
                .has_ended_within(gap, self.report.up_s + SETTLE_S)
                .then(|| gap.length_s())
        };
        others.iter().filter_map(missed_s).min()
    }
}

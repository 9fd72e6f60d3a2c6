use raftstore::testing::ManualClock;

use super::*;

fn call(node: NodeId, session: u64) -> KeepAliveRequest {
    KeepAliveRequest {
        node_id: node,
        session,
        stats: Some(NodeStats {
            capacity_bytes: 1000,
            ..NodeStats::default()
        }),
        ..KeepAliveRequest::default()
    }
}

fn hear(liveness: &Liveness, node: NodeId, session: u64) {
    liveness.record_keep_alive(&call(node, session));
    liveness.keep_session(&call(node, session));
}

fn overdue(liveness: &Liveness, sessions: &[SessionId]) -> Vec<SessionId> {
    let judged = |id: &SessionId| JudgedSession {
        id: *id,
        ..JudgedSession::default()
    };
    let sessions = Vec::from_iter(sessions.iter().map(judged));
    liveness.verdicts(&sessions).into_keys().collect()
}

#[test]
fn sessions_expire_by_silence_and_a_new_leader_counts_afresh() {
    let clock = ManualClock::at(100_000);
    let liveness = Liveness::new(clock.clone());
    let advance = |ms: u64| clock.advance(ms);
    let expired = |sessions: &[u64]| -> Vec<u64> {
        let sessions: Vec<SessionId> = sessions.iter().copied().map(SessionId).collect();
        overdue(&liveness, &sessions)
            .into_iter()
            .map(|session| session.0)
            .collect()
    };
    hear(&liveness, 1, 11);
    advance(5_999);
    assert!(expired(&[11, 22]).is_empty() && !liveness.is_live(1));
    advance(1);
    assert_eq!(
        expired(&[11, 22]),
        [11],
        "one that was seen only now has its time before it"
    );
    advance(5_999);
    assert_eq!(expired(&[11, 22]), [11, 22]);
    liveness.become_leader();
    assert!(expired(&[11, 22]).is_empty());
    assert!(liveness.may_be_live(1) && !liveness.is_live(1));
    // Keep-alives of a later session do not keep an earlier one alive.
    advance(4_000);
    hear(&liveness, 1, 12);
    advance(2_000);
    assert_eq!(expired(&[11, 12]), [11]);
    assert!(liveness.is_live(1));
}

#[test]
fn a_session_that_is_being_expired_is_not_brought_back_by_a_late_sign_of_life() {
    let clock = ManualClock::at(100_000);
    let liveness = Liveness::new(clock.clone());
    let (session, other) = (SessionId(11), SessionId(22));
    hear(&liveness, 1, 11);
    clock.advance(6_000);
    assert_eq!(overdue(&liveness, &[session, other]), [session]);
    hear(&liveness, 1, 11);
    assert!(liveness.is_condemned(session) && !liveness.is_condemned(other));
    assert_eq!(overdue(&liveness, &[session, other]), [session]);
    // Its expiry may be in the log, so this holds even if this node was suspended since.
    liveness.restart_timeouts();
    assert!(liveness.is_condemned(session));
    assert!(overdue(&liveness, &[other]).is_empty() && !liveness.is_condemned(session));
}

#[test]
fn a_node_that_is_old_or_unknown_holds_the_feature_level_down() {
    let liveness = Liveness::new(ManualClock::at(100_000));
    let call = |node, feature_level| KeepAliveRequest {
        feature_level,
        ..call(node, 11)
    };
    liveness.record_keep_alive(&call(1, 2));
    assert_eq!(liveness.common_feature_level([1]), 2);
    assert_eq!(liveness.common_feature_level([1, 2]), 0);
    liveness.record_keep_alive(&call(2, 1));
    assert_eq!(liveness.common_feature_level([1, 2]), 1);
}

#[test]
fn a_node_is_lost_after_an_hour_of_silence_that_this_leader_has_seen() {
    let clock = ManualClock::at(100_000);
    let liveness = Liveness::new(clock.clone());
    let minutes = |minutes: u64| clock.advance(minutes * 60_000);
    hear(&liveness, 1, 11);
    minutes(40);
    hear(&liveness, 2, 22);
    assert!(![1, 2, 3].into_iter().any(|node| liveness.is_lost(node)));
    minutes(20);
    assert_eq!([1, 2, 3].map(|node| liveness.is_lost(node)), [true, false, true]);
    liveness.become_leader();
    assert!(!liveness.is_lost(1));
}

#[test]
fn a_starting_node_keeps_its_figures_and_its_feature_level() {
    let liveness = Liveness::new(ManualClock::at(100_000));
    let after = |is_starting: bool, feature_level| {
        let stats = call(1, 11).stats.filter(|_| !is_starting);
        liveness.record_keep_alive(&KeepAliveRequest {
            stats,
            feature_level,
            ..call(1, 11)
        });
        let stats = liveness.report([1].into_iter())[0].stats;
        (
            stats.map(|stats| stats.capacity_bytes),
            liveness.common_feature_level([1]),
        )
    };
    assert_eq!(after(true, 0), (None, 0), "a new leader knows nothing");
    assert_eq!(after(false, 3), (Some(1000), 3));
    assert_eq!(after(true, 0), (Some(1000), 3));
    assert_eq!(after(false, 0), (Some(1000), 3));
    assert_eq!(after(false, 4), (Some(1000), 4));
    assert_eq!(after(false, 3), (Some(1000), 3), "the old program is back");
}

#[test]
fn no_node_moves_to_the_address_of_a_live_one() {
    let clock = ManualClock::at(100_000);
    let liveness = Liveness::new(clock.clone());
    let moves = |node| {
        liveness.record_keep_alive(&KeepAliveRequest {
            listen: "pi-1:7400".into(),
            ..call(node, 11)
        });
        !liveness.last_keep_alive(node).unwrap().listen.is_empty()
    };
    assert_eq!([1, 2, 1].map(moves), [true, false, true]);
    clock.advance(4_000);
    assert!(moves(2));
}

#[test]
fn a_new_leader_counts_from_the_last_contact_with_the_failed_one() {
    let clock = ManualClock::at(100_000);
    let liveness = Liveness::new(clock.clone());
    let (failed, healthy) = (SessionId(11), SessionId(22));
    let last_contact = clock.monotonic();
    clock.advance(2_200);
    liveness.become_leader();
    liveness.inherit([failed, healthy], last_contact);
    hear(&liveness, 2, 22);
    assert!(liveness.is_suspect(failed) && !liveness.is_suspect(healthy));
    clock.advance(3_299);
    assert!(overdue(&liveness, &[failed, healthy]).is_empty());
    clock.advance(1);
    assert_eq!(overdue(&liveness, &[failed, healthy]), [failed]);
}

#[test]
fn after_an_outage_of_all_links_every_session_has_its_full_time() {
    let clock = ManualClock::at(100_000);
    let liveness = Liveness::new(clock.clone());
    let session = SessionId(11);
    let last_contact = clock.monotonic();
    clock.advance(15_000);
    liveness.become_leader();
    liveness.inherit([session], last_contact);
    assert!(!liveness.is_suspect(session));
    assert!(overdue(&liveness, &[session]).is_empty());
    clock.advance(5_999);
    assert!(overdue(&liveness, &[session]).is_empty());
}

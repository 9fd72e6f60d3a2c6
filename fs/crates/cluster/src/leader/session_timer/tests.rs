use raftstore::testing::at_ms;

use super::ProbeOutcome::{Answered, Failed};
use super::*;

#[test]
fn a_start_may_take_long_unless_another_node_waits() {
    let mut timer = SessionTimer::inherited(at_ms(0));
    timer.note_keep_alive(at_ms(5_000), DaemonStage::Starting);
    assert_eq!(
        timer.deadline(true),
        at_ms(5_500),
        "the election counts as waiting"
    );
    timer.note_unwanted(at_ms(100_000));
    timer.note_keep_alive(at_ms(104_000), DaemonStage::Starting);
    timer.note_probe(at_ms(104_000), Answered);
    assert_eq!(timer.deadline(false), at_ms(110_000));
    assert_eq!(timer.deadline(true), at_ms(105_500));
}

#[test]
fn no_session_expires_while_its_leases_are_valid() {
    let mut timer = SessionTimer::new(at_ms(0));
    timer.note_keep_alive(at_ms(9_000), DaemonStage::Running);
    timer.note_probe(at_ms(10_500), Failed);
    assert_eq!(timer.deadline(true), at_ms(14_000));
}

#[test]
fn a_node_whose_link_is_back_gets_time_to_find_the_leader() {
    let mut follower = SessionTimer::new(at_ms(0));
    follower.note_keep_alive(at_ms(0), DaemonStage::Running);
    follower.note_probe(at_ms(2_000), Answered);
    assert_eq!(follower.deadline(false), at_ms(6_000));
    for mut timer in [follower, SessionTimer::inherited(at_ms(0))] {
        for (at, outcome) in [
            (4_000, Failed),
            (4_800, Answered),
            (6_000, Failed),
            (7_000, Answered),
        ] {
            timer.note_probe(at_ms(at), outcome);
        }
        assert_eq!(timer.deadline(true), at_ms(8_000));
    }
}

fn session(is_blocking: bool, is_suspended: bool) -> JudgedSession {
    JudgedSession {
        is_blocking,
        is_suspended,
        ..JudgedSession::default()
    }
}

#[test]
fn a_wait_for_the_report_of_a_session_does_not_end_it() {
    let timer = SessionTimer::inherited(at_ms(0));
    let verdict = |at, is_suspended| {
        let awaited = JudgedSession {
            is_awaited: true,
            ..session(true, is_suspended)
        };
        timer.verdict(at_ms(at), &awaited)
    };
    assert_eq!(verdict(5_499, false), None);
    assert_eq!(verdict(5_500, false), Some(SessionVerdict::Bypass));
    assert_eq!(verdict(0, true), Some(SessionVerdict::Bypass));
}

#[test]
fn a_silent_session_ends_only_if_another_node_wants_its_lock() {
    use SessionVerdict::{Bypass, Suspend};
    let mut timer = SessionTimer::new(at_ms(0));
    timer.note_lock_wanted();
    timer.note_keep_alive(at_ms(0), DaemonStage::Running);
    timer.note_unwanted(at_ms(2_000));
    assert_eq!(timer.verdict(at_ms(5_999), &session(true, false)), None);
    assert_eq!(timer.verdict(at_ms(6_000), &session(true, false)), Some(Bypass));
    assert_eq!(timer.verdict(at_ms(6_000), &session(false, false)), Some(Suspend));
    assert_eq!(
        timer.verdict(at_ms(179_999), &session(false, true)),
        Some(Suspend)
    );
    assert_eq!(
        timer.verdict(at_ms(180_000), &session(false, true)),
        Some(TIME_OVER)
    );
    timer.note_unwanted(at_ms(90_000));
    assert_eq!(timer.verdict(at_ms(90_999), &session(true, true)), Some(Suspend));
    assert_eq!(timer.verdict(at_ms(91_000), &session(true, true)), Some(Bypass));
    timer.note_lock_wanted();
    assert_eq!(
        timer.verdict(at_ms(90_000), &session(false, true)),
        Some(LOCK_WANTED)
    );
}

#[test]
fn keep_alives_protect_a_suspended_session_only_for_the_time_to_resume() {
    let mut timer = SessionTimer::new(at_ms(0));
    timer.note_unwanted(at_ms(30_000));
    timer.note_keep_alive(at_ms(31_000), DaemonStage::Running);
    assert_eq!(timer.verdict(at_ms(31_000), &session(false, true)), None);
    assert_eq!(timer.verdict(at_ms(31_000), &session(true, true)), None);
    timer.note_keep_alive(at_ms(35_000), DaemonStage::Running);
    assert_eq!(timer.verdict(at_ms(35_499), &session(true, true)), None);
    assert_eq!(
        timer.verdict(at_ms(35_500), &session(true, true)),
        Some(SessionVerdict::Bypass)
    );
}

use super::*;

const MS: fn(u64) -> Duration = Duration::from_millis;

#[test]
fn a_start_may_take_long_unless_another_node_waits() {
    let mut timer = SessionTimer::inherited(MS(0));
    timer.note_keep_alive(MS(5_000), true);
    assert_eq!(timer.deadline(true), MS(5_500), "the election counts as waiting");
    timer.note_unwanted(MS(100_000));
    timer.note_keep_alive(MS(104_000), true);
    timer.note_probe(MS(104_000), true);
    assert_eq!(timer.deadline(false), MS(110_000));
    assert_eq!(timer.deadline(true), MS(105_500));
}

#[test]
fn no_session_expires_while_its_leases_are_valid() {
    let mut timer = SessionTimer::new(MS(0));
    timer.note_keep_alive(MS(9_000), false);
    timer.note_probe(MS(10_500), false);
    assert_eq!(timer.deadline(true), MS(14_000));
}

#[test]
fn a_node_whose_link_is_back_gets_time_to_find_the_leader() {
    let mut follower = SessionTimer::new(MS(0));
    follower.note_keep_alive(MS(0), false);
    follower.note_probe(MS(2_000), true);
    assert_eq!(follower.deadline(false), MS(6_000));
    for mut timer in [follower, SessionTimer::inherited(MS(0))] {
        for (at, has_answered) in [(4_000, false), (4_800, true), (6_000, false), (7_000, true)] {
            timer.note_probe(MS(at), has_answered);
        }
        assert_eq!(timer.deadline(true), MS(8_000));
    }
}

fn slow_since_zero() -> SessionTimer {
    let mut timer = SessionTimer::new(MS(0));
    timer.note_lock_wanted();
    timer.note_keep_alive(MS(0), false);
    timer.note_open_port(MS(2_000));
    timer.note_unwanted(MS(2_000));
    timer
}

#[test]
fn a_slow_node_keeps_its_session_until_another_node_waits() {
    let mut timer = slow_since_zero();
    assert_eq!(timer.deadline(false), MS(180_000));
    assert_eq!(timer.deadline(true), MS(6_000), "as for a dead node");
    timer.note_unwanted(MS(90_000));
    assert_eq!(timer.deadline(true), MS(91_000));
    timer.note_lock_wanted();
    assert_eq!(timer.deadline(false), MS(6_000));
}

#[test]
fn a_node_that_was_slow_can_die_later() {
    let mut timer = slow_since_zero();
    timer.note_keep_alive(MS(30_000), false);
    // A probe from before the keep-alive ends.
    timer.note_open_port(MS(30_001));
    assert_eq!(timer.deadline(false), MS(36_000));
}

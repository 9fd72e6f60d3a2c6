use raftstore::meta::testing::LocalMeta;
use raftstore::testing::at_s;

use super::*;

const TOKEN: [u8; 32] = [7; 32];

fn with_token(valid_s: u64) -> LocalMeta {
    let meta = LocalMeta::new().unwrap();
    commit(&meta, vec![Op::AddToken { hash: TOKEN, valid_s }]);
    meta
}

fn commit(meta: &LocalMeta, ops: Vec<Op>) {
    for op in ops {
        meta.system(op).unwrap().1.unwrap();
    }
}

/// Seconds until a token of an hour expires. Three nodes take turns as leader every 100 s.
fn lifetime_s(restart_interval_s: u64) -> Option<u64> {
    let (meta, mut nodes) = (with_token(3600), <[JoinTimers; 3]>::default());
    (0..10_000).step_by(10).find(|now_s| {
        if now_s % restart_interval_s == 0 {
            nodes = Default::default();
        }
        let now = at_s(now_s % restart_interval_s);
        let due = nodes
            .each_mut()
            .map(|timers| timers.update(&meta.reader(), now, |_| false).unwrap());
        commit(&meta, due[*now_s as usize / 100 % 3].clone());
        meta.reader().tokens().unwrap().is_empty()
    })
}

#[test]
fn new_leaders_do_not_extend_a_token() {
    assert_eq!(lifetime_s(u64::MAX), Some(3600));
}

#[test]
fn a_restart_of_all_nodes_adds_at_most_a_tenth_of_the_remaining_time() {
    assert!((3600..=3600 + 180).contains(&lifetime_s(2000).unwrap()));
}

#[test]
fn the_token_of_a_card_never_causes_a_log_entry() {
    let (meta, mut timers) = (
        with_token(bramble_data_dir::token::CARD_VALID_S),
        JoinTimers::default(),
    );
    for days in [0, 1, 31, 36_500] {
        let now = at_s(days * 86_400);
        assert_eq!(timers.update(&meta.reader(), now, |_| false).unwrap(), []);
    }
}

#[test]
fn an_unconfirmed_node_is_removed_unless_it_has_started() {
    for has_started in [false, true] {
        let (meta, mut timers) = (with_token(60), JoinTimers::default());
        let begin = JoinOp::Begin {
            name: "new".into(),
            listen: "192.0.2.2:7400".into(),
            token_hash: TOKEN,
            request_hash: [8; 32],
        };
        commit(&meta, vec![Op::Join(begin)]);
        for now in [Moment::START, Moment::START + CONFIRM_WITHIN / 2] {
            assert_eq!(timers.update(&meta.reader(), now, |_| false).unwrap(), []);
        }
        commit(
            &meta,
            timers
                .update(&meta.reader(), Moment::START + CONFIRM_WITHIN, |_| has_started)
                .unwrap(),
        );
        assert_eq!(meta.reader().nodes().unwrap().len(), 1 + usize::from(has_started));
        assert_eq!(meta.reader().pending_joins().unwrap(), []);
    }
}

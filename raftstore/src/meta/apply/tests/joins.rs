//! Pending joins, and the remaining time of tokens.

use super::support::*;
use crate::meta::*;

const TOKEN: [u8; 32] = [7; 32];

fn system(bench: &Bench, op: Op) -> Reply {
    bench.local.system(op).unwrap().1.unwrap()
}

#[test]
fn only_a_pending_node_that_never_ran_is_removed() {
    for (confirmed, runs, stays) in [(false, false, false), (true, false, true), (false, true, true)] {
        let bench = Bench::new();
        system(
            &bench,
            Op::AddToken {
                hash: TOKEN,
                valid_s: 60,
            },
        );
        let (node, request_hash) = (2, [8; 32]);
        let begin = JoinOp::Begin {
            name: "new".into(),
            listen: "192.0.2.2:7400".into(),
            token_hash: TOKEN,
            request_hash,
        };
        system(&bench, Op::Join(begin));
        assert_eq!(
            bench.reader().pending_joins().unwrap(),
            [PendingJoin { node, request_hash }]
        );
        assert_eq!(bench.reader().tokens().unwrap(), []);
        if confirmed {
            system(&bench, Op::Join(JoinOp::Finish { node, failed: false }));
        }
        if runs {
            system(&bench, Op::OpenSession { node });
        }
        system(&bench, Op::Join(JoinOp::Finish { node, failed: true }));
        assert_eq!(bench.reader().nodes().unwrap().len(), 1 + usize::from(stays));
        assert_eq!(bench.reader().pending_joins().unwrap(), []);
        bench.check();
    }
}

#[test]
fn shortening_neither_extends_nor_restores_a_token() {
    let bench = Bench::new();
    let shorten = |valid_s| {
        system(&bench, Op::Join(JoinOp::ShortenToken { hash: TOKEN, valid_s }));
        bench.reader().tokens().unwrap()
    };
    system(
        &bench,
        Op::AddToken {
            hash: TOKEN,
            valid_s: 60,
        },
    );
    assert_eq!(shorten(40), [(TOKEN, 40)]);
    assert_eq!(shorten(50), [(TOKEN, 40)]);
    system(&bench, Op::ExpireToken { hash: TOKEN });
    assert_eq!(shorten(30), []);
}

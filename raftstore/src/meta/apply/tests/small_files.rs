//! The work on a file with one extent needs no scan.

use bytes::Bytes;

use super::support::*;
use crate::clock::Timestamp;
use crate::kv::{KeyRange, KvError, Read, Scan};
use crate::meta::*;

/// Fails at each scan that would find an extent.
struct NoExtentScans<'a>(&'a dyn Read);

impl Read for NoExtentScans<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.0.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Box::new(self.0.scan(range, reverse).inspect(|pair| {
            let table = pair.as_ref().unwrap().0[0];
            assert_ne!(table, keys::Table::Extent as u8, "a scan has read an extent");
        }))
    }
}

#[test]
fn a_file_with_one_extent_is_moved_cut_and_freed_without_a_scan() {
    let bench = Bench::new();
    let ino = bench.mkfile(ROOT_INO, "file");
    bench.write(ino, WriteAt::Append, b"contents").1.unwrap();
    bench.unlink(ROOT_INO, "file").unwrap();
    let (old, reader) = (bench.extents(ino)[0], bench.reader());
    let session = reader.sessions().unwrap()[0].id;
    let extents_after = |session, op| {
        let proposal = Proposal {
            session,
            seq: 100,
            ack_low_watermark: 0,
            chunk_low_watermark: 0,
            time: Timestamp::default(),
            op,
            payload: Bytes::new(),
        };
        let kv = NoExtentScans(reader.kv());
        let mut txn = Txn::new(&kv);
        apply::apply(&mut txn, 100, &proposal, &mut Vec::new())
            .unwrap()
            .unwrap();
        Vec::from_iter((1..=old.len).filter_map(|end| tables::extent_ending_at(&txn, ino, end).unwrap()))
    };

    let chunk = ChunkId {
        session: session.0,
        seq: 100,
    };
    let extents = vec![Relocation {
        ino,
        expected: old,
        offset: 5,
    }];
    let source = Source::Chunk { id: chunk, offset: 5 };
    assert_eq!(
        extents_after(session, Op::Relocate { chunk, extents }),
        [Extent { source, ..old }]
    );
    let change = AttrChange {
        size: Some(3),
        ..AttrChange::default()
    };
    assert_eq!(
        extents_after(session, Op::SetAttr { ino, change }),
        [old.clip(0, 3)]
    );
    assert_eq!(
        extents_after(SessionId::SYSTEM, Op::Reap { inodes: vec![ino] }),
        []
    );
}

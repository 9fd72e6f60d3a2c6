//! Fuzzes log entries and stored rows. An entry that makes `apply` fail would stop all nodes, at each start.

use bramble_fuzz as fuzz;
use bytes::Bytes;

use super::damage::full;
use super::support::*;
use crate::kv::prefix_range;
use crate::meta::apply::acl::Acl;
use crate::meta::*;
use crate::raft::{Answer, Entry};

/// Operations on the state of [`full`].
fn samples(bench: &Bench) -> Vec<Op> {
    let (parent, name) = (ROOT_INO, || Bytes::from("file"));
    let ino = bench.lookup(parent, "file").unwrap();
    let reader = bench.reader();
    let chunk = ChunkId {
        session: bench.local.session().0,
        seq: 9,
    };
    let write = |data| Op::Write {
        ino,
        at: WriteAt::Offset(3),
        data,
        kill_suid_sgid: false,
    };
    let batch = |op| Op::Batch {
        items: vec![BatchItem {
            time: Default::default(),
            op,
        }],
    };
    let expected = reader.extents(ino, 0, 9, 9).unwrap();
    let flush = Op::Flush {
        ino,
        cut: Some(2),
        pieces: vec![Piece {
            offset: 1,
            len: 2,
            data: PieceData::Inline { offset: 0 },
        }],
        state: (&reader.inode(ino).unwrap().unwrap()).into(),
    };
    let new = NewInode {
        mode: 0o44,
        ..NewInode::file()
    };
    vec![
        Op::Create {
            parent,
            name: "x".into(),
            new,
            exclusive: true,
            ino: None,
        },
        Op::Link {
            ino,
            parent,
            name: "x".into(),
        },
        Op::Rename {
            parent,
            name: name(),
            new_parent: parent,
            new_name: "x".into(),
            mode: RenameMode::Replace,
        },
        Op::SetAttr {
            ino,
            change: AttrChange {
                size: Some(1),
                ..AttrChange::default()
            },
        },
        write(Data::Inline),
        write(Data::Chunk {
            id: chunk,
            offset: 1,
            len: 9,
        }),
        Op::Fallocate {
            ino,
            what: Fallocate::PunchHole,
            offset: 1,
            len: 2,
        },
        Op::CopyRange {
            source: ino,
            source_offset: 1,
            target: ino,
            target_offset: 9,
            len: 3,
        },
        set_xattr(ino, "user.x", b"z"),
        Op::Lock {
            ino,
            lock: reader.locks(ino).unwrap()[0],
        },
        Op::Relocate {
            chunk,
            extents: vec![Relocation {
                ino,
                expected: expected[0],
                offset: 7,
            }],
        },
        Op::MergeFiles {
            chunk,
            files: vec![FileMerge { ino, expected }],
        },
        Op::Volume(create_volume(
            "x",
            VolumeOptions::default(),
            Some(TreeSource::Volume("volume".into())),
        )),
        batch(flush),
        batch(batch(batch(Op::Unlink { parent, name: name() }))),
    ]
}

#[test]
fn entries_and_answers() {
    fuzz::postcard(&samples(&full()));
    fuzz::postcard::<Entry>(&[]);
    fuzz::postcard::<Answer>(&[]);
}

#[test]
fn every_proposal_that_decodes_gets_an_answer() {
    let bench = full();
    let encode = |op| {
        let has_payload = matches!(
            op,
            Op::Batch { .. }
                | Op::Write {
                    data: Data::Inline,
                    ..
                }
        );
        let proposal = Proposal {
            session: bench.local.session(),
            seq: 100,
            ack_low_watermark: 0,
            chunk_low_watermark: 0,
            time: Default::default(),
            op,
            payload: if has_payload { "data" } else { "" }.into(),
        };
        postcard::to_vec(&proposal).unwrap()
    };
    let samples: Vec<_> = samples(&bench).into_iter().map(encode).collect();
    let reader = bench.reader();
    fuzz::run("apply", &samples, &|bytes| {
        postcard::from_bytes(bytes).is_ok_and(|proposal| {
            let answer =
                crate::meta::apply::apply(&mut Txn::new(reader.kv()), 99, &proposal, &mut Vec::new());
            // A high low watermark deletes thousands of answers. Such samples would make the run slow.
            answer.unwrap().is_ok() && proposal.ack_low_watermark < 128
        })
    });
}

#[test]
fn rows() {
    let reader = full().reader();
    let decode = |bytes: &[u8]| {
        value::decode_inode(bytes).is_ok()
            | value::decode_answer::<Result<Reply, MetaError>>(bytes).is_ok_and(|answer| answer.is_some())
            | value::decode::<tables::NamedEntry>("", bytes).is_ok()
            | value::decode::<tables::ExtentValue>("", bytes).is_ok()
            | value::decode::<Lock>("", bytes).is_ok()
            | value::decode::<NodeInfo>("", bytes).is_ok()
            | value::decode::<Project>("", bytes).is_ok()
            | value::decode::<Volume>("", bytes).is_ok()
            | value::decode::<Snapshot>("", bytes).is_ok()
            | value::decode::<VolumeHold>("", bytes).is_ok()
    };
    let rows = reader
        .kv()
        .scan(prefix_range(b""), false)
        .map(|row| row.unwrap().1.to_vec());
    let rows: Vec<_> = rows.filter(|row| decode(row)).collect();
    fuzz::run("rows", &rows, &decode);
}

#[test]
fn access_control_lists() {
    let entries = [1, 2, 4, 0x10, 0x20].map(|tag| [tag, 0, 6, 0, 0, 0, 0, 0]);
    let sample = [&[2, 0, 0, 0], entries.as_flattened()].concat();
    fuzz::run("ACL", &[sample], &|bytes| Acl::decode(bytes).is_ok());
}

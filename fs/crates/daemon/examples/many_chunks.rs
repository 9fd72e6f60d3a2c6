//! Gives the stopped only node of a cluster the chunks and packs of a large file, for the test `growth::chunks`.
//!
//! `many_chunks STORE INODE CHUNKS` fills an empty file. Each MiB of it gets a chunk of only 4 KiB, which repeats its
//! own number. A mount cannot do that, because it joins small writes.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use bramble_chunk::store::{ChunkStore, StoreIdentity as ChunkStoreIdentity, StoreOptions};
use bramble_data_dir::layout::Store;
use bytes::Bytes;
use openraft::entry::RaftEntry as _;
use raftstore::clock::{SystemClock, Timestamp};
use raftstore::disk::RealDisk;
use raftstore::journal::{Journal, JournalOptions, StoreIdentity};
use raftstore::meta::{ChunkId, FileState, Op, Piece, PieceData, Proposal, SessionId};
use raftstore::raft::{Entry, LogId};

const CHUNK_BYTES: u32 = 4096;
/// As many as a real pack has of the largest chunks.
const PACK_CHUNKS: u64 = 63;
const ENTRY_CHUNKS: u64 = 256;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, path, ino, count] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: many_chunks STORE INODE CHUNKS".into());
    };
    let (ino, count): (u64, u64) = (ino.parse()?, count.parse()?);
    let store = Store::open(Arc::new(RealDisk), Path::new(path))?;
    let (journal, chunks) = open(&store)?;
    let last = journal.ends().1.ok_or("the node has never run")?;
    let (session, time) = (last.index + 1, Timestamp::default());
    let append = async |proposer, seq, op| {
        let proposal = Proposal {
            session: proposer,
            seq,
            ack_low_watermark: seq,
            chunk_low_watermark: 0,
            time,
            op,
            payload: Bytes::new(),
        };
        let entry = Entry::new_normal(LogId::new(last.leader_id, session + seq), proposal);
        journal.append([entry], Box::new(|_| {})).await
    };
    let node = store.identity.node_id;
    append(SessionId::SYSTEM, 0, Op::OpenSession { node }).await?;
    for entry in 1..=count.div_ceil(ENTRY_CHUNKS) {
        let ids =
            ((entry - 1) * ENTRY_CHUNKS..count.min(entry * ENTRY_CHUNKS)).map(|seq| ChunkId { session, seq });
        let put = |id: ChunkId| chunks.put(id, id.seq.to_le_bytes().repeat(CHUNK_BYTES as usize / 8).into());
        futures::future::try_join_all(ids.clone().map(put)).await?;
        let piece = |id: ChunkId| Piece {
            offset: id.seq << 20,
            len: CHUNK_BYTES,
            data: PieceData::Chunk { id, offset: 0 },
        };
        let state = FileState {
            size: count << 20,
            mode: 0o644,
            mtime: time,
            ctime: time,
            contents_time: time,
            data_version: entry,
        };
        let pieces = ids.map(piece).collect();
        append(
            SessionId(session),
            entry,
            Op::Flush {
                ino,
                cut: None,
                pieces,
                state,
            },
        )
        .await?;
    }
    Ok(journal.sync().await?)
}

fn open(store: &Store) -> Result<(Arc<Journal>, ChunkStore), Box<dyn Error>> {
    let (disk, cluster_id) = (store.layout.disk(), &store.identity.cluster_id);
    let store_identity = StoreIdentity {
        cluster_id: cluster_id.clone(),
        node_id: store.identity.node_id,
    };
    let options = JournalOptions {
        segment_bytes: store.config.limits.journal_segment_bytes,
        ..JournalOptions::default()
    };
    let (journal, _) = Journal::open(
        Arc::clone(disk),
        Arc::new(SystemClock),
        store.layout.journal(),
        store_identity,
        options,
    )?;
    let options = StoreOptions {
        // The pack and each chunk have a header of one block.
        pack_bytes: (1 + 2 * PACK_CHUNKS) * u64::from(CHUNK_BYTES),
        ..StoreOptions::default()
    };
    let identity = ChunkStoreIdentity::of_cluster(cluster_id);
    let chunks = ChunkStore::open(Arc::clone(disk), &store.layout.chunks(), identity, options)?;
    Ok((journal, chunks))
}

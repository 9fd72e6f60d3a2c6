//! The part of the tests' fsck that checks snapshots: their saved rows, and the records that lead to them.
//!
//! A snapshot copies nothing. It is a number in its volume's *history*, and `apply` saves the old version of
//! each row that changes afterwards under that number. After a removal, a *row scan* (the snapshot GC) cleans
//! these versions up. A missing record would make a snapshot show wrong files, and a needless one would keep
//! chunks for ever.

use std::collections::{BTreeMap, BTreeSet};

use super::check::{dissolving, rows};
use crate::kv::{KvError, Read};
use crate::meta::history::{
    self, HistoryPoint, RowScan, RowScanKind, SavedValue, SnapshotTree, last_project,
};
use crate::meta::keys::{self, Table};
use crate::meta::{ChunkId, Ino, MINIMAL_HISTORY_LEVEL, Source, tables, value, volume_tables};

/// The chunk references that the saved extents need.
pub(super) fn chunk_refs(kv: &dyn Read) -> Result<BTreeMap<(ChunkId, Ino), u64>, KvError> {
    let mut refs = BTreeMap::new();
    for (key, saved) in rows::<SavedValue>(kv, Table::SavedRow)? {
        let row = keys::row_of_saved_row(&key);
        if let Some(extent) = history::extent_in(row, &saved)?
            && let Source::Chunk { id, .. } = extent.source
        {
            let ino = history::snapshot_ino(last_project(&key)?, keys::inode_of(row).unwrap_or(0));
            *refs.entry((id, ino)).or_default() += extent.len;
        }
    }
    Ok(refs)
}

/// Returns a sentence for each inconsistency.
pub(super) fn broken_rules(kv: &dyn Read) -> Result<Vec<String>, KvError> {
    let mut broken = Vec::new();
    let mut rule = |holds: bool, what: &str| broken.extend((!holds).then(|| what.to_owned()));

    // Each snapshot in a history has a record of its tree, unless it is removed.
    let mut readable = BTreeSet::new();
    let mut removed = BTreeSet::new();
    for (key, points) in rows::<Vec<HistoryPoint>>(kv, Table::History)? {
        rule(
            points.is_sorted_by_key(|point| point.snapshot),
            "a history is out of order",
        );
        for point in points {
            let set = if point.is_removed {
                &mut removed
            } else {
                &mut readable
            };
            set.insert((point.snapshot, last_project(&key)?));
        }
    }

    let mut trees = BTreeSet::new();
    for (key, tree) in rows::<SnapshotTree>(kv, Table::SnapshotTree)? {
        trees.insert((last_project(&key)?, tree.source));
    }

    rule(
        trees == readable,
        "the trees of snapshots differ from the histories",
    );

    for (key, first_change) in rows::<u64>(kv, Table::FirstChange)? {
        let tree = history::tree(kv, last_project(&key)?)?;
        rule(tree.is_some(), "a first change belongs to no snapshot");
        rule(
            first_change != history::NO_CHANGE || tree.is_none_or(|tree| tree.saved_bytes == 0),
            "a snapshot with saved rows counts as unchanged",
        );
    }

    // Each readable snapshot has a name, or is the source that a clone has taken for itself.
    let copies = history::copies(kv)?;
    let named = volume_tables::snapshots(kv, None)?;
    let named = named
        .iter()
        .filter_map(|snapshot| Some(history::split_ino(snapshot.root)?.0));
    let hidden = copies
        .iter()
        .filter(|copy| copy.owns_source)
        .map(|copy| copy.source);
    let used: BTreeSet<_> = named.chain(hidden).collect();
    rule(
        trees.iter().map(|(id, _)| id).eq(&used),
        "the trees of snapshots differ from those in use",
    );

    // Each removed snapshot has a row scan that will clean it up. The working rows of a copy belong to a
    // running copy, or something will delete them.
    let mut awaiting_gc = BTreeSet::new();
    let mut working: BTreeSet<_> = copies.iter().map(|copy| copy.project).collect();
    working.extend(dissolving(kv)?);

    for (key, scan) in rows::<RowScan>(kv, Table::RowScan)? {
        match scan.kind {
            RowScanKind::SnapshotGc { source } => _ = awaiting_gc.insert((last_project(&key)?, source)),
            RowScanKind::Copy => _ = working.insert(last_project(&key)?),
            _ => {}
        }
    }

    rule(
        awaiting_gc == removed,
        "the row scans differ from the removed snapshots",
    );
    for pair in tables::prefixed(kv, &keys::table(Table::CopyWork)) {
        let copy = last_project(pair?.0.get(..5).unwrap_or_default())?;
        rule(working.contains(&copy), "a working row belongs to no copy");
    }

    // Each saved row belongs to a snapshot, and is in that snapshot's list. Once the rows of older feature
    // levels are cleaned up, none of them is needless.
    let known: BTreeSet<_> = readable.union(&removed).map(|(id, _)| *id).collect();
    let mut expected = BTreeSet::new();
    let is_minimal = tables::feature_level(kv)? >= MINIMAL_HISTORY_LEVEL
        && history::row_scan(kv, history::NEEDLESS_ROWS_SCAN)?.is_none();
    for (key, saved) in rows::<SavedValue>(kv, Table::SavedRow)? {
        let row = keys::row_of_saved_row(&key);
        let snapshot = last_project(&key)?;
        if is_minimal && used.contains(&snapshot) {
            if saved.is_none() {
                rule(
                    history::shown(kv, row, snapshot + 1)?.is_some(),
                    "a saved row hides nothing",
                );
            } else {
                let inode = history::shown(kv, &keys::inode(keys::inode_of(row).unwrap_or(0)), snapshot)?;
                let inode = inode.map(|coded| value::decode_inode(&coded)).transpose()?;
                rule(
                    inode.is_some_and(|inode| inode.nlink > 0),
                    "a snapshot keeps a row of a file that it does not show",
                );
            }
        }
        rule(known.contains(&snapshot), "a saved row belongs to no snapshot");
        expected.insert(keys::saved_key(snapshot, row));
    }

    let listed = rows::<()>(kv, Table::SavedKey)?;
    rule(
        listed.iter().map(|(key, ())| key).eq(&expected),
        "the list of saved rows differs from them",
    );
    Ok(broken)
}

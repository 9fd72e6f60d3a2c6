//! Verifies the list of tables (sorted files) of the metadata's LSM tree, before the tree is opened.
//!
//! The engine `Fjall` is built on the crate `lsm-tree`, which saves that list in a file `vN`. Its file
//! `current` has the number N and a checksum of the list, but the crate never compares that checksum. With a
//! damaged list, the tree could open with rows missing, and would delete the tables that the list no longer
//! names. This check reports damage instead, so that the node replaces its metadata with that of another
//! node.

use std::io::ErrorKind;
use std::path::Path;

use lsm_tree::file::CURRENT_VERSION_FILE;
use xxhash_rust::xxh3::xxh3_128;

use crate::kv::{KvError, io_error};

/// Must run before the tree opens, because the tree deletes each table that is not in the list.
pub(super) fn verify(dir: &Path) -> Result<(), KvError> {
    let current = match std::fs::read(dir.join(CURRENT_VERSION_FILE)) {
        // A new tree has no list yet. An old tree that has lost this file passes too, but cannot pose as an
        // empty store: `store_dir.rs` writes a row into each engine, finds that this row is gone, and reports
        // damage.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        current => current.map_err(|error| io_error(&error))?,
    };

    let (version, checksum) = version_and_checksum(&current)
        .ok_or_else(|| KvError::Damaged("the file that names its list of tables is too short".into()))?;
    // `io_error` reports a missing list as damage.
    let list = std::fs::read(dir.join(format!("v{version}"))).map_err(|error| io_error(&error))?;

    if xxh3_128(&list) != checksum {
        return Err(KvError::Damaged(format!(
            "its list of tables, v{version}, has a wrong checksum"
        )));
    }
    Ok(())
}

/// Parses the file `current`: the list's number (8 bytes) and its checksum (16 bytes), both little-endian.
fn version_and_checksum(current: &[u8]) -> Option<(u64, u128)> {
    let (version, rest) = current.split_first_chunk()?;
    Some((
        u64::from_le_bytes(*version),
        u128::from_le_bytes(*rest.first_chunk()?),
    ))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lsm_tree::AbstractTree as _;

    use super::*;
    use crate::kv::fjall::FjallEngine;
    use crate::kv::{Batch, Engine as _, EngineOptions, Read as _, prefix_range, test_dir};

    #[test]
    #[expect(clippy::disallowed_methods, reason = "damages the files of a test")]
    fn each_flipped_bit_gives_damage_or_the_exact_state() {
        let dir = test_dir();
        let open = || FjallEngine::open(dir.path(), &EngineOptions::default());
        let rows = |engine: FjallEngine| {
            engine
                .scan(prefix_range(b""), false)
                .collect::<Result<Vec<_>, _>>()
        };
        let engine = open().unwrap();
        for table in ["a", "b", "c"] {
            let changes = [table, "in all"].map(|key| (Bytes::from(key), Some(Bytes::from(table))));
            engine
                .write(Batch {
                    changes: changes.into(),
                })
                .unwrap();
            engine.flush().unwrap();
        }
        assert!(engine.workers.tree().table_count() > 1);
        let expected = rows(engine).unwrap();
        let current = dir.path().join(CURRENT_VERSION_FILE);
        let (version, _) = version_and_checksum(&std::fs::read(&current).unwrap()).unwrap();
        for path in [dir.path().join(format!("v{version}")), current] {
            let intact = std::fs::read(&path).unwrap();
            for bit in 0..8 * intact.len() {
                let mut flipped = intact.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                std::fs::write(&path, flipped).unwrap();
                match open().and_then(rows) {
                    Err(KvError::Damaged(_)) => {}
                    Err(error) => panic!("bit {bit} of {path:?}: {error}"),
                    Ok(found) => assert_eq!(found, expected, "bit {bit} of {path:?}"),
                }
            }
            std::fs::write(&path, &intact[..20]).unwrap();
            assert!(matches!(open(), Err(KvError::Damaged(_))));
            std::fs::write(&path, intact).unwrap();
        }
        assert_eq!(open().and_then(rows).unwrap(), expected, "a table was deleted");
    }
}

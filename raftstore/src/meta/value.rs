//! Encodes and decodes the values of the metadata's rows: a version byte, followed by the value in the format
//! postcard.
//!
//! Postcard stores fields in their order and without names. So a new field needs a new version, and the
//! decoder must keep reading the old one. `apply` may write the new version only once all nodes can read it,
//! which takes a new feature level (`levels.rs`). So a value with an unknown version, like any other that
//! cannot be decoded exactly, is damage of this node's store.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::types::Inode;
use crate::kv::KvError;

/// Version of values that contain no inode. There has been no other.
const VERSION: u8 = 1;
/// Version of inodes and of answers, which may contain inodes. In version 1, inodes had no project.
const INODE_VERSION: u8 = 2;

fn encode_as<T: Serialize>(version: u8, value: &T) -> Result<Bytes, KvError> {
    // A vector of the exact size takes one allocation, and becomes `Bytes` without another.
    let coded = postcard::serialized_size(value).and_then(|bytes| {
        let mut coded = Vec::with_capacity(1 + bytes);
        coded.push(version);
        postcard::serialize_with_flavor(value, coded)
    });
    coded
        .map(Bytes::from)
        .map_err(|e| KvError::Io(format!("a value cannot be coded: {e}")))
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, KvError> {
    encode_as(VERSION, value)
}

pub(crate) fn encode_inode(inode: &Inode) -> Result<Bytes, KvError> {
    encode_as(INODE_VERSION, inode)
}

pub(crate) fn encode_answer<T: Serialize>(answer: &T) -> Result<Bytes, KvError> {
    encode_as(INODE_VERSION, answer)
}

/// Splits a value into its version and its content.
fn split<'a>(what: &str, coded: &'a [u8]) -> Result<(u8, &'a [u8]), KvError> {
    let parts = coded.split_first().map(|(version, body)| (*version, body));
    parts.ok_or_else(|| KvError::Damaged(format!("{what} is empty")))
}

fn unknown(what: &str, version: u8) -> KvError {
    KvError::Damaged(format!("{what} has unknown version {version}"))
}

fn decode_body<T: DeserializeOwned>(what: &str, body: &[u8]) -> Result<T, KvError> {
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(KvError::Damaged(format!(
            "{what} has {} bytes too many",
            rest.len()
        ))),
        Err(e) => Err(KvError::Damaged(format!("{what} cannot be decoded: {e:?}"))),
    }
}

/// Decodes a value. `what` names it in error messages.
pub(crate) fn decode<T: DeserializeOwned>(what: &str, coded: &[u8]) -> Result<T, KvError> {
    match split(what, coded)? {
        (VERSION, body) => decode_body(what, body),
        (version, _) => Err(unknown(what, version)),
    }
}

/// Decodes an inode. In version 1, the last field was missing: the project.
pub(crate) fn decode_inode(coded: &[u8]) -> Result<Inode, KvError> {
    let what = "an inode";
    match split(what, coded)? {
        (INODE_VERSION, body) => decode_body(what, body),
        // One more zero byte is the project 0, which means none.
        (VERSION, body) => decode_body(what, &[body, &[0]].concat()),
        (version, _) => Err(unknown(what, version)),
    }
}

/// Decodes the stored result of a proposal. `None` if it has version 1: the daemon that made the proposal was
/// an older binary, so it has ended, and nobody waits for this answer.
pub(crate) fn decode_answer<T: DeserializeOwned>(coded: &[u8]) -> Result<Option<T>, KvError> {
    let what = "an answer";
    match split(what, coded)? {
        (INODE_VERSION, body) => decode_body(what, body).map(Some),
        (VERSION, _) => Ok(None),
        (version, _) => Err(unknown(what, version)),
    }
}

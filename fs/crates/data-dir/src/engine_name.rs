//! Reads and writes the name of the key-value engine that stores a node's metadata, in `config.json` and on
//! the command line. Both accept the name in any case.

use bramble_base::human::parse;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use raftstore::kv::EngineKind;
use serde::{Deserializer, Serializer};

use super::config_syntax;

/// The engines that an administrator can choose. The one that keeps the metadata only in memory is for
/// simulations.
fn offered() -> impl Iterator<Item = EngineKind> {
    EngineKind::ALL
        .into_iter()
        .filter(|kind| *kind != EngineKind::Memory)
}

/// clap's parser for the option that chooses the engine.
pub fn argument() -> impl TypedValueParser<Value = EngineKind> {
    PossibleValuesParser::new(offered().map(EngineKind::name))
        .try_map(|name| name.to_lowercase().parse::<EngineKind>())
}

pub(super) fn serialize<S: Serializer>(kind: &EngineKind, output: S) -> Result<S::Ok, S::Error> {
    output.serialize_str(kind.name())
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<EngineKind, D::Error> {
    let text = config_syntax::scalar(input)?;
    offered()
        .find(|kind| kind.name().eq_ignore_ascii_case(parse::trim(&text)))
        .ok_or_else(|| config_syntax::unknown_word(&text, offered().map(|kind| kind.to_string())))
}

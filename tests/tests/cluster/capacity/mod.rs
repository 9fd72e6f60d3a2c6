//! Space and memory: their limits, and how they come back.

mod aging;
pub(crate) mod compression;
mod engines;
mod free_space;
mod growth;
mod history;
mod history_twins;
mod leftovers;
pub(crate) mod limits;
pub(crate) mod room;
mod space_use;

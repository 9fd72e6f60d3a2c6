//! Tests of `apply`: one file for each group of operations, and random operations compared with a model.

mod actions;
mod attributes;
mod batch;
mod damage;
mod data;
mod entry_limits;
mod flush;
mod fuzz;
mod golden;
mod joins;
mod locks;
mod model;
mod namespace;
mod overwrites;
mod random;
mod records;
mod rename;
mod row_charges;
mod sessions;
mod support;
mod temporary;
mod unfit;
mod volume_directories;
mod volumes;
mod volumes_random;
mod xattr;

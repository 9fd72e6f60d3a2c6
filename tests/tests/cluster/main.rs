//! Cluster tests: real daemons, real mounts, real faults. `scripts/test cluster` runs them.
//! `tests/tiers.txt` gives each test its tier.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests use the real clock, disk and randomness, and a failed step is a failed test"
)]

mod acknowledged;
mod adoption;
mod advice;
mod aging;
mod alerts;
mod ansible;
mod backups;
mod bad_input;
mod blackout;
mod bootstrap;
mod bound_directories;
mod broken_devices;
mod coherence;
mod compression;
mod consistency;
mod contention;
mod copies;
mod crashes;
mod damage;
mod databases;
mod dead_mounts;
mod deletions;
mod docker;
mod engines;
mod events;
mod exclusive;
mod failover;
mod files;
mod free_space;
mod growth;
mod guests;
mod hardware;
mod import;
mod inodes;
mod kernel_cache;
mod leftovers;
mod limits;
mod links;
mod local_users;
mod locks;
mod machine_boot;
mod many_nodes;
mod membership;
mod mirror;
mod mirror_programs;
mod mounts;
mod no_majority;
mod outages;
mod owner;
mod package;
mod partial_faults;
mod pending;
mod processes;
mod programs;
mod progress;
mod quick_start;
mod readers;
mod recovery;
mod rekey;
mod release;
mod repeats;
mod replaced;
mod replicas;
mod room;
mod same_times;
mod schedules;
mod security;
mod share;
mod shell;
mod signals;
mod simulation;
mod snapshots;
mod space_owners;
mod spare_card;
mod sqlite_wal;
mod stacks;
mod store_move;
mod successors;
mod suites;
mod tokens;
mod top;
mod twins;
mod typed_input;
mod units;
mod upgrades;
mod vip;
mod volumes;
mod watchers;
mod watchers_traefik;
mod web;
mod whole_trees;
mod whole_writes;
mod wordpress;

//! Packages, units and the members of a cluster: from the first start to an upgrade.

mod ansible;
mod bootstrap;
mod hardware;
mod machine_boot;
mod many_nodes;
pub(crate) mod membership;
mod package;
mod quick_start;
pub(crate) mod rekey;
mod release;
mod spare_card;
pub(crate) mod store_move;
mod tokens;
pub(crate) mod units;
pub(crate) mod upgrades;
mod vip;

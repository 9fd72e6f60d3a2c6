//! scripts/plant-bugs adds this module to its copy of `raftstore`. No other build has it.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

static CHOSEN: LazyLock<String> = LazyLock::new(|| std::env::var("BRAMBLE_PLANTED_BUG").unwrap_or_default());
static HAS_RUN: AtomicBool = AtomicBool::new(false);

/// Whether this run has the bug.
pub fn is_on(name: &str) -> bool {
    let is_on = *CHOSEN == name;
    if is_on && !HAS_RUN.swap(true, Ordering::Relaxed) {
        eprintln!("the planted bug has run");
    }
    is_on
}

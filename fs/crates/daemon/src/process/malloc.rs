//! Sets up malloc, and decides when it returns free memory to the kernel.
//!
//! Each node copies a chunk through several buffers of its size. If the kernel has to provide and take back
//! their pages each time, this takes a third of the processor time of a sequential write. So [`set_up`] makes
//! malloc keep such buffers for reuse.
//!
//! But the daemon should stay below 100 MB. So [`return_free_memory`] checks the size of the process
//! regularly, and trims the heap when it is large and has grown since the last time.

use std::time::Duration;

use bramble_base::task;
use bramble_status::process::memory_resident_bytes;

use super::memory_lock;

/// Only the main arena. Further ones shrink with `madvise`, which fails on the pages that the daemon has
/// locked into memory. glibc ignores the error, so those pages would stay.
const ARENAS_MAX: libc::c_int = 1;
/// From this size on, an allocation gets fresh pages of its own. It is larger than any buffer that is
/// allocated often.
const MMAP_THRESHOLD_BYTES: libc::c_int = 4 << 20;
/// Free memory that malloc keeps at the end of the arena: a few chunks.
const TRIM_THRESHOLD_BYTES: libc::c_int = 8 << 20;
/// A smaller process keeps its free memory.
const RESIDENT_BYTES_MIN: u64 = 56 << 20;
/// Memory is returned again only after the process has grown by this much.
const GROWTH_BYTES_MIN: u64 = 2 << 20;
const INTERVAL: Duration = Duration::from_secs(2);

/// Sets malloc's parameters. Must be called before other threads start.
pub(crate) fn set_up() {
    #[expect(
        unsafe_code,
        reason = "mallopt has no safe wrapper; it only sets parameters, before threads exist"
    )]
    // SAFETY: no pointers are passed, and no other thread runs yet.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX);
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
        libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
    }
}

/// Returns malloc's free memory to the kernel whenever the process is large and has grown. Never ends.
pub(crate) async fn return_free_memory() {
    let mut lowest_bytes = 0;
    loop {
        task::next_round(INTERVAL).await;
        // On a blocking thread, because malloc walks through all its free memory.
        if is_worth_it(&mut lowest_bytes, memory_resident_bytes())
            && tokio::task::spawn_blocking(|| memory_lock::while_unlocked(trim))
                .await
                .is_ok()
        {
            lowest_bytes = memory_resident_bytes();
        }
    }
}

/// Whether the process should return memory. `lowest_bytes` is its lowest size since it last did so.
fn is_worth_it(lowest_bytes: &mut u64, resident_bytes: u64) -> bool {
    *lowest_bytes = resident_bytes.min(*lowest_bytes);
    resident_bytes >= RESIDENT_BYTES_MIN && resident_bytes - *lowest_bytes >= GROWTH_BYTES_MIN
}

fn trim() {
    #[expect(unsafe_code, reason = "malloc_trim has no safe wrapper")]
    // SAFETY: malloc_trim takes no pointer, locks malloc's arenas itself, and touches only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_process_that_has_grown_gives_memory_back() {
        let mut lowest_bytes = 0;
        assert!(!is_worth_it(&mut lowest_bytes, RESIDENT_BYTES_MIN - 1));
        assert!(is_worth_it(&mut lowest_bytes, RESIDENT_BYTES_MIN));
        lowest_bytes = RESIDENT_BYTES_MIN + (1 << 20);
        assert!(!is_worth_it(&mut lowest_bytes, RESIDENT_BYTES_MIN + (2 << 20)));
        // The process has become smaller by itself, and grows again.
        assert!(!is_worth_it(&mut lowest_bytes, RESIDENT_BYTES_MIN));
        assert!(is_worth_it(
            &mut lowest_bytes,
            RESIDENT_BYTES_MIN + GROWTH_BYTES_MIN
        ));
    }
}

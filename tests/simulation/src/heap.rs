//! The allocator of a run. It keeps one list of free blocks for each size, and all threads share these lists.
//!
//! Common allocators keep blocks for each thread. Here hundreds of threads take turns on one processor, so these blocks
//! have mostly left its caches.
#![allow(unsafe_code, reason = "an allocator hands out raw memory")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::UnsafeCell;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, Ordering};

/// Sizes are multiples of this.
const STEP_BYTES: usize = 16;
/// Larger blocks come from the system's allocator.
const BLOCK_BYTES_MAX: usize = 8 << 10;
/// A block is aligned to the largest power of two that divides its size, but at most to this.
const ALIGN_BYTES_MAX: usize = 128;
/// New blocks are cut from a piece of this size, which is that of a huge page.
const PIECE_BYTES: usize = 2 << 20;

#[global_allocator]
static HEAP: Heap = Heap {
    is_locked: AtomicBool::new(false),
    blocks: UnsafeCell::new(Blocks {
        free: [null_mut(); _],
        piece: null_mut(),
        piece_used_bytes: PIECE_BYTES,
    }),
};

struct Heap {
    is_locked: AtomicBool,
    blocks: UnsafeCell<Blocks>,
}

// SAFETY: only `with_blocks` touches the blocks.
unsafe impl Sync for Heap {}

struct Blocks {
    /// By size in steps. A free block begins with the address of the next one.
    free: [*mut u8; BLOCK_BYTES_MAX / STEP_BYTES + 1],
    piece: *mut u8,
    piece_used_bytes: usize,
}

/// `None` for a block of the system's allocator.
fn block_bytes(layout: Layout) -> Option<usize> {
    let mask = layout.align().max(STEP_BYTES) - 1;
    let bytes = (layout.size() + mask) & !mask;
    (bytes <= BLOCK_BYTES_MAX && layout.align() <= ALIGN_BYTES_MAX).then_some(bytes)
}

impl Heap {
    fn with_blocks<T>(&self, work: impl FnOnce(&mut Blocks) -> T) -> T {
        // Only a real thread that ends competes with the simulation. A `Mutex` would wait in the simulated system.
        while self.is_locked.swap(true, Ordering::Acquire) {
            rustix::thread::sched_yield();
        }
        let result = work(unsafe { &mut *self.blocks.get() });
        self.is_locked.store(false, Ordering::Release);
        result
    }
}

impl Blocks {
    #[cold]
    fn cut(&mut self, bytes: usize) -> *mut u8 {
        let align_bytes = ALIGN_BYTES_MAX.min(1 << bytes.trailing_zeros());
        let mut start = self.piece_used_bytes.next_multiple_of(align_bytes);
        if start + bytes > PIECE_BYTES {
            let piece = unsafe { System.alloc(Layout::from_size_align_unchecked(PIECE_BYTES, PIECE_BYTES)) };
            if piece.is_null() {
                return piece;
            }
            unsafe { libc::madvise(piece.cast(), PIECE_BYTES, libc::MADV_HUGEPAGE) };
            (self.piece, start) = (piece, 0);
        }
        self.piece_used_bytes = start + bytes;
        self.piece.wrapping_add(start)
    }
}

unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(bytes) = block_bytes(layout) else {
            return unsafe { System.alloc(layout) };
        };
        self.with_blocks(|blocks| {
            let first = &mut blocks.free[bytes / STEP_BYTES];
            if first.is_null() {
                return blocks.cut(bytes);
            }
            std::mem::replace(first, unsafe { first.cast::<*mut u8>().read() })
        })
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let Some(bytes) = block_bytes(layout) else {
            return unsafe { System.dealloc(block, layout) };
        };
        self.with_blocks(|blocks| {
            let next = std::mem::replace(&mut blocks.free[bytes / STEP_BYTES], block);
            unsafe { block.cast::<*mut u8>().write(next) };
        });
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // The system's allocator need not touch fresh pages.
        if block_bytes(layout).is_none() {
            return unsafe { System.alloc_zeroed(layout) };
        }
        let block = unsafe { self.alloc(layout) };
        if !block.is_null() {
            unsafe { block.write_bytes(0, layout.size()) };
        }
        block
    }
}

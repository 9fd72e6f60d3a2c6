//! The contents of a file on the simulated disk of tests. Crash tests copy the whole disk for each power cut,
//! so a copy must be cheap: the contents are pages that copies share until one of them writes. Each change
//! goes through `Arc::make_mut`, which first copies a shared page, so no copy sees the writes of another.
//!
//! A page of zeros need not exist. The bytes after the file's end in its last page are always zeros, so a
//! file that grows again never shows old data.

use std::collections::BTreeMap;
use std::sync::Arc;

const PAGE_BYTES: usize = 4096;

/// The bytes of a file. Missing pages contain zeros.
#[derive(Debug, Clone, Default)]
pub(super) struct SimContents {
    len: u64,
    pages: BTreeMap<u64, Arc<[u8; PAGE_BYTES]>>,
}

impl SimContents {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Fills `buf` from `offset`. Returns `false` if the file is shorter.
    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> bool {
        if offset.saturating_add(buf.len() as u64) > self.len {
            return false;
        }
        let mut done = 0;
        while done < buf.len() {
            let (page, at) = locate(offset + done as u64);
            let take = (PAGE_BYTES - at).min(buf.len() - done);
            let target = &mut buf[done..done + take];
            match self.pages.get(&page) {
                Some(bytes) => target.copy_from_slice(&bytes[at..at + take]),
                None => target.fill(0),
            }
            done += take;
        }
        true
    }

    /// Writes `data` at `offset`, extending the contents as needed.
    pub(super) fn write(&mut self, data: &[u8], offset: u64) {
        let mut done = 0;
        while done < data.len() {
            let (page, at) = locate(offset + done as u64);
            let take = (PAGE_BYTES - at).min(data.len() - done);
            let source = &data[done..done + take];

            // Zeros that are written to a missing page change nothing, so they get no memory.
            if self.pages.contains_key(&page) || source != &[0; PAGE_BYTES][..take] {
                let bytes = self
                    .pages
                    .entry(page)
                    .or_insert_with(|| Arc::new([0; PAGE_BYTES]));
                Arc::make_mut(bytes)[at..at + take].copy_from_slice(source);
            }
            done += take;
        }
        self.len = self.len.max(offset + data.len() as u64);
    }

    /// Truncates, or extends with zeros.
    pub(super) fn set_len(&mut self, len: u64) {
        if len < self.len {
            // Drop the pages that lie wholly after the new end, and clear the rest of the last one.
            let (page, at) = locate(len);
            self.pages.split_off(&(page + u64::from(at > 0)));
            if let Some(bytes) = self.pages.get_mut(&page) {
                Arc::make_mut(bytes)[at..].fill(0);
            }
        }
        self.len = len;
    }
}

/// Returns the page that contains `offset`, and the position in it.
fn locate(offset: u64) -> (u64, usize) {
    (offset / PAGE_BYTES as u64, (offset % PAGE_BYTES as u64) as usize)
}

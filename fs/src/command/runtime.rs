//! Runs asynchronous code in commands that are otherwise synchronous.

use std::pin::Pin;

use anyhow::Result;

/// Runs one future at a time, on this thread.
pub(crate) struct Runtime(tokio::runtime::Runtime);

impl Runtime {
    pub(crate) fn new() -> Result<Self> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        Ok(Self(builder.enable_all().build()?))
    }

    pub(crate) fn block_on<'a, T>(&self, work: impl Future<Output = T> + 'a) -> T {
        // Boxed, because the compiler would otherwise copy tokio's scheduler into the binary for each type
        // of future.
        let work: Pin<Box<dyn Future<Output = T> + 'a>> = Box::pin(work);
        self.0.block_on(work)
    }
}

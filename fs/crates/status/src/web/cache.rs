//! Shares one collection of the status between all requests.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bramble_base::task;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{metrics, page};
use crate::Status;

/// A collection asks every node, so the server repeats its answers for this time.
pub(super) const STATUS_AGE_MAX: Duration = Duration::from_secs(5);

pub(super) struct StatusCache {
    collect: Box<dyn Fn() -> BoxFuture<'static, Status> + Send + Sync>,
    latest: Mutex<Option<Arc<CachedStatus>>>,
}

/// A status with its views. Each view is rendered at most once.
pub(super) struct CachedStatus {
    status: Status,
    collected_at: Instant,
    page: OnceLock<Bytes>,
    metrics: OnceLock<Bytes>,
}

impl StatusCache {
    pub(super) fn new(collect: impl Fn() -> BoxFuture<'static, Status> + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            collect: Box::new(collect),
            latest: Mutex::default(),
        })
    }

    pub(super) async fn get(self: Arc<Self>) -> Arc<CachedStatus> {
        // Otherwise each client that hangs up early would cause another collection.
        task::outlive_caller(async move {
            let mut latest = self.latest.lock().await;
            if let Some(cached) = &*latest
                && cached.collected_at.elapsed() < STATUS_AGE_MAX
            {
                return Arc::clone(cached);
            }
            let cached = CachedStatus {
                status: (self.collect)().await,
                collected_at: Instant::now(),
                page: OnceLock::new(),
                metrics: OnceLock::new(),
            };
            Arc::clone(latest.insert(Arc::new(cached)))
        })
        .await
    }
}

impl CachedStatus {
    pub(super) fn page(&self) -> Bytes {
        self.page
            .get_or_init(|| page::render(&self.status).into())
            .clone()
    }

    pub(super) fn metrics(&self) -> Bytes {
        self.metrics
            .get_or_init(|| metrics::render(&self.status).into())
            .clone()
    }
}

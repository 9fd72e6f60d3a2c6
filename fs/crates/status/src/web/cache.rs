//! Shares one collection of the status between all requests for the page, and one between those for the
//! metrics.
//!
//! A collection asks every node, and anybody in the network can send requests. So each view keeps its last
//! body for a few seconds. The view's lock is held during a collection, so requests that arrive meanwhile
//! wait for it, and start no other one.

use std::sync::Arc;
use std::time::Duration;

use bramble_base::human::calendar::utc_offset_s;
use bramble_base::task;
use bramble_proto::StatusDetails;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{metrics, page};
use crate::Status;

/// The server repeats an answer for this time.
pub(super) const STATUS_AGE_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum WebView {
    Page,
    Metrics,
}

impl WebView {
    /// Monitoring systems ask all day, so the metrics do without the costly details.
    fn details(self) -> StatusDetails {
        StatusDetails {
            docker: false,
            load: true,
            applications: false,
            space: self == Self::Page,
            events: self == Self::Page,
        }
    }

    fn render(self, status: &Status) -> String {
        match self {
            Self::Page => page::render(status, utc_offset_s()),
            Self::Metrics => metrics::render(status),
        }
    }
}

pub(super) struct StatusCache {
    collect: Box<dyn Fn(StatusDetails) -> BoxFuture<'static, Status> + Send + Sync>,
    /// The last body of each view with its time, in the order of [`WebView`].
    latest: [Mutex<Option<(Instant, Bytes)>>; 2],
}

impl StatusCache {
    pub(super) fn new(
        collect: impl Fn(StatusDetails) -> BoxFuture<'static, Status> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            collect: Box::new(collect),
            latest: Default::default(),
        })
    }

    pub(super) async fn get(self: Arc<Self>, view: WebView) -> Bytes {
        // The collection goes on if the client hangs up. Otherwise each client that hangs up early would
        // cause another one.
        task::outlive_caller(async move {
            let mut latest = self.latest[view as usize].lock().await;
            if let Some((collected_at, body)) = &*latest
                && collected_at.elapsed() < STATUS_AGE_MAX
            {
                return body.clone();
            }

            let body = Bytes::from(view.render(&(self.collect)(view.details()).await));
            *latest = Some((Instant::now(), body.clone()));
            body
        })
        .await
    }
}

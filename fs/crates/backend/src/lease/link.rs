//! The queue of messages from a lease holder to the leader.
//!
//! A *lease* is a node's permission to use an inode without asking the cluster. Its holder requests and
//! releases leases through this *link*, and the leader answers a request with a *grant*. The holder sends
//! while it has locked its state, so sending must never block. And the order of its messages matters, so none
//! may be skipped. A full queue therefore closes the whole link. That is safe: each new link begins with a
//! report of all held leases, and the holder repeats its requests.
//!
//! The link also stamps each message with the number of grants that the holder has processed. A release can
//! cross a new grant of the same lease on the network, and is then about the earlier lease. The leader sees
//! from the stamp that the holder did not know that grant, and ignores the release.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::ToLeader;

/// Messages that may wait to be sent. A link with more is closed, because the leader is too slow or gone. The
/// next link starts with a list of all held leases.
pub const LINK_MESSAGES_MAX: usize = 16_384;

/// The holder's end of a connection to the present leader. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LeaseLink {
    sender: mpsc::Sender<(ToLeader, u64)>,
    grants: Arc<AtomicU64>,
    down: CancellationToken,
}

/// The other end of a [`LeaseLink`], for the task that sends the messages over the network. Dropping it
/// closes the link.
#[derive(Debug)]
pub struct LinkReceiver {
    receiver: mpsc::Receiver<(ToLeader, u64)>,
    grants: Arc<AtomicU64>,
    down: CancellationToken,
}

/// Counts the grants that the holder has processed. Each message to the leader carries this number, so that
/// the leader knows which grants the holder had seen.
///
/// It is safe to count a grant too late: the leader then ignores a release, and recalls the lease again when
/// it is needed. Counting too early would not be safe: the leader would take the release of an earlier lease
/// for that of the new one, which the holder is about to use.
#[derive(Debug, Clone)]
pub struct GrantCount(Arc<AtomicU64>);

impl GrantCount {
    /// Counts one grant. Call this after [`super::LeaseHolder::granted`] has returned.
    pub fn taken_in(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl LeaseLink {
    /// Creates a link on which at most `messages_max` messages can wait.
    #[must_use]
    pub fn new(messages_max: usize) -> (Self, LinkReceiver) {
        let (sender, receiver) = mpsc::channel(messages_max);
        let grants = Arc::<AtomicU64>::default();
        let down = CancellationToken::new();
        let link = Self {
            sender,
            grants: Arc::clone(&grants),
            down: down.clone(),
        };
        let receiver = LinkReceiver {
            receiver,
            grants,
            down,
        };
        (link, receiver)
    }

    /// Queues a message, and never blocks. Returns false if the link is closed; a new one will follow. A
    /// queued message may still be lost with the link.
    pub fn send(&self, message: ToLeader) -> bool {
        if self.down.is_cancelled() {
            return false;
        }

        let sent = self
            .sender
            .try_send((message, self.grants.load(Ordering::SeqCst)))
            .is_ok();
        if !sent {
            // The queue is full, or its receiver is gone. Messages after a lost one must not arrive.
            self.down.cancel();
        }
        sent
    }
}

impl LinkReceiver {
    /// The next message, and how many grants the holder had processed when it sent this. `None` if the link
    /// is closed.
    pub async fn recv(&mut self) -> Option<(ToLeader, u64)> {
        tokio::select! {
            biased;
            () = self.down.cancelled() => None,
            sent = self.receiver.recv() => sent,
        }
    }

    /// Whether the link has been closed because too many messages waited.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.down.is_cancelled()
    }

    /// The counter for processed grants.
    #[must_use]
    pub fn grants(&self) -> GrantCount {
        GrantCount(Arc::clone(&self.grants))
    }
}

impl Drop for LinkReceiver {
    fn drop(&mut self) {
        self.down.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(ino: u64) -> ToLeader {
        ToLeader::Claim { inodes: vec![ino] }
    }

    #[tokio::test]
    async fn messages_arrive_in_order_until_the_link_is_down() {
        let (link, mut receiver) = LeaseLink::new(2);
        assert!(link.send(claim(1)) && link.clone().send(claim(2)));
        assert_eq!(receiver.recv().await, Some((claim(1), 0)));
        receiver.grants().taken_in();
        assert_eq!(receiver.recv().await, Some((claim(2), 0)));
        assert!(link.send(claim(4)));
        assert_eq!(receiver.recv().await, Some((claim(4), 1)));
        drop(receiver);
        assert!(!link.send(claim(3)));
    }

    #[tokio::test]
    async fn a_link_that_overflows_goes_down_instead_of_losing_a_message() {
        let (link, mut receiver) = LeaseLink::new(1);
        assert!(link.send(claim(1)));
        assert!(!link.send(claim(2)) && !link.send(claim(3)) && receiver.is_down());
        assert_eq!(
            receiver.recv().await,
            None,
            "also what had arrived before is void"
        );
    }
}

//! Serves the stream on which one node asks the leader for leases. A lease lets a node use an inode without
//! asking. It belongs to the node's *session*, its registration in the cluster.
//!
//! Each stream has its own task. The node first sends a *hello*, in one or more parts, which lists the leases
//! that it holds. If the lease manager accepts that, the stream becomes the session's *link*: the task passes
//! each request and release to the lease manager, which sends its *orders* (grants and recalls) back.
//!
//! The task ends if the node disconnects or breaks the protocol, if this node stops leading, or if the lease
//! manager closes the link. The node keeps its leases in each case, and reports them again on a new stream.
//! The leader forgets its waiting requests, and the node repeats them. So messages may get lost when a stream
//! ends. The lease manager ignores the messages of an old link once it has accepted a new hello, so two tasks
//! for one session cannot interfere.

use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use futures::StreamExt;
use futures::stream::BoxStream;
use raftstore::meta::NodeId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::leadership::Leadership;
use super::lease_manager::{Hello, HelloSender, HolderLink, ORDERS_MAX, Orders};
use crate::client::lease_wire::{FromHolder, LeaseMessage, ToHolder};
use crate::client::wire::WireError;

/// A node that takes longer to report its leases is disconnected.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The most leases that a hello may list. This is more than the leader grants to one session, because a node
/// needs no grant for the inodes that it has created.
const HELLO_LEASES_MAX: usize = 1 << 20;

/// Messages of a lease holder.
pub type FromHolders = BoxStream<'static, Result<FromHolder, WireError>>;
/// Orders to a lease holder.
pub type ToHolders = ReceiverStream<Result<ToHolder, WireError>>;

/// Starts the task for a stream of the node `caller`, and returns the orders for that node. Fails unless this
/// node leads, and has applied all that earlier leaders committed.
pub fn serve(
    leadership: &Arc<Leadership>,
    caller: NodeId,
    messages: FromHolders,
) -> Result<ToHolders, WireError> {
    leadership.check_leader()?;
    let (orders, outgoing) = mpsc::channel(ORDERS_MAX);
    task::spawn(run(Arc::clone(leadership), caller, messages, orders));
    Ok(ReceiverStream::new(outgoing))
}

async fn run(leadership: Arc<Leadership>, caller: NodeId, mut messages: FromHolders, orders: Orders) {
    let link = match open(&leadership, caller, &mut messages, &orders).await {
        Ok(link) => link,
        Err(error) => {
            let _ = orders.try_send(Err(error));
            return;
        }
    };

    let end = tokio::select! {
        () = link.ended.cancelled() => Ok(()),
        () = orders.closed() => Ok(()),
        end = receive_messages(&leadership, &link, &mut messages) => end,
    };

    leadership.leases().closed(&link);
    if let Err(error) = end {
        tracing::debug!(%error, caller, "a lease connection ended");
        let _ = orders.try_send(Err(error));
    }
}

/// Receives the hello, and registers the link with the lease manager.
async fn open(
    leadership: &Leadership,
    caller: NodeId,
    messages: &mut FromHolders,
    orders: &Orders,
) -> Result<HolderLink, WireError> {
    let hello = tokio::time::timeout(HELLO_TIMEOUT, receive_hello(messages)).await;
    let hello =
        hello.map_err(|_| WireError::NotNow("the node did not report its leases in time".into()))??;
    // Checked again, because the hello may have taken seconds.
    leadership.check_leader()?;

    let sender = HelloSender {
        node: caller,
        is_starting: leadership.liveness().is_starting(caller),
        can_commit: leadership.liveness().can_commit(caller),
    };
    leadership.leases().hello(sender, hello, orders.clone())
}

/// Receives all parts of the hello.
async fn receive_hello(messages: &mut FromHolders) -> Result<Hello, WireError> {
    let malformed = |why: &str| Err(WireError::Malformed(why.to_owned()));
    let mut all = Vec::new();
    while let Some(part) = messages.next().await {
        let part = part?;
        let LeaseMessage::Hello { session, held, last } = part.message else {
            return malformed("a lease connection must begin with a hello");
        };
        all.extend(held);
        if all.len() > HELLO_LEASES_MAX {
            return malformed("the hello has too many leases");
        }
        if last {
            let log_index = part.log_index;
            return Ok(Hello {
                session,
                held: all,
                log_index,
            });
        }
    }
    malformed("the lease connection ended before the hello was complete")
}

/// Passes the node's messages to the lease manager, until the stream ends.
async fn receive_messages(
    leadership: &Leadership,
    link: &HolderLink,
    messages: &mut FromHolders,
) -> Result<(), WireError> {
    while let Some(from) = messages.next().await {
        let FromHolder { log_index, message } = from?;
        leadership.check_leader()?;
        let LeaseMessage::Message { message, grants_seen } = message else {
            return Err(WireError::Malformed(
                "a second hello on one lease connection".into(),
            ));
        };
        leadership
            .leases()
            .handle_message(link, log_index, message, grants_seen)?;
    }
    Ok(())
}

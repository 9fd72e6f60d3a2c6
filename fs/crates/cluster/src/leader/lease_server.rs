//! Serves the lease connections of the nodes, on the leader.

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
/// Leases that a session may report. It may have more than the leader lets it keep, because it needs no grant
/// for inodes that it has created: it only claims them.
const HELLO_LEASES_MAX: usize = 1 << 20;

/// Messages of a lease holder.
pub type FromHolders = BoxStream<'static, Result<FromHolder, WireError>>;
/// Orders to a lease holder.
pub type ToHolders = ReceiverStream<Result<ToHolder, WireError>>;

/// Serves a lease connection of the node `caller` while this node leads.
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

async fn open(
    leadership: &Leadership,
    caller: NodeId,
    messages: &mut FromHolders,
    orders: &Orders,
) -> Result<HolderLink, WireError> {
    let hello = tokio::time::timeout(HELLO_TIMEOUT, receive_hello(messages)).await;
    let hello =
        hello.map_err(|_| WireError::NotNow("the node did not report its leases in time".into()))??;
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

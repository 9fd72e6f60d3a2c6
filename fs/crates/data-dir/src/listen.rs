//! Checks that a node can listen on its address, and explains a failure to the administrator.
//!
//! The commands that create a store or change its address check this first, so that a wrong address fails
//! there, and not at the daemon's start.

use std::io;
use std::net::SocketAddr;

use super::address::{NameError, NodeAddress, SystemResolver};
use super::web_port::listen_with_priority;

#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(
        "the address {0} is in use by another program: choose another port with --listen, or stop that program"
    )]
    AddressInUse(NodeAddress),
    #[error("{0} is not an address of this machine: give one of those that `ip addr` lists in --listen")]
    AddressNotLocal(NodeAddress),
    #[error("cannot listen on {0}: {1}")]
    Other(NodeAddress, io::Error),
}

/// Checks that this machine can listen on `listen`, by doing so for a moment. If the status page of another
/// node on this machine has the port, that node gives it up. Returns the address that `listen` resolves to
/// now.
pub fn check_listen(listen: &NodeAddress) -> Result<SocketAddr, ListenError> {
    let address = listen.resolve(&SystemResolver)?;
    match listen_with_priority(&address.into()) {
        Ok(_) => Ok(address),
        Err(error) => Err(listen_error(listen, error)),
    }
}

/// Turns the error of a failed `bind` into advice.
#[must_use]
pub fn listen_error(listen: &NodeAddress, error: io::Error) -> ListenError {
    let listen = listen.clone();
    match error.kind() {
        io::ErrorKind::AddrInUse => ListenError::AddressInUse(listen),
        io::ErrorKind::AddrNotAvailable => ListenError::AddressNotLocal(listen),
        _ => ListenError::Other(listen, error),
    }
}

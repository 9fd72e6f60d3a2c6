//! Sets the TCP options with which the kernel closes a connection to a machine that has stopped answering.
//!
//! A machine that loses power or its link sends no reset, so its connections would seem open for a long time.
//! TCP keep-alive finds that out on an idle connection, and `TCP_USER_TIMEOUT` on one with unacknowledged
//! data. The kernel sends the probes itself, so idle connections never wake the daemon. The other machine's
//! kernel answers them, so they do not find a daemon that hangs on a running machine.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use rustix::net::sockopt;

/// The kernel probes a connection that has been idle for this long.
const PROBE_AFTER: Duration = Duration::from_secs(2);
/// Time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The kernel closes a connection whose other end has acknowledged neither data nor probes for this long.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Sets the options for each connection that `connector` will open.
pub fn configure_connector<R>(connector: &mut HttpConnector<R>) {
    connector.set_keepalive(Some(PROBE_AFTER));
    connector.set_keepalive_interval(Some(PROBE_INTERVAL));
    connector.set_tcp_user_timeout(Some(SILENCE_MAX));
}

/// Sets the options for a connection that this node has accepted.
pub fn configure_accepted(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(&socket, PROBE_INTERVAL)?;
    let silence_max_ms = u32::try_from(SILENCE_MAX.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(&socket, silence_max_ms)?;
    Ok(())
}

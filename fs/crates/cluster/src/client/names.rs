//! Opens TCP connections to other nodes, whose addresses may be host names.
//!
//! The address behind a name can change, so connections look the name up again and again. But the cluster
//! must not depend on the DNS server. So if a lookup fails or takes over 500 ms, the connection uses the
//! addresses from the last successful one. A slow lookup goes on in the background, and the next connection
//! takes its result, however old, instead of starting another lookup. An outdated address cannot lead to a
//! stranger, because the caller then authenticates the peer with TLS.
//!
//! A lost first packet must not delay a connection for long. So a further attempt to connect starts every 300
//! ms, while the earlier ones go on. The first attempt that ends decides. The others are dropped before
//! anything was sent on them, so no request arrives twice. Each attempt has a timeout, which also bounds
//! their number.
//!
//! `peers.rs` opens all its connections through [`HostNames`].

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bramble_data_dir::address::{NameError, Resolver, addresses_of};
use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt as _, TryFutureExt as _};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{BoxError, ServiceExt as _};

use crate::silent_peers;

/// If a lookup takes longer, the last known addresses are used: the DNS server may be down.
const LOOKUP_PATIENCE: Duration = Duration::from_millis(500);
/// Time between two attempts to connect. TCP itself repeats a lost first packet only after a second. A node
/// whose link has just come back may have less time than that to renew its *session* with the leader, on
/// which its file locks depend.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(300);

/// A running or finished lookup, for which several connections can wait.
type Lookup = Shared<BoxFuture<'static, Result<Vec<IpAddr>, NameError>>>;

/// The addresses of one host name.
#[derive(Default)]
struct HostAddresses {
    /// From the last lookup that succeeded.
    addresses: Vec<IpAddr>,
    /// The current lookup. There is only one at a time, because each blocks a thread until the resolver
    /// answers.
    lookup: Option<Lookup>,
}

/// The host names of the members, with their addresses.
pub struct HostNames {
    resolver: Arc<dyn Resolver>,
    hosts: Mutex<HashMap<String, HostAddresses>>,
}

impl HostNames {
    #[must_use]
    pub fn new(resolver: Arc<dyn Resolver>) -> Self {
        Self {
            resolver,
            hosts: Mutex::default(),
        }
    }

    /// Returns the current lookup of `host`, and starts one if there is none.
    fn lookup(&self, host: &str) -> Lookup {
        let mut hosts = self.hosts.lock();
        let known = hosts.entry(host.to_owned()).or_default();
        let begin = || {
            let resolver = Arc::clone(&self.resolver);
            let name = host.to_owned();
            let lookup = tokio::task::spawn_blocking(move || addresses_of(&*resolver, &name));
            let name = host.to_owned();
            let found = lookup
                .map(|found| found.unwrap_or_else(|error| Err(NameError::Unknown(name, error.to_string()))));
            found.boxed().shared()
        };
        known.lookup.get_or_insert_with(begin).clone()
    }

    /// Returns the current addresses of `host`, or the last known ones.
    ///
    /// # Errors
    /// If there are none.
    pub async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, NameError> {
        let outcome = tokio::time::timeout(LOOKUP_PATIENCE, self.lookup(host)).await;

        let mut hosts = self.hosts.lock();
        let known = hosts.entry(host.to_owned()).or_default();
        // A finished lookup is dropped, so that the next connection starts a new one.
        known.lookup.take_if(|lookup| lookup.peek().is_some());

        let outcome = outcome.unwrap_or_else(|_| Err(NameError::Slow(host.to_owned())));
        if let Ok(addresses) = &outcome {
            known.addresses.clone_from(addresses);
        }
        if known.addresses.is_empty() {
            outcome
        } else {
            Ok(known.addresses.clone())
        }
    }

    /// Creates a gRPC channel to an endpoint with an IP address or a host name. It connects at its first
    /// call.
    pub fn connect(self: &Arc<Self>, endpoint: &Endpoint, timeout: Duration) -> Channel {
        let names = Arc::clone(self);
        endpoint.connect_with_connector_lazy(tower::service_fn(move |uri| names.open(uri, timeout)))
    }

    /// Opens a TCP connection to the host and port of `uri`.
    pub fn open(
        self: &Arc<Self>,
        uri: Uri,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<TokioIo<TcpStream>, BoxError>> {
        let names = Arc::clone(self);
        let resolver = tower::service_fn(move |name: Name| {
            let names = Arc::clone(&names);
            async move {
                let addresses = names.addresses(name.as_str()).await?;
                // The connector replaces port 0 with the port of the URI.
                Ok::<_, NameError>(addresses.into_iter().map(|ip| SocketAddr::new(ip, 0)))
            }
        });

        let mut connector = HttpConnector::new_with_resolver(resolver);
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(timeout));
        // Sets TCP options with which the kernel closes the connection if the peer falls silent.
        silent_peers::configure_connector(&mut connector);

        first_of_attempts(move || connector.clone().oneshot(uri.clone()).err_into()).boxed()
    }
}

/// Starts another attempt every [`ATTEMPT_INTERVAL`], while the earlier ones go on. Returns the outcome of
/// the first that ends, also if it is an error.
async fn first_of_attempts<F: Future>(attempt: impl Fn() -> F) -> F::Output {
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.push(attempt());
        if let Ok(Some(outcome)) = tokio::time::timeout(ATTEMPT_INTERVAL, attempts.next()).await {
            return outcome;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::client::peers::{Lane, Peers};

    /// Returns these answers in order, and then only errors.
    struct Changing(Mutex<Vec<&'static str>>, AtomicUsize);

    impl Changing {
        fn new(answers: &[&'static str]) -> Arc<Self> {
            Arc::new(Self(Mutex::new(answers.to_vec()), AtomicUsize::new(0)))
        }
    }

    impl Resolver for Changing {
        fn look_up(&self, _host: &str) -> io::Result<Vec<IpAddr>> {
            self.1.fetch_add(1, Ordering::Relaxed);
            let mut answers = self.0.lock();
            if answers.is_empty() {
                return Err(io::Error::other("no such host"));
            }
            Ok(vec![answers.remove(0).parse().unwrap()])
        }
    }

    #[tokio::test]
    async fn a_name_is_looked_up_again_and_its_last_address_is_kept() {
        let names = HostNames::new(Changing::new(&["192.0.2.1", "192.0.2.2"]));
        for expected in ["192.0.2.1", "192.0.2.2", "192.0.2.2"] {
            let found = names.addresses("pi-1").await.unwrap();
            assert_eq!(found, [expected.parse::<IpAddr>().unwrap()]);
        }
        let unknown = HostNames::new(Changing::new(&[])).addresses("pi-1").await;
        assert!(matches!(unknown, Err(NameError::Unknown(..))));
    }

    #[tokio::test]
    async fn each_new_connection_looks_the_name_up() {
        let resolver = Changing::new(&[]);
        let peers = Peers::with_resolver(tonic::transport::ClientTlsConfig::new(), resolver.clone());
        for attempt in 1..=3 {
            let channel = peers.channel("pi-1:7400", Lane::Urgent).unwrap();
            let mut client = bramble_proto::cluster_client::ClusterClient::new(channel);
            let failed = client.members(bramble_proto::MembersRequest {}).await;
            assert!(failed.is_err());
            assert_eq!(resolver.1.load(Ordering::Relaxed), attempt);
        }
    }
}

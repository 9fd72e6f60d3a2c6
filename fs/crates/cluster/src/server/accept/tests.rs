//! Callers with and without a certificate, over loopback.

use bramble_data_dir::tls::{Authority, Credentials, SERVER_NAME};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream as ClientStream;

use super::*;
use crate::client::peers::Peers;

const PATIENCE: Duration = Duration::from_secs(20);

struct TestCaller {
    authority: Authority,
    address: std::net::SocketAddr,
    /// The last byte of the caller's own loopback address.
    machine: u8,
}

fn trusting(authority: &Authority) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from_pem_slice(authority.certificate_pem.as_bytes()).unwrap();
    roots.add(authority).unwrap();
    #[expect(deprecated, reason = "see docs/design/dependencies.md")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
}

impl TestCaller {
    async fn call(&self, credentials: Option<&Credentials>) -> ClientStream<TcpStream> {
        self.call_by_name(SERVER_NAME, credentials).await.unwrap()
    }

    async fn call_by_name(
        &self,
        name: &str,
        credentials: Option<&Credentials>,
    ) -> io::Result<ClientStream<TcpStream>> {
        let config = trusting(&self.authority);
        let config = match credentials {
            None => config.with_no_client_auth(),
            Some(credentials) => {
                let certificate =
                    CertificateDer::from_pem_slice(credentials.certificate_pem.as_bytes()).unwrap();
                let key = PrivateKeyDer::from_pem_slice(credentials.key_pem.as_bytes()).unwrap();
                config.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        };
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, self.machine], 0).into()).unwrap();
        let stream = socket.connect(self.address).await.unwrap();
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(name, stream).await
    }
}

/// Serves connections by reading from them until they end.
async fn drain(mut stream: impl AsyncRead + Unpin) {
    let mut buffer = [0; 64];
    while stream.read(&mut buffer).await.is_ok_and(|len| len > 0) {}
}

#[tokio::test]
async fn callers_without_a_certificate_are_few_and_take_nothing_from_members() {
    let authority = Authority::create("test").unwrap();
    let credentials = Credentials::issue(&authority, "pi-1", 1).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accepted = accept(listener, credentials.server_config().unwrap(), Handle::current());
    tokio::spawn(accepted.accept);
    let (mut members, mut joiners) = (accepted.members, accepted.joiners);
    let mut caller = TestCaller {
        authority,
        address,
        machine: 2,
    };
    let mut first_call = caller.call(None).await;
    let mut first = joiners.next().await.unwrap().unwrap();
    caller.machine = 1;

    let mut calls = Vec::new();
    for _ in 0..=JOINERS_PER_ADDRESS_MAX {
        calls.push(caller.call(None).await);
        tokio::spawn(drain(joiners.next().await.unwrap().unwrap()));
    }
    first_call.write_u8(7).await.unwrap();
    assert_eq!(first.read_u8().await.unwrap(), 7);
    // The newest has taken the place of the oldest from the same address.
    let ended = tokio::time::timeout(PATIENCE, calls[0].read_u8()).await;
    assert!(ended.unwrap().is_err());
    let open = tokio::time::timeout(Duration::from_millis(100), calls[1].read_u8()).await;
    assert!(open.is_err());

    // Callers that never begin the handshake do not delay others.
    let mut idle = Vec::new();
    for _ in 0..HANDSHAKES_MAX + 10 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    let _call = caller.call(Some(&credentials)).await;
    let member = tokio::time::timeout(PATIENCE, members.next()).await.unwrap();
    assert!(member.unwrap().unwrap().get_ref().1.peer_certificates().is_some());
    let ended = tokio::time::timeout(PATIENCE, idle[0].read_u8()).await;
    assert!(ended.unwrap().is_err());
}

#[tokio::test]
async fn another_runtime_polls_connections_for_chunks() {
    let chunk_runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let authority = Authority::create("test").unwrap();
    let credentials = Credentials::issue(&authority, "pi-1", 1).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tls = credentials.server_config().unwrap();
    let accepted = accept(listener, tls, chunk_runtime.handle().clone());
    tokio::spawn(accepted.accept);
    let (mut members, mut chunk_callers) = (accepted.members, accepted.chunk_callers);
    let caller = TestCaller {
        authority,
        address,
        machine: 1,
    };

    let other = caller.call_by_name(&tls::node_name(2), Some(&credentials)).await;
    assert!(other.is_err(), "the certificate is not valid for another node");
    let _member = caller.call(Some(&credentials)).await;
    let mut member = members.next().await.unwrap().unwrap();
    let mut call = caller
        .call_by_name(&tls::node_name(1), Some(&credentials))
        .await
        .unwrap();
    let mut chunk_caller = chunk_callers.next().await.unwrap().unwrap();
    call.write_u8(7).await.unwrap();
    assert_eq!(chunk_caller.read_u8().await.unwrap(), 7);

    // The sockets of a runtime fail once it has ended.
    chunk_runtime.shutdown_background();
    let read = tokio::time::timeout(PATIENCE, chunk_caller.read_u8()).await;
    assert!(read.unwrap().is_err());
    let open = tokio::time::timeout(Duration::from_millis(100), member.read_u8()).await;
    assert!(open.is_err());
}

#[tokio::test]
async fn only_members_get_frames_and_only_from_nodes_that_know_them() {
    let authority = Authority::create("test").unwrap();
    let credentials = Credentials::issue(&authority, "pi-1", 1).unwrap();
    let (client, server) = (
        credentials.frame_client_config().unwrap(),
        credentials.server_config().unwrap(),
    );
    let peers = |tls| Peers::new(credentials.client_config()).with_frames(tls);
    let member = peers(client);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listen = listener.local_addr().unwrap().to_string();

    let mut accepted = accept(listener, server, Handle::current());
    tokio::spawn(accepted.accept);
    for protocol in FrameProtocol::ALL {
        let _call = member.open_frames(&listen, protocol).await.unwrap();
        assert_eq!(accepted.frame_callers.recv().await.unwrap().0, protocol);
        let stranger = peers(trusting(&authority).with_no_client_auth());
        let _call = stranger.open_frames(&listen, protocol).await.unwrap();
        assert!(
            tokio::time::timeout(PATIENCE, accepted.joiners.next())
                .await
                .is_ok()
        );
        assert!(accepted.frame_callers.is_empty());
    }
}

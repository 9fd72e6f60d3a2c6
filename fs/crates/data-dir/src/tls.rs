//! The certificates with which the nodes of a cluster recognise each other, and the TLS settings that use
//! them.
//!
//! `bramble init` creates the cluster's own certificate `Authority`. It signs one certificate for each node,
//! which that node uses as a server and as a client (`Credentials`). A node's certificate has two DNS names:
//! `bramble`, which a client checks, and `node-<id>.bramble`, from which a server learns who calls. Its
//! common name is the node's name.
//!
//! A joining node has no certificate yet, but only a token with the authority's fingerprint. It fetches the
//! authority's certificate from a peer, and compares the two (`fetch_authority`). Only then does it send the
//! token's secret, with a `KeyRequest` for the cluster to sign.
//!
//! Certificates practically do not expire: a Raspberry Pi has no clock battery, so a date must not decide
//! which nodes may take part.
//!
//! The servers refuse every call of a removed node. This stops an honest node only: every node has the
//! authority's key, and can sign a certificate for another id with it. `bramble rekey` replaces the
//! authority.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raftstore::meta::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};
use rustls::server::WebPkiClientVerifier;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tonic::transport::{Certificate, ClientTlsConfig, Identity as TlsIdentity};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::cipher;
use super::files;
use super::layout::Layout;

/// The DNS name that every node's certificate is valid for.
pub const SERVER_NAME: &str = "bramble";
/// The file in `tls/` that makes the change of the other four atomic. It has all new credentials, and exists
/// while those files are replaced one by one. As long as it exists, it counts instead of them.
const PENDING_NAME: &str = "pending";
/// A date in 2030, at which the certificates of all releases are valid. [`Credentials::verify`] uses it in
/// place of the clock, which may be wrong.
const VALID_DATE: Duration = Duration::from_secs(1_900_000_000);

/// Why certificates could not be made, read or checked.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate or key could not be made or parsed.
    #[error("certificate: {0}")]
    Certificate(String),
    #[error(
        "the certificates or keys in {dir} are damaged ({reason}): move this node's store away, and let the node join again \
         under its name"
    )]
    Damaged { dir: PathBuf, reason: String },
    /// A file could not be read or written.
    #[error("cannot use {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("cannot reach {0}: {1}. Check the address in --peer, and that `bramble run` is running there")]
    Unreachable(SocketAddr, String),
    /// The peer belongs to another cluster than the token.
    #[error(
        "{0} belongs to another cluster than the token, or `bramble rekey` has replaced its keys since: use a token \
         made by `bramble token` on a node of the cluster that you want to join"
    )]
    OtherCluster(SocketAddr),
}

impl From<rcgen::Error> for TlsError {
    fn from(error: rcgen::Error) -> Self {
        Self::Certificate(error.to_string())
    }
}

/// The cluster's certificate authority. Every node holds its key, so that every node can sign a joiner.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    pub certificate_pem: String,
    pub key_pem: String,
}

impl Authority {
    /// Creates a new authority. It can sign the certificates of nodes, but no further authorities.
    pub fn create(cluster_id: &str) -> Result<Self, TlsError> {
        let key = new_key()?;
        let mut params = valid_at_any_date(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
            .distinguished_name
            .push(DnType::CommonName, format!("Bramble cluster {cluster_id}"));
        let certificate = params.self_signed(&key)?;
        Ok(Self {
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        })
    }

    /// Signs a request. Uses only its public key, since the signer decides the node's name and id.
    pub fn sign(&self, request_pem: &str, name: &str, node: NodeId) -> Result<String, TlsError> {
        let mut request = CertificateSigningRequestParams::from_pem(request_pem)?;
        let mut params = valid_at_any_date(vec![SERVER_NAME.to_owned(), node_name(node)])?;
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];

        request.params = params;
        let key = KeyPair::from_pem(&self.key_pem)?;
        let issuer = Issuer::from_ca_cert_pem(&self.certificate_pem, key)?;
        Ok(request.signed_by(&issuer)?.pem())
    }

    /// SHA-256 of the authority's certificate.
    pub fn fingerprint(&self) -> Result<[u8; 32], TlsError> {
        Ok(fingerprint(&der_of(&self.certificate_pem)?))
    }
}

/// Creates a key on the curve P-256. With rcgen's default, P-384, each connection costs several times the
/// processor time.
fn new_key() -> Result<KeyPair, TlsError> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

/// The parameters of a certificate for the DNS `names`. It keeps rcgen's default end, the year 4096.
fn valid_at_any_date(names: Vec<String>) -> Result<CertificateParams, TlsError> {
    let mut params = CertificateParams::new(names)?;
    // A machine without a clock battery starts at this date.
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    Ok(params)
}

/// A key pair and the request to sign it.
pub struct KeyRequest {
    pub key_pem: String,
    pub request_pem: String,
}

impl KeyRequest {
    pub fn create(name: &str) -> Result<Self, TlsError> {
        let key = new_key()?;
        let mut params = CertificateParams::new(vec![SERVER_NAME.to_owned()])?;
        params.distinguished_name.push(DnType::CommonName, name);
        let request_pem = params.serialize_request(&key)?.pem()?;
        Ok(Self {
            key_pem: key.serialize_pem(),
            request_pem,
        })
    }
}

/// A node's certificate and key, with the cluster's authority.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    pub authority: Authority,
    pub certificate_pem: String,
    pub key_pem: String,
}

impl Credentials {
    /// Writes the four files of `tls/`. After a power cut, [`Self::load`] finds all old ones or all new ones,
    /// because the pending file is written first.
    pub fn save(&self, layout: &Layout) -> Result<(), TlsError> {
        let disk = &**layout.disk();
        let dir = layout.tls();
        files::create_private_dir(disk, &dir).map_err(|source| TlsError::Io {
            path: dir.clone(),
            source,
        })?;

        let path = dir.join(PENDING_NAME);
        files::replace_json(disk, &path, self).map_err(|source| TlsError::Io { path, source })?;
        self.replace_files(layout)
    }

    /// Completes an interrupted [`Self::save`]. The caller must have the store's lock.
    pub fn finish_save(layout: &Layout) -> Result<(), TlsError> {
        Self::pending(layout).map_or(Ok(()), |new| new.replace_files(layout))
    }

    /// Replaces the four files, and then removes the pending file.
    fn replace_files(&self, layout: &Layout) -> Result<(), TlsError> {
        let disk = &**layout.disk();
        let dir = layout.tls();
        let parts = [
            ("ca.pem", &self.authority.certificate_pem, 0o644),
            ("ca.key", &self.authority.key_pem, 0o600),
            ("node.pem", &self.certificate_pem, 0o644),
            ("node.key", &self.key_pem, 0o600),
        ];
        for (name, text, mode) in parts {
            let path = dir.join(name);
            files::replace_file(disk, &path, text.as_bytes(), mode)
                .map_err(|source| TlsError::Io { path, source })?;
        }

        let path = dir.join(PENDING_NAME);
        let removed = disk.remove(&path).and_then(|()| disk.sync_dir(&dir));
        removed.map_err(|source| TlsError::Io { path, source })
    }

    fn pending(layout: &Layout) -> Option<Self> {
        files::read_json(&**layout.disk(), &layout.tls().join(PENDING_NAME))
    }

    /// Reads the credentials from `tls/`: from the pending file after an interrupted save, and otherwise from
    /// the four files.
    pub fn load(layout: &Layout) -> Result<Self, TlsError> {
        if let Some(new) = Self::pending(layout) {
            return Ok(new);
        }

        let read = |name: &str| {
            let path = layout.tls().join(name);
            files::read_text(&**layout.disk(), &path).map_err(|source| TlsError::Io { path, source })
        };
        Ok(Self {
            authority: Authority {
                certificate_pem: read("ca.pem")?,
                key_pem: read("ca.key")?,
            },
            certificate_pem: read("node.pem")?,
            key_pem: read("node.key")?,
        })
    }

    /// Verifies this node's certificate and both keys. The other nodes refuse a connection with a damaged certificate.
    pub fn verify(&self, layout: &Layout) -> Result<(), TlsError> {
        let verify = || {
            let provider = Arc::new(cipher::provider(cipher::has_aes()));
            let verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::new(self.roots()?), provider).build();
            let verifier = verifier.map_err(unusable)?;
            let date = UnixTime::since_unix_epoch(VALID_DATE);

            // Test the authority's key by signing a trial certificate. A leader with a damaged key would
            // refuse each node that joins.
            let issued = Self::issue(&self.authority, SERVER_NAME, 0)?;
            for pem in [&self.certificate_pem, &issued.certificate_pem] {
                verifier
                    .verify_client_cert(&der_of(pem)?, &[], date)
                    .map_err(unusable)?;
            }

            // Building this configuration checks that the node's key belongs to its certificate.
            self.server_config().map(drop)
        };
        verify().map_err(|error| TlsError::Damaged {
            dir: layout.tls(),
            reason: error.to_string(),
        })
    }

    /// A new key and certificate for `node`, signed by the cluster's authority.
    pub fn issue(authority: &Authority, name: &str, node: NodeId) -> Result<Self, TlsError> {
        let request = KeyRequest::create(name)?;
        let certificate_pem = authority.sign(&request.request_pem, name, node)?;
        Ok(Self {
            authority: authority.clone(),
            certificate_pem,
            key_pem: request.key_pem,
        })
    }

    /// The node's certificate, and the authority's: a joiner compares that with its token.
    fn chain(&self) -> String {
        format!("{}{}", self.certificate_pem, self.authority.certificate_pem)
    }

    /// For connections to other nodes.
    #[must_use]
    pub fn client_config(&self) -> ClientTlsConfig {
        ClientTlsConfig::new()
            .domain_name(SERVER_NAME)
            .ca_certificate(Certificate::from_pem(&self.authority.certificate_pem))
            .identity(TlsIdentity::from_pem(self.chain(), &self.key_pem))
    }

    /// As [`Credentials::client_config`], for the connections that carry Bramble's own frames in place of
    /// gRPC.
    pub fn frame_client_config(&self) -> Result<rustls::ClientConfig, TlsError> {
        let (chain, key) = self.chain_and_key()?;
        let mut config =
            rustls::ClientConfig::builder_with_provider(Arc::new(cipher::provider(cipher::has_aes())))
                .with_safe_default_protocol_versions()
                .map_err(unusable)?
                .with_root_certificates(self.roots()?)
                .with_client_auth_cert(chain, key)
                .map_err(unusable)?;
        // rustls saves sessions by the server's name, which is the same for all nodes. So it would mostly try
        // to resume the session of another node.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    /// The only certificate that a node trusts: that of its cluster's authority.
    fn roots(&self) -> Result<rustls::RootCertStore, TlsError> {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(der_of(&self.authority.certificate_pem)?)
            .map_err(unusable)?;
        Ok(roots)
    }

    fn chain_and_key(&self) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.chain().as_bytes()).collect();
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes());
        Ok((chain.map_err(unusable)?, key.map_err(unusable)?))
    }

    /// For connections from other nodes. A certificate is optional here, since a joiner has none yet. Each
    /// call other than `Join` and `SilentNodes` requires one.
    pub fn server_config(&self) -> Result<Arc<rustls::ServerConfig>, TlsError> {
        self.server_config_for(cipher::has_aes())
    }

    fn server_config_for(&self, has_aes: bool) -> Result<Arc<rustls::ServerConfig>, TlsError> {
        let provider = Arc::new(cipher::provider(has_aes));
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::new(self.roots()?), Arc::clone(&provider))
                .allow_unauthenticated()
                .build()
                .map_err(unusable)?;

        let (chain, key) = self.chain_and_key()?;
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(unusable)?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain, key)
            .map_err(unusable)?;
        config.alpn_protocols.push(b"h2".to_vec());
        // If either side lacks AES instructions, the connection should use ChaCha20. A client without them
        // lists it first. A server without them must insist on its own order.
        config.ignore_client_order = !has_aes;
        Ok(Arc::new(config))
    }
}

/// For a joiner's connection. It has no certificate of its own, and trusts only `authority_pem`.
#[must_use]
pub fn joiner_config(authority_pem: &str) -> ClientTlsConfig {
    ClientTlsConfig::new()
        .domain_name(SERVER_NAME)
        .ca_certificate(Certificate::from_pem(authority_pem))
}

/// The DNS name that only the certificate of `node` is valid for.
#[must_use]
pub fn node_name(node: NodeId) -> String {
    format!("node-{node}.{SERVER_NAME}")
}

/// Whether `name` is a result of [`node_name`].
#[must_use]
pub fn is_node_name(name: &str) -> bool {
    node_named(name).is_some()
}

fn node_named(name: &str) -> Option<NodeId> {
    let id = name.strip_prefix("node-")?.strip_suffix(SERVER_NAME)?;
    id.strip_suffix('.')?.parse().ok()
}

fn unusable(error: impl std::fmt::Display) -> TlsError {
    TlsError::Certificate(error.to_string())
}

fn der_of(pem: &str) -> Result<CertificateDer<'static>, TlsError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(unusable)
}

fn fingerprint(der: &CertificateDer<'_>) -> [u8; 32] {
    Sha256::digest(der.as_ref()).into()
}

/// The node that a certificate was issued to; `None` if it is not a node's.
#[must_use]
pub fn node_of(der: &[u8]) -> Option<NodeId> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let names = certificate.subject_alternative_name().ok()??;
    names.value.general_names.iter().find_map(|name| match name {
        GeneralName::DNSName(name) => node_named(name),
        _ => None,
    })
}

/// The name of the node that a certificate was issued to; `None` if it is not a node's.
#[must_use]
pub fn name_of(der: &[u8]) -> Option<String> {
    node_of(der)?;
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    name.as_str().ok().map(str::to_owned)
}

/// Returns the certificate of `peer`'s authority as PEM, if it has the fingerprint `expected` from the token.
/// Nothing is sent to the peer on this connection, so it need not be trusted yet. The next connection
/// verifies the peer against the result.
///
/// # Errors
/// [`TlsError::Unreachable`] or [`TlsError::OtherCluster`].
pub async fn fetch_authority(
    peer: SocketAddr,
    expected: [u8; 32],
    timeout: Duration,
) -> Result<String, TlsError> {
    let unreachable = |error: &dyn std::fmt::Display| TlsError::Unreachable(peer, error.to_string());
    let provider = Arc::new(cipher::provider(cipher::has_aes()));
    let config = rustls::ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate { provider }))
        .with_no_client_auth();

    let name = ServerName::try_from(SERVER_NAME).map_err(unusable)?;
    let handshake = async {
        let stream = tokio::net::TcpStream::connect(peer).await?;
        tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
    };
    let stream = match tokio::time::timeout(timeout, handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(unreachable(&error)),
        Err(_) => return Err(unreachable(&"it does not answer")),
    };

    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates().unwrap_or_default();
    let authority = chain
        .iter()
        .find(|certificate| fingerprint(certificate) == expected);
    let authority = authority.ok_or(TlsError::OtherCluster(peer))?;
    Ok(pem_of(authority))
}

fn pem_of(der: &CertificateDer<'_>) -> String {
    let body = base64(der.as_ref());
    let lines: Vec<&str> = body
        .as_bytes()
        .chunks(64)
        .filter_map(|line| std::str::from_utf8(line).ok())
        .collect();
    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.join("\n")
    )
}

/// Base64 with padding (RFC 4648, section 4).
fn base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for group in bytes.chunks(3) {
        let word =
            group.iter().fold(0u32, |word, byte| word << 8 | u32::from(*byte)) << (8 * (3 - group.len()));
        for position in 0..4 {
            let digit = (word >> (18 - 6 * position)) & 63;
            text.push(if position <= group.len() {
                char::from(ALPHABET[digit as usize])
            } else {
                '='
            });
        }
    }
    text
}

/// Accepts any certificate. The connection is only used to read the peer's certificates.
#[derive(Debug)]
struct AcceptAnyCertificate {
    provider: Arc<rustls::crypto::CryptoProvider>,
}

impl rustls::client::danger::ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
        Ok(rustls::client::danger::ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            dss,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_name_their_node() {
        let authority = Authority::create("test").unwrap();
        let credentials = Credentials::issue(&authority, "pi-7", 7).unwrap();
        let der = der_of(&credentials.certificate_pem).unwrap();
        assert_eq!(node_of(&der), Some(7));
        assert_eq!(name_of(&der).as_deref(), Some("pi-7"));
        assert_eq!(name_of(&der_of(&authority.certificate_pem).unwrap()), None);
        assert_eq!(node_of(&der_of(&authority.certificate_pem).unwrap()), None);
        assert_eq!(node_of(b"garbage"), None);
    }

    #[test]
    fn damaged_credentials_are_named() {
        let layout = Layout::new(Arc::new(raftstore::disk::SimDisk::new()), "/store".as_ref());
        let good = Credentials::issue(&Authority::create("test").unwrap(), "pi-1", 1).unwrap();
        good.verify(&layout).unwrap();
        let mut damaged = [(); 5].map(|()| good.clone());
        let mut der = der_of(&good.certificate_pem).unwrap().to_vec();
        *der.last_mut().unwrap() ^= 1;
        damaged[0].certificate_pem = pem_of(&der.into());
        damaged[1].authority = Authority::create("test").unwrap();
        damaged[2].key_pem = good.authority.key_pem;
        damaged[3].authority.key_pem = good.key_pem;
        damaged[4].authority.key_pem.remove(40);
        for credentials in damaged {
            let error = credentials.verify(&layout).unwrap_err().to_string();
            assert!(error.contains("/store/tls are damaged"), "{error}");
        }
    }

    #[test]
    fn a_clock_in_1970_accepts_a_certificate() {
        let node = Credentials::issue(&Authority::create("test").unwrap(), "pi", 1).unwrap();
        let (roots, provider) = (node.roots().unwrap(), cipher::provider(true));
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.into())
            .build()
            .unwrap();
        let (chain, _) = node.chain_and_key().unwrap();
        let boot = UnixTime::since_unix_epoch(std::time::Duration::ZERO);
        verifier.verify_client_cert(&chain[0], &chain[1..], boot).unwrap();
    }

    /// The cipher on which a client and a server agree.
    fn agreed_cipher(client_has_aes: bool, server_has_aes: bool) -> rustls::CipherSuite {
        let authority = Authority::create("test").unwrap();
        let node = Credentials::issue(&authority, "pi", 1).unwrap();
        let mut server =
            rustls::ServerConnection::new(node.server_config_for(server_has_aes).unwrap()).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(der_of(&authority.certificate_pem).unwrap()).unwrap();
        let provider = Arc::new(cipher::provider(client_has_aes));
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols.push(b"h2".to_vec());
        let name = ServerName::try_from(SERVER_NAME).unwrap();
        let mut client = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            let mut sent = Vec::new();
            client.write_tls(&mut sent).unwrap();
            server.read_tls(&mut sent.as_slice()).unwrap();
            server.process_new_packets().unwrap();
            let mut answered = Vec::new();
            server.write_tls(&mut answered).unwrap();
            client.read_tls(&mut answered.as_slice()).unwrap();
            client.process_new_packets().unwrap();
        }
        client.negotiated_cipher_suite().unwrap().suite()
    }

    #[test]
    fn a_processor_without_aes_decides_on_the_cipher() {
        use rustls::CipherSuite::{TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256};
        assert_eq!(agreed_cipher(true, true), TLS13_AES_256_GCM_SHA384);
        for (client, server) in [(false, true), (true, false), (false, false)] {
            assert_eq!(agreed_cipher(client, server), TLS13_CHACHA20_POLY1305_SHA256);
        }
    }

    #[test]
    fn new_keys_have_the_curve_of_the_format() {
        let authority = Authority::create("test").unwrap();
        let credentials = Credentials::issue(&authority, "pi-1", 1).unwrap();

        for pem in [authority.key_pem, credentials.key_pem] {
            let key = KeyPair::from_pem(&pem).unwrap();
            assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }

    #[test]
    fn a_request_cannot_choose_its_names() {
        let authority = Authority::create("test").unwrap();
        let mut params = CertificateParams::new(vec!["node-1.bramble".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let request = params.serialize_request(&key).unwrap().pem().unwrap();
        let signed = authority.sign(&request, "pi-2", 2);
        if let Ok(pem) = signed {
            let der = der_of(&pem).unwrap();
            assert_eq!(node_of(&der), Some(2));
            let (_, certificate) = X509Certificate::from_der(&der).unwrap();
            assert!(!certificate.is_ca());
        }
    }

    #[test]
    fn files_survive_a_round_trip_and_keys_are_private() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Arc::new(raftstore::disk::RealDisk), dir.path());
        let authority = Authority::create("test").unwrap();
        let credentials = Credentials::issue(&authority, "pi-1", 1).unwrap();
        credentials.save(&layout).unwrap();
        let read = Credentials::load(&layout).unwrap();
        assert_eq!(read.certificate_pem, credentials.certificate_pem);
        assert_eq!(
            read.authority.fingerprint().unwrap(),
            authority.fingerprint().unwrap()
        );
        for key in ["ca.key", "node.key"] {
            let mode = std::fs::metadata(layout.tls().join(key))
                .unwrap()
                .permissions()
                .mode();
            assert_eq!(mode & 0o777, 0o600);
        }
    }

    #[test]
    fn pem_round_trip() {
        let authority = Authority::create("test").unwrap();
        let der = der_of(&authority.certificate_pem).unwrap();
        assert_eq!(der_of(&pem_of(&der)).unwrap(), der);
        assert_eq!(base64(b"a"), "YQ==");
        assert_eq!(base64(b"ab"), "YWI=");
        assert_eq!(base64(b"abc"), "YWJj");
    }
}

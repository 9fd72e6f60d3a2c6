//! Chooses the cipher of connections between nodes.
//!
//! TLS prefers AES-256-GCM. A processor without AES instructions needs 15 times as long for it as for
//! ChaCha20-Poly1305. The Raspberry Pi 3 and 4 have such processors.

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, SupportedCipherSuite};

/// Whether this processor has AES instructions.
pub(super) fn has_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    return false;
}

/// The ciphers, with the fastest one first.
pub(super) fn provider(has_aes: bool) -> CryptoProvider {
    #[expect(deprecated, reason = "see docs/design/dependencies.md")]
    let mut provider = rustls::crypto::ring::default_provider();
    if !has_aes {
        // The order of the others stays.
        provider.cipher_suites.sort_by_key(|suite| !is_chacha(suite));
    }
    provider
}

/// Makes the connections that this process opens use the fastest cipher. Later calls have no effect.
pub fn prefer_fastest() {
    let _ = provider(has_aes()).install_default();
}

fn is_chacha(suite: &SupportedCipherSuite) -> bool {
    matches!(
        suite.suite(),
        CipherSuite::TLS13_CHACHA20_POLY1305_SHA256
            | CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256
            | CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256
    )
}

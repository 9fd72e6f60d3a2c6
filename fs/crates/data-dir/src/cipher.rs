//! Chooses the cipher of the TLS connections between nodes.
//!
//! rustls prefers AES-256-GCM. A processor without AES instructions needs 15 times as long for it as for
//! ChaCha20-Poly1305, and the Raspberry Pi 3 and 4 have such processors. So on these, ChaCha20 moves to the
//! front of the list. All ciphers stay on offer, so nodes with different processors still agree on one.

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

/// rustls's algorithms, with that cipher first which is fastest on a processor with or without AES
/// instructions.
pub(super) fn provider(has_aes: bool) -> CryptoProvider {
    #[expect(deprecated, reason = "see docs/design/dependencies.md")]
    let mut provider = rustls::crypto::ring::default_provider();
    if !has_aes {
        // `false` sorts first, and the sort is stable, so the other ciphers keep their order.
        provider.cipher_suites.sort_by_key(|suite| !is_chacha(suite));
    }
    provider
}

/// Makes this order the default of the process, for connections that name no provider, such as gRPC's. The
/// daemon calls it at its start. Later calls have no effect.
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

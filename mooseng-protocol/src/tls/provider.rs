//! The cryptographic algorithms that TLS connections use.

use std::sync::{Arc, LazyLock};

use rustls::crypto::ring::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::crypto::{CryptoProvider, ring};

/// The algorithms. They are constant, so all nodes of a process share them.
pub(super) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        let mut cipher_suites =
            vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
        if !has_aes_instructions() {
            // ChaCha20 moves to the front, because it is faster than AES in software.
            cipher_suites.rotate_right(1);
        }
        #[expect(
            deprecated,
            reason = "it lacks post-quantum key exchange, for which aws-lc-rs would be needed"
        )]
        let ring = ring::default_provider();
        Arc::new(CryptoProvider { cipher_suites, ..ring })
    });
    Arc::clone(&PROVIDER)
}

pub(super) fn has_aes_instructions() -> bool {
    #[cfg(any(target_arch = "x86", target_arch = "x86_64"))]
    return std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86", target_arch = "x86_64", target_arch = "aarch64")))]
    return false;
}

//! Remembers which signatures on certificates are valid.
//!
//! Every handshake verifies a chain twice, which is slow if the CA has a P-384 key, and after a leader change all nodes
//! connect at once with certificates that the masters have seen before. Only the arithmetic is saved: the path, the
//! validity and revocations are checked on every connection.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};

use super::provider::provider;
use crate::sha256;

/// The signatures per generation. Twice as many are kept at most.
const GENERATION_MAX: usize = 16_384;

/// An algorithm, with the digests of the inputs that it has accepted: the current generation, and the one before.
#[derive(Debug)]
struct CachingVerifier {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    valid: Mutex<[HashSet<[u8; 32]>; 2]>,
}

impl SignatureVerificationAlgorithm for CachingVerifier {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        // The lengths keep two different splits of the same bytes from having one digest.
        let length = |part: &[u8]| part.len().to_le_bytes();
        let digest = sha256::digest_all(&[
            &length(key),
            key,
            &length(message),
            message,
            &length(signature),
            signature,
        ]);
        // The lock is taken twice, so that it is not held during the slow verification.
        let valid = || self.valid.lock();
        if !valid().iter().any(|generation| generation.contains(&digest)) {
            self.algorithm.verify_signature(key, message, signature)?;
        }
        let [current, previous] = &mut *valid();
        if current.len() >= GENERATION_MAX {
            *previous = std::mem::take(current);
        }
        current.insert(digest);
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Returns the algorithms for verifying certificate chains.
pub(super) fn provider_for_chains() -> Arc<CryptoProvider> {
    static ALGORITHMS: LazyLock<Vec<CachingVerifier>> = LazyLock::new(|| {
        let all = provider().signature_verification_algorithms.all.iter();
        all.map(|&algorithm| CachingVerifier { algorithm, valid: Mutex::default() }).collect()
    });
    static ALL: LazyLock<Vec<&'static dyn SignatureVerificationAlgorithm>> = LazyLock::new(|| {
        ALGORITHMS.iter().map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm).collect()
    });
    let plain = CryptoProvider::clone(&provider());
    let algorithms = WebPkiSupportedAlgorithms { all: &ALL, ..plain.signature_verification_algorithms };
    Arc::new(CryptoProvider { signature_verification_algorithms: algorithms, ..plain })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use rustls::pki_types::alg_id;

    use super::*;

    /// Accepts a signature that equals the key, and counts its calls.
    #[derive(Debug)]
    struct Counting(AtomicUsize);

    impl SignatureVerificationAlgorithm for Counting {
        fn verify_signature(&self, key: &[u8], _: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
            self.0.fetch_add(1, Relaxed);
            if key == signature { Ok(()) } else { Err(InvalidSignature) }
        }

        fn public_key_alg_id(&self) -> AlgorithmIdentifier {
            alg_id::ECDSA_P384
        }

        fn signature_alg_id(&self) -> AlgorithmIdentifier {
            alg_id::ECDSA_SHA384
        }
    }

    #[test]
    fn only_the_same_valid_input_is_not_checked_again() {
        static COUNTING: Counting = Counting(AtomicUsize::new(0));
        let verifier = CachingVerifier { algorithm: &COUNTING, valid: Mutex::default() };
        let check = |key: &str, message: &str, signature: &str| {
            let is_valid =
                verifier.verify_signature(key.as_bytes(), message.as_bytes(), signature.as_bytes()).is_ok();
            (is_valid, COUNTING.0.swap(0, Relaxed))
        };
        assert_eq!([check("k", "ab", "k"), check("k", "ab", "k")], [(true, 1), (true, 0)]);
        assert_eq!([check("ka", "b", "k"), check("ka", "b", "k")], [(false, 1); 2]);
        assert_eq!(check("k", "other", "k"), (true, 1));
        for number in 0..2 * GENERATION_MAX {
            assert!(check("k", &number.to_string(), "k").0);
        }
        assert_eq!(check("k", "ab", "k"), (true, 1));
    }
}

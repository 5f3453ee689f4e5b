//! Sources of random bytes.

use std::fmt::Debug;

/// A source of random bytes.
pub trait Entropy: Send + Sync + Debug + 'static {
    /// Fills `into` with cryptographically secure random bytes.
    fn fill(&self, into: &mut [u8]);

    /// Returns a random number.
    fn next_u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }
}

/// The kernel's random number generator.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    /// # Panics
    /// If the kernel provides no random bytes, since no safe fallback exists.
    fn fill(&self, into: &mut [u8]) {
        if let Err(error) = getrandom::fill(into) {
            panic!("failed to get random bytes from the kernel: {error}");
        }
    }
}

/// Returns cryptographically secure random bytes for a single use.
///
/// # Panics
/// Under the same conditions as [`SystemEntropy`].
#[must_use]
pub fn nonce() -> [u8; 32] {
    let mut bytes = [0; 32];
    SystemEntropy.fill(&mut bytes);
    bytes
}

//! Compares two tables that state the same facts in different orders, without holding either in memory.
//!
//! One table adds the hash of each fact to a bucket that the fact's subject selects, and the other subtracts it. Where
//! the tables agree, the bucket ends at zero. The subjects of the other buckets are *suspect*, and the caller checks
//! them row by row. A difference goes unnoticed only if 64-bit hashes cancel out.

use xxhash_rust::xxh3::xxh3_64;

/// Subjects per bucket. One fault makes this many suspect.
const SUBJECTS: u64 = 64;
/// Bounds the memory at 8 MiB, also if the expected number of subjects is wrong.
const BUCKETS_MAX: u64 = 1 << 20;

/// The sums of the buckets.
#[derive(Debug)]
pub(super) struct Balance(Vec<u64>);

impl Balance {
    /// Creates a balance for about this many subjects.
    pub(super) fn new(subjects: u64) -> Self {
        Self(vec![0; (subjects / SUBJECTS).clamp(1, BUCKETS_MAX) as usize])
    }

    fn bucket(&self, subject: u64) -> usize {
        // Neighbours share a bucket, so that a scan in their order stays in the processor's cache.
        (subject / SUBJECTS % self.0.len() as u64) as usize
    }

    /// Records that one table states a fact about `subject` this many times.
    pub(super) fn add(&mut self, subject: u64, fact: [u64; 2], times: u64) {
        let words = [subject, fact[0], fact[1]].map(u64::to_le_bytes);
        let at = self.bucket(subject);
        // The hash is made odd, so that its wrapping product with `times` is zero only if `times` is.
        let hash = xxh3_64(words.as_flattened()) | 1;
        self.0[at] = self.0[at].wrapping_add(hash.wrapping_mul(times));
    }

    /// Records that the other table states a fact about `subject` this many times.
    pub(super) fn subtract(&mut self, subject: u64, fact: [u64; 2], times: u64) {
        self.add(subject, fact, times.wrapping_neg());
    }

    pub(super) fn is_suspect(&self, subject: u64) -> bool {
        self.0[self.bucket(subject)] != 0
    }

    pub(super) fn has_suspects(&self) -> bool {
        self.0.iter().any(|sum| *sum != 0)
    }
}

//! The bytes that all coders of this process have computed, for monitoring.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

static DATA: AtomicU64 = AtomicU64::new(0);
static PARITY: AtomicU64 = AtomicU64::new(0);

/// Returns the bytes of data shards that this process has rebuilt.
#[must_use]
pub fn rebuilt_data_bytes() -> u64 {
    DATA.load(Relaxed)
}

/// Returns the bytes of parity shards that this process has encoded or rebuilt.
#[must_use]
pub fn computed_parity_bytes() -> u64 {
    PARITY.load(Relaxed)
}

pub(crate) fn count(data_bytes: usize, parity_bytes: usize) {
    for (total, bytes) in [(&DATA, data_bytes), (&PARITY, parity_bytes)] {
        if bytes > 0 {
            total.fetch_add(bytes as u64, Relaxed);
        }
    }
}

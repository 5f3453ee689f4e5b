//! Byte counters for the chunk data carried by requests and replies. They also count the zero-copy and short-circuit
//! bytes, which avoid the full path from disk through chunkserver memory and a socket to the client.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counters of transferred bytes.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct ByteCounters {
    received: AtomicU64,
    sent: AtomicU64,
    shortcut: AtomicU64,
}

/// A snapshot of the byte counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ByteCounts {
    /// Bytes received with requests or replies.
    pub received: u64,
    /// Bytes sent with requests or replies.
    pub sent: u64,
    /// Of both, bytes that a chunkserver sent zero-copy from the page cache, or that a client read directly from a
    /// local chunkserver's file.
    pub shortcut: u64,
}

impl ByteCounters {
    /// Counts received bytes.
    pub fn received(&self, bytes: usize) {
        self.received.fetch_add(bytes as u64, Relaxed);
    }

    /// Counts sent bytes.
    pub fn sent(&self, bytes: usize) {
        self.sent.fetch_add(bytes as u64, Relaxed);
    }

    /// Counts zero-copy or short-circuit bytes.
    pub fn zero_copy(&self, bytes: usize) {
        self.shortcut.fetch_add(bytes as u64, Relaxed);
    }

    /// Returns the current counts.
    #[must_use]
    pub fn read(&self) -> ByteCounts {
        let [received, sent, shortcut] =
            [&self.received, &self.sent, &self.shortcut].map(|bytes| bytes.load(Relaxed));
        ByteCounts { received, sent, shortcut }
    }
}

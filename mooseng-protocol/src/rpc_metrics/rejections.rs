//! Counts unauthenticated peers and requests forbidden for the sender's role. Logging backs off exponentially, so that
//! a peer cannot fill the disk.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::status::CallError;

/// Rejection counters.
#[derive(Debug, Default)]
pub struct RejectionCounters {
    unauthenticated: AtomicU64,
    forbidden: AtomicU64,
}

impl RejectionCounters {
    /// Records a connection that ended without authenticating.
    pub fn unauthenticated(&self, peer: &dyn Display, why: &dyn Display) {
        if let Some(count) = count(&self.unauthenticated) {
            tracing::warn!(%peer, %why, count, "refused an unauthenticated peer; closing the connection");
        }
    }

    /// A request came from a role that must not send it.
    pub fn forbidden(&self, name: &str, error: &CallError) {
        if let Some(count) = count(&self.forbidden) {
            tracing::warn!(name, %error, count, "refused a request that the sender's role may not send");
        }
    }

    /// Returns the number of unauthenticated peers.
    #[must_use]
    pub fn unauthenticated_peers(&self) -> u64 {
        self.unauthenticated.load(Ordering::Relaxed)
    }

    /// Returns the number of forbidden requests.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.forbidden.load(Ordering::Relaxed)
    }
}

/// Increments the counter. Returns the count if it should be logged: at each power of two.
fn count(counter: &AtomicU64) -> Option<u64> {
    let count = counter.fetch_add(1, Ordering::Relaxed) + 1;
    count.is_power_of_two().then_some(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_are_all_counted_and_rarely_logged() {
        let counter = AtomicU64::new(0);
        let logged: Vec<u64> = (0..1000).filter_map(|_| count(&counter)).collect();
        assert_eq!(logged, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512]);
        assert_eq!(counter.into_inner(), 1000);
    }
}

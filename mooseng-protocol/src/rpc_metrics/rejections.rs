//! Counts unauthenticated peers and requests forbidden for the sender's role. Logging backs off exponentially, so that
//! a peer cannot fill the disk.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::status::CallError;

/// Rejection counters.
#[derive(Debug, Default)]
pub struct Refused {
    strangers: AtomicU64,
    forbidden: AtomicU64,
}

impl Refused {
    /// Records a connection that ended without authenticating.
    pub fn stranger(&self, peer: &dyn Display, why: &dyn Display) {
        if let Some(count) = count(&self.strangers) {
            tracing::warn!(%peer, %why, count, "a stranger was refused");
        }
    }

    /// A request came from a role that must not send it.
    pub fn forbidden(&self, name: &str, error: &CallError) {
        if let Some(count) = count(&self.forbidden) {
            tracing::warn!(name, %error, count, "a request was refused");
        }
    }

    /// Returns the number of unauthenticated peers.
    #[must_use]
    pub fn strangers(&self) -> u64 {
        self.strangers.load(Ordering::Relaxed)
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
    fn everything_is_counted_and_little_of_it_told() {
        let counter = AtomicU64::new(0);
        let told: Vec<u64> = (0..1000).filter_map(|_| count(&counter)).collect();
        assert_eq!(told, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512]);
        assert_eq!(counter.into_inner(), 1000);
    }
}

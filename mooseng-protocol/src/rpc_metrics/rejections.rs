//! Counts unauthenticated peers, connections that the security policy or a limit denies, and requests forbidden for the
//! sender's role. Logging backs off exponentially, so that a peer cannot fill the disk.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::handshake::{CONNECTION_LIMIT, PENDING_LIMIT};
use crate::status::CallError;
use crate::tls::Refusal;
use crate::transport::AcceptError;

/// Returns the reasons for which a connection is denied.
pub(super) fn reasons() -> impl Iterator<Item = &'static str> {
    Refusal::LABELS.iter().copied().chain([CONNECTION_LIMIT, PENDING_LIMIT])
}

/// Rejection counters.
#[derive(Debug, Default)]
pub struct RejectionCounters {
    unauthenticated: AtomicU64,
    forbidden: AtomicU64,
    denied: Mutex<BTreeMap<&'static str, u64>>,
}

impl RejectionCounters {
    /// Records a connection that ended without authenticating.
    pub fn unauthenticated(&self, peer: &dyn Display, why: &dyn Display) {
        if let Some(count) = count(&self.unauthenticated) {
            tracing::warn!(%peer, %why, count, "refused an unauthenticated peer; closing the connection");
        }
    }

    /// Records a connection that was denied for `reason`, which is a [`Refusal`]'s label or that of a limit.
    pub fn denied(&self, reason: &str, peer: &dyn Display, why: &dyn Display) {
        let Some(reason) = reasons().find(|known| *known == reason) else {
            return self.unauthenticated(peer, why);
        };
        let mut denied = self.denied.lock();
        let count = *denied.entry(reason).and_modify(|count| *count += 1).or_insert(1);
        drop(denied);
        if count.is_power_of_two() {
            tracing::warn!(%peer, reason, %why, count, "denied a connection");
        }
    }

    /// Records a failed handshake.
    pub fn refused(&self, peer: &dyn Display, error: &AcceptError) {
        match error {
            AcceptError::Stranger(CallError::Denied { reason, message })
            | AcceptError::Known(CallError::Denied { reason, message }) => self.denied(reason, peer, message),
            AcceptError::Stranger(error) => self.unauthenticated(peer, error),
            // The peer will retry, and a warning for each attempt would flood the log.
            AcceptError::Known(error) if error.is_retryable() => {
                tracing::debug!(%peer, %error, "connection refused")
            }
            AcceptError::Known(error) => tracing::warn!(%peer, %error, "connection refused"),
        }
    }

    /// Returns the number of denied connections for each reason that has occurred.
    #[must_use]
    pub fn denials(&self) -> BTreeMap<&'static str, u64> {
        self.denied.lock().clone()
    }

    /// Records a request from a role that must not send it.
    pub fn forbidden(&self, name: &str, error: &CallError) {
        if let Some(count) = count(&self.forbidden) {
            tracing::warn!(name, %error, count, "refused a request that the sender's role may not send");
        }
    }

    /// Records a request that the sender's export does not permit. It counts as forbidden.
    pub fn confined(&self, peer: &dyn Display, why: &dyn Display) {
        if let Some(count) = count(&self.forbidden) {
            tracing::warn!(%peer, %why, count, "refused a request that the sender's export does not permit");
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

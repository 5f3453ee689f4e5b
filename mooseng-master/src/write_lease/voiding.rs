//! Decides when the chunkservers void a cell's write tokens (docs/formats/chunk-token.md).
//!
//! A token outlasts its lease, and a snapshot shares chunks without naming them. So all earlier tokens are voided, and the
//! holders of leases request theirs again.

use std::time::Duration;

/// The shortest time between two voidings, which bounds the writers' requests. The command is also repeated this often,
/// for servers that have missed it.
const INTERVAL: Duration = Duration::from_secs(5);
/// The lifetime of a chunk token, in seconds. Versions provide fencing; this only limits the value of a stolen token.
pub(crate) const TOKEN_SECONDS: u64 = 24 * 3600;

/// Whether chunks have become shared since the last voiding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Sharing {
    /// An earlier leader may have shared some.
    #[default]
    Unknown,
    New,
    Covered,
}

/// The voidings of one leader.
#[derive(Debug, Default)]
pub(crate) struct Voider {
    sharing: Sharing,
    /// Tokens from before this second are void. Later ones are not dated earlier.
    issued_before_unix_s: u64,
    void_at: Duration,
    repeat_at: Duration,
}

impl Voider {
    /// Records a snapshot or a clone.
    pub(crate) fn shared(&mut self) {
        self.sharing = Sharing::New;
    }

    /// Returns the second from which the lifetime of a new token counts.
    pub(crate) fn date(&self, now_unix_s: u64) -> u64 {
        now_unix_s.max(self.issued_before_unix_s)
    }

    /// Returns the second before which tokens are void, if the command is due now.
    pub(crate) fn poll(
        &mut self,
        now: Duration,
        now_unix_s: u64,
        has_shared: impl FnOnce() -> bool,
    ) -> Option<u64> {
        if self.sharing == Sharing::Unknown {
            self.sharing = if has_shared() { Sharing::New } else { Sharing::Covered };
        }
        if self.sharing == Sharing::New && now >= self.void_at {
            (self.sharing, self.issued_before_unix_s) = (Sharing::Covered, self.date(now_unix_s) + 1);
            (self.void_at, self.repeat_at) = (now + INTERVAL, now);
        }
        let matters = self.issued_before_unix_s > 0 && now_unix_s < self.issued_before_unix_s + TOKEN_SECONDS;
        (matters && now >= self.repeat_at).then(|| {
            self.repeat_at = now + INTERVAL;
            self.issued_before_unix_s
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll(voider: &mut Voider, second: u64) -> Option<u64> {
        voider.poll(Duration::from_secs(second), 1000 + second, || false)
    }

    #[test]
    fn sharing_voids_earlier_tokens_at_a_bounded_rate() {
        let voider = &mut Voider::default();
        assert_eq!(poll(voider, 0), None);
        voider.shared();
        assert_eq!((poll(voider, 1), voider.date(1001)), (Some(1002), 1002));
        voider.shared();
        assert_eq!([2, 6, 7, 11].map(|it| poll(voider, it)), [None, Some(1007), None, Some(1007)]);
        assert_eq!(poll(voider, TOKEN_SECONDS + 7), None, "those tokens have expired");
    }

    #[test]
    fn new_leader_voids_what_its_predecessor_may_have_left() {
        assert_eq!(Voider::default().poll(Duration::ZERO, 1000, || true), Some(1001));
    }
}

//! Decides when the chunkservers void a cell's write tokens (docs/formats/chunk-token.md).
//!
//! A token outlasts its lease, so it could change a chunk that a snapshot or a clone has shared since. A snapshot
//! shares chunks without naming them, so a *voiding* invalidates all earlier tokens, and the holders of leases request
//! theirs again. Voidings are normally at least `INTERVAL` apart. For a snapshot in between, the leases that have ended
//! are named one by one instead.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_types::ChunkId;

/// The shortest time between two voidings, which bounds the writers' requests. The command is also repeated this often,
/// for servers that have missed it.
const INTERVAL: Duration = Duration::from_secs(5);
/// The changed chunks that one interval records, so that a command fits into a frame. More of them end the interval.
const CHANGED_MAX: usize = 8192;
/// The lifetime of a chunk token, in seconds. Versions provide fencing; this only limits the value of a stolen token.
pub(crate) const TOKEN_SECONDS: u64 = 24 * 3600;

/// Whether chunks have become shared since the last voiding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Sharing {
    /// An earlier leader may have shared some.
    #[default]
    Unknown,
    /// Some have, so a voiding is needed.
    New,
    /// None have.
    Covered,
}

/// The voidings of one leader.
#[derive(Debug, Default)]
pub(crate) struct Voider {
    sharing: Sharing,
    /// Tokens from before this second are void. Later ones are not dated earlier.
    issued_before_unix_s: u64,
    /// The earliest time of the next voiding.
    void_at: Duration,
    /// When the command for the last voiding is sent again.
    repeat_at: Duration,
    /// The chunks whose leases may have ended since the last command.
    changed: BTreeSet<ChunkId>,
}

impl Voider {
    /// Records chunks whose rows have changed.
    pub(crate) fn chunks_changed(&mut self, chunks: &[ChunkId], now: Duration) {
        if self.changed.len() + chunks.len() > CHANGED_MAX {
            self.void_at = now;
        }
        // Once a voiding is allowed, the next snapshot voids all tokens, and needs no list of chunks.
        if now < self.void_at { self.changed.extend(chunks) } else { self.changed.clear() }
    }

    /// Records a snapshot or a clone. If the next voiding is not due yet, returns the second of the last one, and the
    /// chunks that may have later tokens.
    pub(crate) fn shared(&mut self, now: Duration) -> Option<(u64, BTreeSet<ChunkId>)> {
        self.sharing = Sharing::New;
        let changed = std::mem::take(&mut self.changed);
        (now < self.void_at).then_some((self.issued_before_unix_s, changed))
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
            self.sharing = Sharing::Covered;
            self.issued_before_unix_s = self.date(now_unix_s) + 1;
            self.void_at = now + INTERVAL;
            self.repeat_at = now;
        }
        // The command is needed from the first voiding on, until the voided tokens have expired anyway.
        let is_needed =
            self.issued_before_unix_s > 0 && now_unix_s < self.issued_before_unix_s + TOKEN_SECONDS;
        if !is_needed || now < self.repeat_at {
            return None;
        }
        self.repeat_at = now + INTERVAL;
        Some(self.issued_before_unix_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const CHUNK: ChunkId = ChunkId::from_raw(7);

    fn poll(voider: &mut Voider, second: u64) -> Option<u64> {
        voider.poll(Duration::from_secs(second), 1000 + second, || false)
    }

    #[test]
    fn sharing_voids_earlier_tokens_at_a_bounded_rate() {
        let voider = &mut Voider::default();
        assert_eq!(poll(voider, 0), None);
        assert_eq!(voider.shared(SECOND), None);
        assert_eq!((poll(voider, 1), voider.date(1001)), (Some(1002), 1002));
        voider.chunks_changed(&[CHUNK], SECOND);
        assert_eq!(voider.shared(SECOND), Some((1002, [CHUNK].into())));
        assert_eq!([2, 6, 7, 11].map(|second| poll(voider, second)), [None, Some(1007), None, Some(1007)]);
        assert_eq!(poll(voider, TOKEN_SECONDS + 7), None, "those tokens have expired");
    }

    #[test]
    fn too_many_changes_end_the_interval() {
        let voider = &mut Voider::default();
        voider.shared(SECOND);
        poll(voider, 1);
        voider.chunks_changed(&vec![CHUNK; CHANGED_MAX + 1], 2 * SECOND);
        assert_eq!((voider.shared(2 * SECOND), poll(voider, 2)), (None, Some(1003)));
    }

    #[test]
    fn new_leader_voids_what_its_predecessor_may_have_left() {
        assert_eq!(Voider::default().poll(Duration::ZERO, 1000, || true), Some(1001));
    }
}

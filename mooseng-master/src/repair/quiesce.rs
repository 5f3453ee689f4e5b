//! Quiesces continuously written chunks. Copies are created, moved and reconciled only while no client may write the
//! chunk. A writer that never pauses would otherwise keep its chunk under goal, and block a drain, forever.
//!
//! A chunk that has needed quiescing for a while is *held*: its lease is recalled and is not granted again until the
//! work is done or a time limit passes. Writers wait meanwhile. Unfinished work is retried with exponential back-off,
//! so that an unrepairable chunk does not stall writers for long.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::ChunkId;

use super::Urgency;

/// How long a chunk waits for a pause of its writer.
const WAIT: Duration = Duration::from_secs(5);
/// The same wait for a chunk that only has surplus copies.
const WAIT_IF_SURPLUS: Duration = Duration::from_secs(30);
/// The maximum time that writers wait at the first attempt.
const HELD_MAX: Duration = Duration::from_secs(10);
/// The maximum time that writers wait at later attempts while a copy is being fetched. On a slow link, the copy would
/// otherwise never be complete.
const HELD_WHILE_FETCHING_MAX: Duration = Duration::from_secs(60);
/// The time for adding a fetched copy to the row.
const HELD_AFTER_FETCH: Duration = Duration::from_secs(2);
/// The pause after the first failed attempt. Each further pause is twice as long.
const PAUSE: Duration = Duration::from_secs(30);
/// The maximum number of times that the pause doubles.
const DOUBLINGS_MAX: u32 = 5;
/// Chunks held at once.
const HELD_AT_ONCE: usize = 4;

/// The chunks that need to be quiesced.
#[derive(Debug, Default)]
pub(crate) struct Quiescer(BTreeMap<ChunkId, Need>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Need {
    /// When it is to be held, or since when it is.
    due: Duration,
    /// If the chunk is held, the time limit.
    held: Option<Duration>,
    /// The number of failed attempts.
    failed: u32,
}

impl Quiescer {
    /// Records that a chunk being written needs work of this urgency once writing stops.
    pub(crate) fn need(&mut self, chunk: ChunkId, urgency: Urgency, now: Duration) {
        let patience = match urgency {
            Urgency::LastCopy | Urgency::TooFew | Urgency::Doubt | Urgency::Misplaced => WAIT,
            Urgency::TooMany => WAIT_IF_SURPLUS,
        };
        let need = self.0.entry(chunk).or_insert(Need { due: now + patience, held: None, failed: 0 });
        // A more urgent need brings the first attempt forward, but never shortens the pause after a failed one.
        if need.failed == 0 {
            need.due = need.due.min(now + patience);
        }
    }

    /// Records that a copy of a held chunk is being fetched. From the second attempt on, this extends the hold.
    pub(crate) fn await_fetch(&mut self, chunk: ChunkId, now: Duration) {
        if let Some(Need { due, held: Some(until), failed: 1.. }) = self.0.get_mut(&chunk) {
            // The hold lasts a little beyond the fetch, up to its limit, and is never shortened.
            *until = (now + HELD_AFTER_FETCH).min(*due + HELD_WHILE_FETCHING_MAX).max(*until);
        }
    }

    /// Removes a chunk that needs no work or is no longer written.
    pub(crate) fn end(&mut self, chunk: ChunkId) {
        self.0.remove(&chunk);
    }

    /// Whether a chunk is held, or is to be.
    pub(crate) fn knows(&self, chunk: ChunkId) -> bool {
        self.0.contains_key(&chunk)
    }

    /// Whether a chunk is held, so that no new writer may start.
    pub(crate) fn is_held(&self, chunk: ChunkId) -> bool {
        self.0.get(&chunk).is_some_and(|need| need.held.is_some())
    }

    /// Whether any chunk is held.
    pub(crate) fn is_holding(&self) -> bool {
        self.held().next().is_some()
    }

    /// The chunks that are held.
    pub(crate) fn held(&self) -> impl Iterator<Item = ChunkId> {
        self.0.iter().filter(|(_, need)| need.held.is_some()).map(|(chunk, _)| *chunk)
    }

    /// Releases the chunks whose hold has expired, and holds those that are due, longest waiting first. Returns
    /// the latter.
    pub(crate) fn turn(&mut self, now: Duration) -> Vec<ChunkId> {
        for need in self.0.values_mut() {
            if need.held.is_some_and(|until| until <= now) {
                need.held = None;
                need.due = now + PAUSE * 2u32.pow(need.failed.min(DOUBLINGS_MAX));
                need.failed += 1;
            }
        }
        let mut begun = Vec::new();
        for _ in self.held().count()..HELD_AT_ONCE {
            let waiting = self.0.iter_mut().filter(|(_, need)| need.held.is_none() && need.due <= now);
            let Some((chunk, next)) = waiting.min_by_key(|(_, need)| need.due) else { break };
            next.due = now;
            next.held = Some(now + HELD_MAX);
            begun.push(*chunk);
        }
        begun
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn held(quiescer: &Quiescer) -> Vec<u64> {
        quiescer.held().map(ChunkId::raw).collect()
    }

    #[test]
    fn chunk_is_held_after_wait_and_released() {
        let mut quiescer = Quiescer::default();
        let chunk = ChunkId::from_raw(1);
        let other = ChunkId::from_raw(2);
        quiescer.need(chunk, Urgency::TooFew, at(0));
        quiescer.need(other, Urgency::TooMany, at(0));
        quiescer.need(chunk, Urgency::TooFew, at(4));
        quiescer.turn(at(4));
        assert!(!quiescer.is_holding());
        quiescer.turn(at(5));
        assert_eq!(held(&quiescer), [1]);
        assert!(quiescer.is_held(chunk) && !quiescer.is_held(other));
        quiescer.end(chunk);
        quiescer.turn(at(29));
        assert!(!quiescer.is_holding());
        quiescer.turn(at(30));
        assert_eq!(held(&quiescer), [2]);
    }

    #[test]
    fn unrepairable_chunk_backs_off() {
        let mut quiescer = Quiescer::default();
        let chunk = ChunkId::from_raw(1);
        quiescer.need(chunk, Urgency::LastCopy, at(0));
        let mut times = Vec::new();
        for second in 0..4000 {
            quiescer.need(chunk, Urgency::LastCopy, at(second));
            quiescer.turn(at(second));
            times.extend(quiescer.is_held(chunk).then_some(second));
        }
        let begins: Vec<u64> =
            times.iter().copied().filter(|second| *second == 0 || !times.contains(&(second - 1))).collect();
        assert_eq!(begins, [5, 45, 115, 245, 495, 985, 1955, 2925, 3895]);
        assert_eq!(times.iter().filter(|second| **second < 45).count(), 10);
    }

    #[test]
    fn repeated_hold_outlasts_a_slow_fetch_but_not_an_endless_one() {
        let mut quiescer = Quiescer::default();
        let chunk = ChunkId::from_raw(1);
        quiescer.need(chunk, Urgency::LastCopy, at(0));
        let is_held = |second: &u64| {
            quiescer.turn(at(*second));
            quiescer.await_fetch(chunk, at(*second));
            quiescer.is_held(chunk)
        };
        assert_eq!(Vec::from_iter((0..150).filter(is_held)), Vec::from_iter((5..15).chain(45..105)));
    }

    #[test]
    fn holds_are_bounded_and_oldest_first() {
        let mut quiescer = Quiescer::default();
        for raw in 0..20u64 {
            quiescer.need(ChunkId::from_raw(raw), Urgency::TooFew, at(20 - raw));
        }
        quiescer.turn(at(60));
        assert_eq!(held(&quiescer), [16, 17, 18, 19]);
        quiescer.end(ChunkId::from_raw(18));
        quiescer.turn(at(61));
        assert_eq!(held(&quiescer), [15, 16, 17, 19]);
    }
}

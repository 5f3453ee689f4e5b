//! Back-off for contended objects: an object that several clients use in turn is not granted exclusively for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::InodeId;

/// The maximum length of a pause.
const LONGEST: Duration = Duration::from_secs(10);
/// The maximum number of tracked objects. On overflow, all objects get an initial pause.
const PAUSES_MAX: usize = 1 << 14;

#[derive(Debug)]
struct Pause {
    until: Duration,
    length: Duration,
}

/// The pauses of objects. An object's first pause lasts `FIRST_MS`, and the length doubles whenever the next pause
/// follows soon.
#[derive(Debug, Default)]
pub(super) struct Backoff<const FIRST_MS: u64> {
    by_object: BTreeMap<InodeId, Pause>,
    /// The end of the pause that applies to all objects.
    all_until: Duration,
}

impl<const FIRST_MS: u64> Backoff<FIRST_MS> {
    const FIRST: Duration = Duration::from_millis(FIRST_MS);

    /// Starts with a pause for all objects, because earlier accesses are unknown.
    pub(super) fn begin(now: Duration) -> Self {
        Self { by_object: BTreeMap::new(), all_until: now + Self::FIRST }
    }

    /// Whether the object must not be granted exclusively.
    pub(super) fn has(&self, inode: InodeId, now: Duration) -> bool {
        now < self.all_until || self.by_object.get(&inode).is_some_and(|pause| now < pause.until)
    }

    /// Starts a pause because another client requested an exclusively held object.
    pub(super) fn add(&mut self, inode: InodeId, now: Duration) {
        let pause = self.pause(inode, now);
        // The last pause is still running, or ended less than its own length ago.
        let is_soon = now < pause.until + pause.length;
        pause.length = if is_soon { (pause.length * 2).min(LONGEST) } else { Self::FIRST };
        pause.until = now + pause.length;
    }

    /// Extends the pause because a client that gets no invalidations has accessed the object.
    pub(super) fn extend(&mut self, inode: InodeId, now: Duration) {
        let pause = self.pause(inode, now);
        pause.until = pause.until.max(now + Self::FIRST);
    }

    fn pause(&mut self, inode: InodeId, now: Duration) -> &mut Pause {
        if self.by_object.len() >= PAUSES_MAX {
            self.by_object.clear();
            self.all_until = now + Self::FIRST;
        }
        self.by_object.entry(inode).or_insert(Pause { until: Duration::ZERO, length: Duration::ZERO })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INODE: InodeId = InodeId::from_raw(7);

    #[test]
    fn backoff_doubles_and_resets_when_idle() {
        let mut backoff = Backoff::<200>::default();
        let mut now = Duration::from_secs(100);
        for ms in [200, 400, 800] {
            assert!(!backoff.has(INODE, now));
            backoff.add(INODE, now);
            now += Duration::from_millis(ms);
            assert!(backoff.has(INODE, now - Duration::from_millis(1)) && !backoff.has(INODE, now));
        }
        now += Duration::from_secs(1);
        backoff.add(INODE, now);
        assert!(!backoff.has(INODE, now + Duration::from_millis(200)));
        backoff.extend(INODE, now + Duration::from_millis(150));
        assert!(backoff.has(INODE, now + Duration::from_millis(300)));
    }

    #[test]
    fn overflow_pauses_all_objects() {
        let mut backoff = Backoff::<200>::default();
        let now = Duration::from_secs(1);
        for raw in 0..=PAUSES_MAX as u64 {
            backoff.extend(InodeId::from_raw(raw), now);
        }
        assert!(
            backoff.has(INODE, now + Duration::from_millis(199))
                && !backoff.has(INODE, now + Duration::from_millis(200))
        );
    }
}

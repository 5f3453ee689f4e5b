//! Decides which observed changes become events. Pure.
//!
//! A state must first last for its settling time. Each subject then has a token bucket, so that one that flaps cannot
//! displace the rest of the log. A change without a token is not lost: it remains a difference from the recorded state.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::event::{Event, EventRecord, SubjectState};

/// The number of changes of one subject that are recorded without delay.
const BURST: u32 = 10;
/// The time in which a subject regains one token.
const REFILL: Duration = Duration::from_secs(600);

/// The present state of a subject, and the event that would announce it.
#[derive(Debug)]
pub(super) struct Observation {
    pub(super) subject: SubjectState,
    event: Event,
    settle: Duration,
}

impl Observation {
    pub(super) fn new(key: String, state: &str, event: Event) -> Self {
        Self { subject: SubjectState { key, state: state.into() }, event, settle: Duration::ZERO }
    }

    /// Makes the state count only once it has lasted this long.
    pub(super) fn after(self, settle: Duration) -> Self {
        Self { settle, ..self }
    }
}

/// The pending changes and the token buckets.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Since when each subject has differed from its recorded state.
    differs_since: BTreeMap<String, Duration>,
    /// When each subject that has used tokens has them all again.
    full_at: BTreeMap<String, Duration>,
}

impl Changes {
    /// Discards the pending changes of an earlier term. The buckets stay, or repeated elections would refill them.
    pub(super) fn restart(&mut self) {
        self.differs_since.clear();
    }

    /// Returns up to `limit` records for the observations that differ from the recorded states.
    pub(super) fn due(
        &mut self,
        now: Duration,
        recorded: &BTreeMap<String, String>,
        seen: Vec<Observation>,
        limit: usize,
    ) -> Vec<EventRecord> {
        self.full_at.retain(|_, full_at| *full_at > now);
        let earlier = std::mem::take(&mut self.differs_since);
        let mut records = Vec::new();
        for Observation { subject, mut event, settle } in seen {
            if recorded.get(&subject.key).map_or("", String::as_str) == subject.state {
                continue;
            }
            let since = earlier.get(&subject.key).copied().unwrap_or(now);
            // Taking a token delays the time at which the bucket is full by `REFILL`. The bucket has no token if that
            // time would be more than `BURST` refills away.
            let full_at = self.full_at.get(&subject.key).copied().unwrap_or(now) + REFILL;
            let is_settling = now < since + settle;
            let lacks_token = full_at > now + BURST * REFILL;
            if is_settling || lacks_token || records.len() >= limit {
                self.differs_since.insert(subject.key, since);
                continue;
            }
            // This change takes the last token.
            if full_at > now + (BURST - 1) * REFILL {
                let message = format!(
                    "{}; it is flapping, so the next change is recorded up to 10 minutes late",
                    event.message
                );
                event = Event::new(&event.kind, &event.subject, &message);
            }
            self.full_at.insert(subject.key.clone(), full_at);
            records.push(EventRecord { event: Some(event), subject: Some(subject) });
        }
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes one subject every second, and returns the recorded messages with their times.
    fn run(seconds: u64, settle_s: u64, is_down: impl Fn(u64) -> bool) -> Vec<(u64, String)> {
        let mut changes = Changes::default();
        let mut recorded = BTreeMap::new();
        let mut log = Vec::new();
        for second in 0..seconds {
            let (state, settle_s) = if is_down(second) { ("down", settle_s) } else { ("", 0) };
            let seen = Observation::new("k".into(), state, Event::new("", "", state));
            let seen = vec![seen.after(Duration::from_secs(settle_s))];
            for EventRecord { event, subject } in changes.due(Duration::from_secs(second), &recorded, seen, 1)
            {
                recorded.extend(subject.map(|subject| (subject.key, subject.state)));
                log.push((second, event.unwrap().message));
            }
        }
        log
    }

    #[test]
    fn short_outage_is_not_recorded() {
        let log = run(60, 3, |second| matches!(second, 5..=7 | 20..=29));
        assert_eq!(log, [(23, "down".into()), (30, String::new())]);
    }

    #[test]
    fn flapping_is_limited_and_the_final_state_is_recorded() {
        let log = run(7200, 0, |second| second % 2 == 1 || second > 3600);
        assert!(log.len() <= BURST as usize + 7, "{log:?}");
        let marked = log.iter().position(|(_, message)| message.contains("flapping"));
        assert_eq!(marked, Some(BURST as usize - 1));
        assert!(
            log.last().is_some_and(|(at, message)| message.starts_with("down") && *at <= 4201),
            "{log:?}"
        );
    }
}

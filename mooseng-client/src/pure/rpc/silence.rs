//! Measures how long a connection with unanswered requests has delivered nothing. Pure.
//!
//! A time-out alone does not show a blocked connection, because a slow link delivers its replies late.

use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct Silence {
    /// The bytes that had arrived at the last time-out.
    received_bytes: u64,
    /// The first time-out with that count.
    since: Option<Duration>,
}

impl Silence {
    /// Records a time-out, with the bytes that have arrived so far. Returns for how long none has been added.
    pub(crate) fn timed_out(&mut self, received_bytes: u64, now: Duration) -> Duration {
        if received_bytes != self.received_bytes {
            self.received_bytes = received_bytes;
            self.since = None;
        }
        let since = *self.since.get_or_insert(now);
        now.saturating_sub(since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn any_byte_ends_the_silence() {
        let mut silence = Silence::default();
        assert_eq!(silence.timed_out(100, 5 * SECOND), Duration::ZERO);
        assert_eq!(silence.timed_out(100, 8 * SECOND), 3 * SECOND);
        assert_eq!(silence.timed_out(101, 20 * SECOND), Duration::ZERO);
        assert_eq!(silence.timed_out(101, 21 * SECOND), SECOND);
    }
}

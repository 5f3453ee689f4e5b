//! The pauses between a link's attempts to connect to a master. Pure.

use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// A connection that ends sooner was of no use. A master that waits for its snapshot completes every handshake, but
/// knows no server and refuses the first heartbeat.
const BRIEF: Duration = Duration::from_secs(1);

/// The failures since the last useful connection.
#[derive(Debug, Default)]
pub(crate) struct Reconnect {
    brief_connections: u32,
    /// How many times the next pause is doubled, starting from `PAUSE_MIN`.
    doublings: u32,
}

impl Reconnect {
    /// Records a connection that has ended after this time.
    pub(crate) fn connection_ended(&mut self, after: Duration) {
        self.brief_connections = if after < BRIEF { self.brief_connections.saturating_add(1) } else { 0 };
        self.doublings = self.brief_connections.saturating_sub(1);
    }

    /// Returns the pause before the next attempt.
    pub(crate) fn next_pause(&mut self) -> Duration {
        let pause = PAUSE_MIN.saturating_mul(2_u32.saturating_pow(self.doublings));
        self.doublings = self.doublings.saturating_add(1);
        pause.min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_until_a_connection_lasts() {
        let mut reconnect = Reconnect::default();
        let mut pause_ms = |lasted: Option<Duration>| {
            if let Some(after) = lasted {
                reconnect.connection_ended(after);
            }
            reconnect.next_pause().as_millis()
        };
        for lasted in [None, Some(BRIEF / 10)] {
            assert_eq!([lasted; 7].map(&mut pause_ms), [100, 200, 400, 800, 1600, 3000, 3000]);
        }
        assert_eq!([Some(BRIEF), None].map(pause_ms), [100, 200]);
    }
}

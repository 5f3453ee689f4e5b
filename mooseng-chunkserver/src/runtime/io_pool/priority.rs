//! Arbitrates between foreground and background jobs on a disk, without threads or clocks.

/// Maximum consecutive client jobs while a background job waits. High enough that clients barely notice, low enough for
/// background work to progress on a busy disk.
const CLIENT_STREAK_MAX: u32 = 32;

/// A class of work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Class {
    /// A client, another server or an administrator waits for it.
    Client,
    /// No request is waiting for it.
    Background,
}

/// Decides between the classes.
#[derive(Debug, Default)]
pub(super) struct Arbiter {
    /// Client jobs run since a background job began waiting.
    streak: u32,
}

impl Arbiter {
    /// Picks the next class among those with queued jobs; `None` if there are none.
    pub(super) fn next(&mut self, client: bool, background: bool) -> Option<Class> {
        let class = match (client, background) {
            (false, false) => return None,
            (true, false) => Class::Client,
            (false, true) => Class::Background,
            (true, true) if self.streak < CLIENT_STREAK_MAX => {
                self.streak += 1;
                return Some(Class::Client);
            }
            (true, true) => Class::Background,
        };
        self.streak = 0;
        Some(class)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn client_jobs_have_priority_without_starving_background(
            waits in prop::collection::vec((any::<bool>(), any::<bool>()), 1..500),
        ) {
            let mut arbiter = Arbiter::default();
            let mut waited = 0;
            for (client, background) in waits {
                let class = arbiter.next(client, background);
                prop_assert_eq!(class.is_some(), client || background);
                match class {
                    Some(Class::Client) => prop_assert!(client),
                    Some(Class::Background) => {
                        prop_assert!(background);
                        prop_assert!(!client || waited == CLIENT_STREAK_MAX);
                    }
                    None => {}
                }
                waited = if background && class == Some(Class::Client) { waited + 1 } else { 0 };
                prop_assert!(waited <= CLIENT_STREAK_MAX);
            }
        }
    }
}

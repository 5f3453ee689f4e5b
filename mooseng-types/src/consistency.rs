//! Consistency levels: how current a mount's view of names and attributes must be.

use std::fmt;
use std::str::FromStr;

/// The consistency level of a mount. It concerns only reads of metadata: opens, chunk locations and changes always go
/// to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Consistency {
    /// A read sees every change that completed before it. Only the leader answers.
    #[default]
    Strong,
    /// A read sees everything that this mount has changed or seen.
    Session,
    /// As `Session`, and a read sees every change that completed more than a given time before it.
    Bounded,
    /// A read sees some committed state.
    Eventual,
}

impl Consistency {
    /// All levels.
    pub const ALL: [Self; 4] = [Self::Strong, Self::Session, Self::Bounded, Self::Eventual];

    /// Returns the name used in configuration files.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Strong => "strong",
            Self::Session => "session",
            Self::Bounded => "bounded",
            Self::Eventual => "eventual",
        }
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A text that names no consistency level.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not a consistency level; use strong, session, bounded or eventual")]
pub struct ConsistencyError(String);

impl FromStr for Consistency {
    type Err = ConsistencyError;

    fn from_str(text: &str) -> Result<Self, ConsistencyError> {
        let level = Self::ALL.into_iter().find(|level| level.name().eq_ignore_ascii_case(text.trim()));
        level.ok_or_else(|| ConsistencyError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_others_are_refused() {
        for level in Consistency::ALL {
            assert_eq!(level.to_string().parse(), Ok(level));
        }
        assert_eq!("Strong".parse(), Ok(Consistency::Strong));
        let error = "weak".parse::<Consistency>().unwrap_err().to_string();
        assert!(error.contains("\"weak\"") && error.contains("eventual"), "{error}");
    }
}

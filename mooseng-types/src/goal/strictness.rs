//! How strictly labels are enforced.

use std::fmt;

/// The placement policy when no matching server is available.
///
/// | the right servers are | standard | strict | loose |
/// |---|---|---|---|
/// | overloaded | wait | wait | any other |
/// | full, or not there | any other | no copy | any other |
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Strictness {
    /// Any other server, at once.
    Loose,
    /// Any other server, unless the matching ones are only overloaded.
    #[default]
    Standard,
    /// Never another server.
    Strict,
}

impl Strictness {
    /// All policies.
    pub const ALL: [Self; 3] = [Self::Loose, Self::Standard, Self::Strict];

    /// Its name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Loose => "loose",
            Self::Standard => "std",
            Self::Strict => "strict",
        }
    }

    /// Parses a policy's name or its MooseFS letter, in any letter case.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "loose" | "l" => Some(Self::Loose),
            "std" | "standard" | "d" => Some(Self::Standard),
            "strict" | "s" => Some(Self::Strict),
            _ => None,
        }
    }
}

impl fmt::Display for Strictness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

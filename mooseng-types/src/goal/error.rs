//! Goal parse errors.

/// What is wrong with a goal, and where.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("at character {}: {problem}", .at + 1)]
pub struct GoalError {
    /// The byte offset.
    pub at: usize,
    /// The kind of error.
    pub problem: GoalProblem,
}

/// What is wrong with a goal.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GoalProblem {
    /// An unexpected character.
    #[error("expected {expected}, found {}", found.map_or_else(|| "the end".to_owned(), |c| format!("{c:?}")))]
    Expected {
        /// The expected input.
        expected: &'static str,
        /// The character found, or `None` at the end.
        found: Option<char>,
    },
    /// More copies than [`COPIES_MAX`](super::COPIES_MAX).
    #[error("more than {} copies", super::COPIES_MAX)]
    TooManyCopies,
    /// Longer than [`GOAL_LENGTH_MAX`](super::GOAL_LENGTH_MAX).
    #[error("longer than {} bytes", super::GOAL_LENGTH_MAX)]
    TooLong,
    /// Nested deeper than [`NESTING_MAX`](super::NESTING_MAX).
    #[error("more than {} nested brackets and negations", super::NESTING_MAX)]
    TooDeep,
    /// An invalid label: too long, or ending in `-` or `_`.
    #[error("a label has at most 32 characters and ends in a letter or a digit")]
    Label,
    /// An invalid region name.
    #[error("a region's name has 1 to 63 letters, digits, -, _ and ., and starts with a letter or a digit")]
    Region,
    /// A range whose end comes before its beginning.
    #[error("a range goes from a letter to a later one")]
    Range,
}

impl GoalError {
    pub(super) fn at(at: usize, problem: GoalProblem) -> Self {
        Self { at, problem }
    }
}

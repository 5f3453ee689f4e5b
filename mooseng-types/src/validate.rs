//! `Validate`: the invariants of a state, which debug builds assert after each step. Internal to MooseNG's crates.
//!
//! A violation is a bug in this program. Input from a peer or a disk is checked where it arrives, and gets an error.

/// A broken invariant.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("broken invariant: {0}")]
pub struct Violation(pub String);

/// A state with invariants.
pub trait Validate {
    /// Returns the first invariant that does not hold.
    fn validate(&self) -> Result<(), Violation>;

    /// Asserts the invariants in a debug build, and does nothing in a release build.
    #[track_caller]
    fn debug_validate(&self) {
        debug_assert_eq!(self.validate(), Ok(()));
    }
}

/// Returns a [`Violation`] with the formatted message from the enclosing function, unless the condition holds.
#[doc(hidden)]
#[macro_export]
macro_rules! invariant {
    ($holds:expr, $($message:tt)+) => {{
        let holds: bool = $holds;
        if !holds {
            return Err($crate::validate::Violation(format!($($message)+)));
        }
    }};
}

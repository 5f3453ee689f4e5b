//! The ticket by which the originator of a proposal learns its outcome.

/// Identifies a proposal to its originator.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Ticket(pub(crate) u64);

impl Ticket {
    /// The ticket of a proposal whose outcome has no waiter. It is never issued.
    pub(crate) const UNAWAITED: Self = Self(0);
}

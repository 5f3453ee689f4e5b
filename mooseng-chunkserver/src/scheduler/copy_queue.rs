//! The ordered jobs of one copy. The copies in a chain stay identical only if every server applies changes in the same
//! order, so a job starts before an earlier one has ended only if their order cannot matter.

use std::collections::VecDeque;

use super::{Extent, Ticket};

/// The ordered jobs of one copy that have not ended.
#[derive(Debug)]
pub(super) struct CopyQueue<J> {
    /// The extents of the *released* jobs, which are ready or running. A job without an extent runs alone.
    released: Vec<Option<Extent>>,
    /// The jobs that wait for their release, oldest first.
    behind: VecDeque<(Ticket, J)>,
}

impl<J> CopyQueue<J> {
    pub(super) fn new() -> Self {
        Self { released: Vec::new(), behind: VecDeque::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.released.is_empty() && self.behind.is_empty()
    }

    pub(super) fn push(&mut self, ticket: Ticket, job: J) {
        self.behind.push_back((ticket, job));
    }

    /// Returns the first job if it may run now, as one of at most `released_max`.
    pub(super) fn release(&mut self, released_max: usize) -> Option<(Ticket, J)> {
        let (first, _) = self.behind.front()?;
        let extent = first.extent;
        let commutes = |other: &Option<Extent>| match (extent, other) {
            (Some(extent), Some(other)) => extent.commutes_with(*other),
            _ => false,
        };
        if self.released.len() >= released_max || !self.released.iter().all(commutes) {
            return None;
        }
        self.released.push(extent);
        self.behind.pop_front()
    }

    /// Records the end of a released job.
    pub(super) fn finish(&mut self, ticket: Ticket) {
        // The released jobs do not overlap, so only one has this extent.
        self.released.retain(|extent| *extent != ticket.extent);
    }
}

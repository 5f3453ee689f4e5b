//! Recall acknowledgements that wait for buffered changes to reach the masters.

use std::collections::VecDeque;

/// Acknowledgements `T`, each with the condition `C` that it waits for. An acknowledgement also confirms all earlier
/// recalls, so none may overtake another.
#[derive(Debug)]
pub(crate) struct AckQueue<C, T>(VecDeque<(C, T)>);

impl<C, T> AckQueue<C, T> {
    pub(crate) fn new() -> Self {
        Self(VecDeque::new())
    }

    pub(crate) fn push(&mut self, condition: C, ack: T) {
        self.0.push_back((condition, ack));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the conditions of the waiting acknowledgements, oldest first.
    pub(crate) fn conditions(&mut self) -> impl Iterator<Item = &mut C> {
        self.0.iter_mut().map(|(condition, _)| condition)
    }

    /// Takes the leading acknowledgements whose conditions are met.
    pub(crate) fn take_ready(&mut self, is_met: impl Fn(&C) -> bool) -> Vec<T> {
        let next = || self.0.pop_front_if(|(condition, _)| is_met(condition));
        std::iter::from_fn(next).map(|(_, ack)| ack).collect()
    }
}

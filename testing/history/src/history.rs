//! Operation histories of shared objects. Each object is replaced after a fixed number of operations, so that the
//! linearizability search stays short.

use std::time::Duration;

use crate::linearizability::{Call, Object, linearizable};

/// The number of operations started on an object before it is replaced.
const OPERATIONS_MAX: usize = 60;

/// The operations on one kind of shared object, by generation.
#[derive(Debug)]
pub struct History<O: Object>(Vec<Vec<Call<O>>>);

/// A handle to an operation in progress.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    generation: usize,
    index: usize,
}

impl<O: Object> Default for History<O> {
    fn default() -> Self {
        Self(vec![Vec::new()])
    }
}

impl<O: Object> History<O> {
    /// Returns the generation of the object in use.
    pub fn generation(&mut self) -> usize {
        if self.0.last().is_none_or(|calls| calls.len() >= OPERATIONS_MAX) {
            self.0.push(Vec::new());
        }
        self.0.len() - 1
    }

    /// Records the start of an operation on the object of this generation.
    pub fn begin(&mut self, generation: usize, now: Duration, op: O::Op) -> Ticket {
        let calls = &mut self.0[generation];
        calls.push(Call { invoked: now, op, replied: None, is_cached: false });
        Ticket { generation, index: calls.len() - 1 }
    }

    /// Records the reply, which came from the masters or from the client's cache.
    pub fn end(&mut self, ticket: Ticket, now: Duration, reply: O::Reply, is_cached: bool) {
        let call = &mut self.0[ticket.generation][ticket.index];
        (call.replied, call.is_cached) = (Some((now, reply)), is_cached);
    }

    /// Returns the linearizability violations in the history.
    pub fn violations(&self) -> Vec<String> {
        self.0.iter().filter_map(|calls| linearizable(calls)).collect()
    }
}

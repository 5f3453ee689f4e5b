//! The clients that failed to reach this master while it led: the *witnesses* of its fault. Pure.
//!
//! Once this master has given up the leadership, its fault no longer shows, because clients send a follower nothing
//! while they have a leader. It therefore counts as unfit until half as many machines as there are witnesses have
//! reached it anew.

use std::collections::{BTreeMap, BTreeSet};

use super::contacts::{ClientHash, Contact, Machine};

/// The witnesses of a fault; none if there is no fault.
#[derive(Debug, Default)]
pub(in crate::service) struct Unreached {
    witnesses: BTreeSet<ClientHash>,
    /// The kind of message that must arrive to show a return: `Request` if any witness's requests were missing. `None`
    /// if there is no fault.
    missing: Option<Contact>,
    /// The machines that reached this master despite the fault, where only a witness counts as returned. A client on
    /// any other machine counts as returned, because it may be a witness that has restarted with a new id.
    unaffected: BTreeSet<Machine>,
    returned: BTreeSet<Machine>,
}

impl Unreached {
    pub(in crate::service) fn new(
        stranded: &BTreeMap<ClientHash, Contact>,
        unaffected: BTreeSet<Machine>,
    ) -> Self {
        Self {
            witnesses: stranded.keys().copied().collect(),
            missing: stranded.values().copied().max(),
            unaffected,
            returned: BTreeSet::new(),
        }
    }

    /// Returns the number of machines that have yet to return.
    pub(in crate::service) fn len(&self) -> usize {
        self.witnesses.len() - self.returned.len()
    }

    pub(in crate::service) fn contains(&self, hash: ClientHash) -> bool {
        self.witnesses.contains(&hash)
    }

    /// Records that a client's message has arrived. `machine` is called only if that matters.
    pub(in crate::service) fn reached(
        &mut self,
        hash: ClientHash,
        contact: Contact,
        machine: impl FnOnce() -> Machine,
    ) {
        // A keep-alive does not show that requests get through.
        if self.len() == 0 || self.missing.is_some_and(|missing| contact < missing) {
            return;
        }
        let machine = machine();
        if self.witnesses.contains(&hash) || !self.unaffected.contains(&machine) {
            self.returned.insert(machine);
        }
    }

    /// Ends the fault if enough machines have returned. `sessions` counts the cell's clients, which may be fewer by now.
    pub(in crate::service) fn end_if_mended(&mut self, sessions: impl FnOnce() -> usize) {
        if !self.returned.is_empty() && 2 * self.returned.len() >= self.witnesses.len().min(sessions()) {
            *self = Self::default();
        }
    }
}

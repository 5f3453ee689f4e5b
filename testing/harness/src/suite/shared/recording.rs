//! Records the calls on one kind of shared object, and checks them for linearizability.

use std::time::Duration;

use mooseng_history::{DirOp, DirReply, Directory, History, Name, NameOp, Object, Register, RegisterOp};
use mooseng_types::FsError;

use super::lag::{Call, Effect, Interval, Lag};

/// An object is replaced after this many calls, so that the linearizability search stays short.
const CALLS_PER_GENERATION: usize = 60;

/// An object whose calls may be served from the kernel's name cache.
pub(super) trait Cached: Object {
    fn names(_op: &Self::Op) -> [&'static str; 2] {
        [""; 2]
    }

    fn effect(op: &Self::Op, reply: &Self::Reply) -> Effect;
}

impl Cached for Name {
    fn effect(op: &NameOp, reply: &Option<u64>) -> Effect {
        match (op, reply) {
            (NameOp::Lookup, Some(_)) | (NameOp::Create, None) => Effect::Found,
            (_, Some(_)) => Effect::Changed,
            (_, None) => Effect::None,
        }
    }
}

impl Cached for Directory {
    fn names(op: &DirOp) -> [&'static str; 2] {
        match *op {
            DirOp::Create(name) | DirOp::Unlink(name) | DirOp::Lookup(name) => [name; 2],
            DirOp::Rename(from, to) => [from, to],
            DirOp::List => [""; 2],
        }
    }

    fn effect(op: &DirOp, reply: &DirReply) -> Effect {
        match (op, reply) {
            (DirOp::Lookup(_), DirReply::Inode(_)) | (_, DirReply::Refused(FsError::Exists)) => Effect::Found,
            (DirOp::Lookup(_) | DirOp::List, _) | (_, DirReply::Refused(_)) => Effect::None,
            (DirOp::Rename(..), _) => Effect::Renamed,
            (DirOp::Create(_) | DirOp::Unlink(_), _) => Effect::Changed,
        }
    }
}

impl Cached for Register {
    fn effect(_: &RegisterOp, _: &u64) -> Effect {
        Effect::None
    }
}

/// The calls in the order of their start, each with its operation and its reply, if any.
pub(super) struct Recording<O: Object> {
    calls: Vec<Call>,
    results: Vec<(O::Op, Option<O::Reply>)>,
}

impl<O: Object> Default for Recording<O> {
    fn default() -> Self {
        Self { calls: Vec::new(), results: Vec::new() }
    }
}

impl<O: Cached> Recording<O> {
    /// Records the start of a call. Returns its index and the generation of the object that it must use.
    pub(super) fn begin(&mut self, mount: usize, start: Duration, op: &O::Op) -> (usize, usize) {
        let (index, interval) = (self.calls.len(), Interval { start, end: Duration::MAX });
        self.calls.push(Call { mount, interval, names: O::names(op), effect: Effect::None });
        self.results.push((op.clone(), None));
        (index, index / CALLS_PER_GENERATION)
    }

    pub(super) fn end(&mut self, index: usize, end: Duration, reply: O::Reply) {
        let (call, result) = (&mut self.calls[index], &mut self.results[index]);
        (call.interval.end, call.effect) = (end, O::effect(&result.0, &reply));
        result.1 = Some(reply);
    }

    pub(super) fn calls(&self) -> &[Call] {
        &self.calls
    }

    /// Returns the first violation. `lags` has an entry for each mount, which is `None` without kernel leases.
    pub(super) fn violation(&self, lags: &[Option<&Lag>]) -> Option<String> {
        let mut generations =
            self.calls.chunks(CALLS_PER_GENERATION).zip(self.results.chunks(CALLS_PER_GENERATION));
        generations.find_map(|(calls, results)| {
            let mut history = History::<O>::default();
            for (call, (op, reply)) in calls.iter().zip(results) {
                let start =
                    lags[call.mount].map_or(call.interval.start, |lag| lag.earliest_view(call, calls));
                let ticket = history.begin(0, start, op.clone());
                if let Some(reply) = reply {
                    let is_read = O::is_read_only(op) || O::is_refusal(reply);
                    history.end(ticket, call.interval.end, reply.clone(), is_read);
                }
            }
            history.violations().into_iter().next()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Mount 1 creates a name and removes it from 10 to 20 ms. Mount 0 finds it at `first` and again at 30 ms.
    fn stale_lookup(first: u64) -> Recording<Name> {
        let mut recording = Recording::default();
        let mut calls = [
            (0, 1, 1, NameOp::Create, 7),
            (10, 20, 1, NameOp::Unlink, 0),
            (first, first + 1, 0, NameOp::Lookup, 7),
            (30, 31, 0, NameOp::Lookup, 7),
        ];
        calls.sort_by_key(|call| call.0);
        for (start, end, mount, op, inode) in calls {
            let (index, _) = recording.begin(mount, Duration::from_millis(start), &op);
            recording.end(index, Duration::from_millis(end), Some(inode));
        }
        recording
    }

    #[test]
    fn stale_lookup_needs_kernel_leases_and_a_race() {
        let lag = Lag::default();
        assert_eq!(stale_lookup(12).violation(&[Some(&lag), None]), None);
        assert!(stale_lookup(12).violation(&[None, Some(&lag)]).is_some());
        assert!(stale_lookup(5).violation(&[Some(&lag), None]).is_some());
    }
}

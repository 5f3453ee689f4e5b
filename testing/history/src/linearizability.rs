//! Checks linearizability (Herlihy and Wing, 1990): *all clients' observations of an object fit one order, and each
//! operation takes effect between request and reply*. So nothing that a client has observed is rolled back, and no
//! deposed leader serves stale state. The search is that of Wing and Gong, with memoization (Lowe, 2017).
//!
//! An operation without a reply may have taken effect at any time after it was first sent, or not at all. Retries of a
//! request under one id are one operation.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

/// The search limit. Histories are kept short enough never to reach it.
const STATES_MAX: usize = 1_000_000;

/// A minimal sequential model of an object that clients share.
pub trait Object: Debug {
    /// An operation.
    type Op: Clone + Debug;
    /// A reply.
    type Reply: Clone + Debug;
    /// The state between two operations. The default is the initial state.
    type State: Clone + Ord + Default + Debug;

    /// Whether the operation is read-only, and thus irrelevant if it got no reply.
    fn is_read_only(op: &Self::Op) -> bool;

    /// Whether the reply reports that nothing was changed.
    fn is_refusal(reply: &Self::Reply) -> bool;

    /// Returns the state after an operation, or `None` if the reply is impossible in this state. Without a reply,
    /// returns the state after the operation took effect, or `None` if it has no effect.
    fn step(state: &Self::State, op: &Self::Op, reply: Option<&Self::Reply>) -> Option<Self::State>;
}

/// One operation.
#[derive(Debug)]
pub struct Call<O: Object> {
    /// When the request was first sent.
    pub invoked: Duration,
    /// The requested operation.
    pub op: O::Op,
    /// The time and content of the reply, or `None` if there was none.
    pub replied: Option<(Duration, O::Reply)>,
    /// Whether the client served the call from its cache, under a read lease.
    pub is_cached: bool,
}

/// Returns a violation in the history of one object, if any. The calls must be in invocation order.
///
/// While a change is in progress, a client with a read lease may serve the old state while another client already sees
/// the new one. Each cached read is therefore checked separately, against all changes but no other reads.
pub fn linearizable<O: Object>(calls: &[Call<O>]) -> Option<String> {
    let is_refused = |call: &&Call<O>| call.replied.as_ref().is_some_and(|(_, reply)| O::is_refusal(reply));
    let changes = || calls.iter().filter(|call| !O::is_read_only(&call.op) && !is_refused(call));
    let cached = calls.iter().filter(|call| call.is_cached && call.replied.is_some());
    let mut cached_violations = cached.filter_map(|read| {
        let mut with = changes().collect::<Vec<_>>();
        with.insert(with.partition_point(|call| call.invoked <= read.invoked), read);
        check_order(&with)
    });
    let uncached = calls.iter().filter(|call| !call.is_cached);
    let counts = |call: &&Call<O>| call.replied.is_some() || !O::is_read_only(&call.op);
    check_order(&uncached.filter(counts).collect::<Vec<_>>()).or_else(|| cached_violations.next())
}

fn check_order<O: Object>(calls: &[&Call<O>]) -> Option<String> {
    let mut search = Search::<O> { calls, seen: BTreeSet::new() };
    match search.fits() {
        Some(true) => None,
        Some(false) => Some(format!("linearizable: no valid order for {calls:?}")),
        None => Some(format!("linearizable: search limit reached for {} operations", calls.len())),
    }
}

/// A bitmap of the calls that have taken effect.
type Done = Vec<u64>;

struct Search<'a, O: Object> {
    calls: &'a [&'a Call<O>],
    seen: BTreeSet<(Done, O::State)>,
}

fn is_done(done: &Done, at: usize) -> bool {
    done.get(at / 64).is_some_and(|word| word >> (at % 64) & 1 == 1)
}

impl<O: Object> Search<'_, O> {
    /// Whether a valid order exists; `None` if the search limit was reached.
    fn fits(&mut self) -> Option<bool> {
        let mut stack = vec![(vec![0; self.calls.len().div_ceil(64)], O::State::default())];
        while let Some((done, state)) = stack.pop() {
            let open = self.calls.iter().enumerate().filter(|(at, _)| !is_done(&done, *at));
            let reply_times = open.filter_map(|(_, call)| call.replied.as_ref().map(|(time, _)| *time));
            let Some(first_reply) = reply_times.min() else { return Some(true) };
            if !self.seen.insert((done.clone(), state.clone())) {
                continue;
            }
            if self.seen.len() > STATES_MAX {
                return None;
            }
            for (at, call) in self.calls.iter().enumerate() {
                if call.invoked > first_reply {
                    break;
                }
                let reply = call.replied.as_ref().map(|(_, reply)| reply);
                if !is_done(&done, at)
                    && let Some(after) = O::step(&state, &call.op, reply)
                {
                    let mut with = done.clone();
                    with[at / 64] |= 1 << (at % 64);
                    stack.push((with, after));
                }
            }
        }
        Some(false)
    }
}

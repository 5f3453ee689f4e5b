//! Checks the results returned to programs. All changes must have one total order that explains their results. A query
//! must see every change that completed earlier, and may or may not see one in progress.

use super::operation::{Answer, Op};

/// The actual namespace state.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Namespace {
    /// The inode that the name refers to in each directory.
    pub(super) names: [Option<u64>; 2],
    pub(super) modes: [u16; 2],
}

/// A change that a program has begun.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Change {
    pub(super) op: Op,
    /// `None` if the change is pending or its outcome is unknown.
    pub(super) answer: Option<Answer>,
    /// How many changes of each client had ended when it began.
    pub(super) after: [usize; 2],
    /// The client's count of delegated operations when the change completed.
    pub(super) made: u64,
    /// Whether it may be lost or applied late, because its client was then silent for too long.
    pub(super) is_unordered: bool,
}

/// The changes made by both clients' programs.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct ChangeLog {
    pub(super) begin: Namespace,
    pub(super) changes: [Vec<Change>; 2],
    /// For a dead client, the first change that may be lost. If a change is lost, so are all later ones.
    pub(super) lost_from: [Option<usize>; 2],
}

/// A condition to satisfy in addition to the results of the changes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Claim {
    Nothing,
    /// A query with its result, and the number of each client's changes completed when it began.
    Query(Op, Answer, [usize; 2]),
    /// The final state.
    End(Namespace),
}

/// An inode whose number no program received.
const SOME: u64 = 0;
/// Changes of one client, at most.
const CHANGES_MAX: usize = 8;

type Done = [[bool; CHANGES_MAX]; 2];

fn is_same(one: Option<u64>, other: Option<u64>) -> bool {
    one == other || one.is_some() && other.is_some() && (one == Some(SOME) || other == Some(SOME))
}

impl Namespace {
    fn answers(&self, op: Op, answer: Answer) -> bool {
        match (op, answer) {
            (Op::Lookup(which) | Op::List(which), Answer::Target(to)) => is_same(to, self.names[which]),
            (Op::Stat(which), Answer::Attributes(mode, size)) => {
                (mode, size) == (self.modes[which], u64::from(self.names[which].is_some()))
            }
            _ => false,
        }
    }

    /// Applies a change, if it can have this result.
    fn after(mut self, op: Op, answer: Option<Answer>) -> Option<Self> {
        let is_refused = match op {
            Op::Create(which) => self.names[which].is_some(),
            Op::Unlink(which) | Op::Rename(which) => self.names[which].is_none(),
            _ => false,
        };
        if answer.is_some_and(|answer| is_refused != (answer == Answer::Refused)) {
            return None;
        }
        match op {
            _ if is_refused => {}
            Op::Create(which) => {
                let made = if let Some(Answer::Created(inode)) = answer { inode } else { SOME };
                self.names[which] = Some(made);
            }
            Op::Unlink(which) => self.names[which] = None,
            Op::Rename(which) => self.names[1 - which] = self.names[which].take(),
            Op::Chmod(which, mode) => self.modes[which] = mode,
            Op::Lookup(_) | Op::List(_) | Op::Stat(_) => {}
        }
        Some(self)
    }

    fn is_like(&self, other: &Self) -> bool {
        self.modes == other.modes && (0..2).all(|which| is_same(self.names[which], other.names[which]))
    }
}

impl ChangeLog {
    /// Whether a valid order exists that also satisfies the claim.
    pub(super) fn fits(&self, claim: Claim) -> bool {
        self.search(self.begin, &[[false; CHANGES_MAX]; 2], claim)
    }

    /// Whether a change must appear in the order.
    fn must(&self, client: usize, at: usize) -> bool {
        let change = &self.changes[client][at];
        let is_lost = self.lost_from[client].is_some_and(|from| at >= from);
        change.answer.is_some() && !change.is_unordered && !is_lost
    }

    /// Whether each client's first relevant changes are already ordered.
    fn has_all(&self, done: &Done, counts: [usize; 2], counted: impl Fn(&Change) -> bool) -> bool {
        (0..2).all(|client| {
            (0..counts[client])
                .all(|at| done[client][at] || !self.must(client, at) || !counted(&self.changes[client][at]))
        })
    }

    fn search(&self, namespace: Namespace, done: &Done, claim: Claim) -> bool {
        let is_all = self.has_all(done, [0, 1].map(|client| self.changes[client].len()), |_| true);
        let claim = match claim {
            Claim::Query(op, answer, after) => {
                let counts =
                    |change: &Change| change.answer != Some(Answer::Refused) && change.op.touches(op);
                let is_right = namespace.answers(op, answer) && self.has_all(done, after, counts);
                if is_right { Claim::Nothing } else { claim }
            }
            Claim::End(end) if is_all && namespace.is_like(&end) => return true,
            claim => claim,
        };
        if is_all && claim == Claim::Nothing {
            return true;
        }
        (0..2).any(|client| {
            (0..self.changes[client].len()).any(|at| {
                self.apply_next(namespace, done, client, at)
                    .is_some_and(|(namespace, done)| self.search(namespace, &done, claim))
            })
        })
    }

    /// Returns the state if this change comes next.
    fn apply_next(
        &self,
        namespace: Namespace,
        done: &Done,
        client: usize,
        at: usize,
    ) -> Option<(Namespace, Done)> {
        let change = &self.changes[client][at];
        // After a crash, no change may follow a lost one.
        let may_skip = |before: &Change| before.answer.is_none() || before.is_unordered;
        let is_next = !done[client][at]
            && (0..at).all(|before| done[client][before] || may_skip(&self.changes[client][before]))
            && self.has_all(done, change.after, |_| true);
        let after = namespace.after(change.op, change.answer);
        let after = after.or_else(|| namespace.after(change.op, None).filter(|_| change.is_unordered));
        let mut done = *done;
        done[client][at] = true;
        after.filter(|_| is_next).map(|namespace| (namespace, done))
    }
}

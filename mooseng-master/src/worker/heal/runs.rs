//! Sends runs of small chunks with the same needs to the same server. That server then fetches them in one batch, and
//! the leader computes one placement for them all.

use std::collections::BTreeMap;

use mooseng_types::{Goal, ServerId, Strictness};

/// The chunks that share one placement.
const RUN_MAX: u32 = 256;

/// Everything about a chunk that decides where its next copy may go.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Needs {
    pub(super) goal: Goal,
    pub(super) strictness: Strictness,
    /// The servers that cannot take the copy because they have one.
    pub(super) has_one: Vec<ServerId>,
    /// The servers whose copies stay.
    pub(super) staying: Vec<ServerId>,
    /// Whether the copy may go only to a region without a staying one.
    pub(super) must_widen: bool,
    /// Whether the copy may go only to a server with matching labels.
    pub(super) only_matching: bool,
    /// The only server to which the copy may go.
    pub(super) to: Option<ServerId>,
}

#[derive(Debug)]
struct Run {
    needs: Needs,
    target: Option<ServerId>,
    length: u32,
}

/// The placements of one round, by the servers that have a copy.
#[derive(Debug, Default)]
pub(super) struct Runs(BTreeMap<Vec<ServerId>, Run>);

impl Runs {
    /// Returns the outcome of an earlier placement for these needs, if it can serve another chunk.
    pub(super) fn reuse(
        &mut self,
        needs: &Needs,
        usable: &dyn Fn(ServerId) -> bool,
    ) -> Option<Option<ServerId>> {
        let run = self.0.get_mut(&needs.has_one).filter(|run| run.needs == *needs && run.length < RUN_MAX)?;
        run.length += 1;
        run.target.is_none_or(usable).then_some(run.target)
    }

    /// Records the outcome of a placement.
    pub(super) fn begin(&mut self, needs: Needs, target: Option<ServerId>) {
        self.0.insert(needs.has_one.clone(), Run { needs, target, length: 1 });
    }
}

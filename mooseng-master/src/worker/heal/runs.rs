//! Sends runs of small chunks with the same needs to the same server. That server then fetches them in one batch, and
//! the leader computes one placement for them all.

use std::collections::BTreeMap;

use mooseng_types::{Goal, ServerId, Strictness};

use crate::repair::Obstacle;

/// The chunks that share one placement.
const RUN_MAX: u32 = 256;

/// Everything about a chunk that decides where its next copy may go.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Needs {
    pub(super) goals: Vec<Goal>,
    pub(super) strictness: Strictness,
    /// Whether it may share a placement with others.
    pub(super) is_small: bool,
    /// The servers that cannot take the copy because they have one.
    pub(super) has_one: Vec<ServerId>,
    /// The servers whose copies stay.
    pub(super) staying: Vec<ServerId>,
    /// The servers whose copies it may replace.
    pub(super) leaving: Vec<ServerId>,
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
pub(super) struct Runs {
    targets: BTreeMap<Vec<ServerId>, Run>,
    obstacles: BTreeMap<Vec<ServerId>, (Needs, Option<Obstacle>)>,
}

impl Runs {
    /// Returns the outcome of an earlier placement for these needs, and counts the chunk towards its run. `Some(None)`
    /// means that the placement found no server. `None` means that the caller must compute a new one: there is no run
    /// for these needs, it is full, or its server is not `usable`.
    pub(super) fn reuse(
        &mut self,
        needs: &Needs,
        usable: &dyn Fn(ServerId) -> bool,
    ) -> Option<Option<ServerId>> {
        let run =
            self.targets.get_mut(&needs.has_one).filter(|run| run.needs == *needs && run.length < RUN_MAX)?;
        run.length += 1;
        run.target.is_none_or(usable).then_some(run.target)
    }

    /// Returns the obstacle of these needs, which `find` determines unless it is known.
    pub(super) fn obstacle(
        &mut self,
        needs: Needs,
        find: impl FnOnce(&Needs) -> Option<Obstacle>,
    ) -> Option<Obstacle> {
        if let Some((_, obstacle)) = self.obstacles.get(&needs.has_one).filter(|(known, _)| *known == needs) {
            return *obstacle;
        }
        let obstacle = find(&needs);
        self.obstacles.insert(needs.has_one.clone(), (needs, obstacle));
        obstacle
    }

    /// Records the outcome of a placement.
    pub(super) fn begin(&mut self, needs: Needs, target: Option<ServerId>) {
        self.targets.insert(needs.has_one.clone(), Run { needs, target, length: 1 });
    }
}

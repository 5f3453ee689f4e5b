//! Determines the goals that meet the storage classes of all files and snapshots that hold a chunk.
//!
//! Those files and snapshots are the chunk's *holders*.

use mooseng_meta::ChunkRow;
use mooseng_types::{ChunkId, Goal, InodeId, LabelExpression, ServerId, Strictness};

use super::Inspector;

/// The holders that an assessment reads itself. A scan in the background reads any others.
const HOLDERS_AT_ONCE: usize = 64;

/// What the holders of a chunk ask of it.
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    /// At least one goal. If there are several, all ask for full copies, and the first for the most.
    pub(crate) goals: Vec<Goal>,
    pub(crate) strictness: Strictness,
    /// The holders' own goals that admit no other server.
    pub(crate) strict: Vec<Goal>,
    /// Whether their goals differ.
    pub(crate) is_mixed: bool,
    /// Whether they are too many to be read at once.
    pub(crate) needs_scan: bool,
}

impl Demand {
    fn of(goals: Vec<(Goal, Strictness)>) -> Self {
        let is_mixed = goals.len() > 1;
        let strict = goals
            .iter()
            .filter(|(goal, of_class)| goal.strictness().unwrap_or(*of_class) == Strictness::Strict);
        let strict = strict.map(|(goal, _)| goal.clone()).collect();
        let (goals, strictness) =
            Goal::combined(goals).unwrap_or_else(|| (vec![Goal::any(1)], Strictness::default()));
        Self { goals, strictness, strict, is_mixed, needs_scan: false }
    }

    /// Returns the goal that decides the chunk's layout.
    pub(crate) fn goal(&self) -> &Goal {
        &self.goals[0]
    }

    /// Returns the goals for full copies.
    pub(crate) fn while_written(&self) -> Vec<Goal> {
        self.goals.iter().map(Goal::while_written).collect()
    }
}

impl Inspector<'_> {
    /// Returns the demand on a chunk.
    pub(crate) fn demand(self, chunk: ChunkId, row: &ChunkRow) -> Demand {
        let Self { state, ledger, now, .. } = self;
        if !state.goals().may_have_other_holders(row) {
            return Demand::of(Vec::from_iter(state.goals().goal_for(row, now)));
        }
        let (mut classes, next_cursor) = state.goals().holder_classes(chunk, row, &[], HOLDERS_AT_ONCE, now);
        let needs_scan = !next_cursor.is_empty();
        if needs_scan && let Some(scanned) = ledger.holder_scans.result(chunk) {
            classes.extend(scanned);
        }
        Demand { needs_scan, ..Demand::of(state.goals().goals_of_holders(row, &classes, now)) }
    }

    /// Returns those of `servers` that the class of one holder asks for, and its number of copies. Returns `None` unless
    /// that class has labels, and the chunk has holders with other goals.
    pub(crate) fn own_copies(
        self,
        chunk: ChunkId,
        file: InodeId,
        servers: &[ServerId],
    ) -> Option<(Vec<ServerId>, usize)> {
        if !self.ledger.mixed.contains(chunk) {
            return None;
        }
        let (class, state) = self.state.goals().class_in_use(file, self.now)?;
        let goal = class.goal(state).while_written();
        if goal.copies().iter().any(LabelExpression::is_any) {
            return None;
        }
        let is_wanted = |id: &ServerId| {
            self.registry
                .get(*id)
                .is_some_and(|server| goal.wants_in(&server.place.labels, &server.place.region))
        };
        Some((servers.iter().copied().filter(is_wanted).collect(), goal.copies().len()))
    }
}

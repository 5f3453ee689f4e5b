//! Identifiers of changes, and sets of them.

use mooseng_types::{CellId, TimeNs};

/// A source of changes. Forced recovery starts a new actor, because the cell may have lost dots that others have.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Actor {
    /// The member.
    pub cell: CellId,
    /// Its epoch.
    pub epoch: u64,
}

/// Identifies one change of one path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Dot {
    /// Who made it.
    pub actor: Actor,
    /// Rises with each change of the actor, from 1.
    pub counter: u64,
}

/// A change's dot and the time at which it was applied. The order is that of last-writer-wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Change {
    /// The stamp of its log entry.
    pub stamp: TimeNs,
    /// A dot that no other change has.
    pub dot: Dot,
}

impl Change {
    /// Returns the change with a stamp that ranks above `other`.
    pub(super) fn above(self, other: Option<Self>) -> Self {
        let least = other.map(|other| TimeNs::from_raw(other.stamp.raw().saturating_add(1)));
        Self { stamp: least.map_or(self.stamp, |least| least.max(self.stamp)), ..self }
    }
}

/// The highest counter of each actor. It *covers* that dot and the actor's earlier ones.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct VersionVector(pub(crate) Vec<Dot>);

impl VersionVector {
    /// Returns the vector that covers nothing.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Returns each actor's highest dot, by ascending actor.
    #[must_use]
    pub fn dots(&self) -> &[Dot] {
        &self.0
    }

    /// Returns an actor's highest counter, or 0.
    #[must_use]
    pub fn get(&self, actor: Actor) -> u64 {
        self.position(actor).map_or(0, |at| self.0[at].counter)
    }

    /// Returns whether the vector covers a dot.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        dot.counter <= self.get(dot.actor)
    }

    /// Returns whether the vector covers every dot that `other` covers.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|&dot| self.covers(dot))
    }

    /// Raises the vector to cover a dot.
    pub fn observe(&mut self, dot: Dot) {
        match self.position(dot.actor) {
            Ok(at) => self.0[at].counter = self.0[at].counter.max(dot.counter),
            Err(at) if dot.counter > 0 => self.0.insert(at, dot),
            Err(_) => {}
        }
    }

    /// Returns the actor's next dot, and covers it. Only for the known vector of the actor's own cell.
    pub fn next_dot(&mut self, actor: Actor) -> Dot {
        let dot = Dot { actor, counter: self.get(actor).saturating_add(1) };
        self.observe(dot);
        dot
    }

    /// Raises the vector to include `other`.
    pub fn join(&mut self, other: &Self) {
        for &dot in &other.0 {
            self.observe(dot);
        }
    }

    /// Returns the vector of the dots that both cover.
    #[must_use]
    pub fn meet(&self, other: &Self) -> Self {
        self.0.iter().map(|&dot| Dot { counter: dot.counter.min(other.get(dot.actor)), ..dot }).collect()
    }

    fn position(&self, actor: Actor) -> Result<usize, usize> {
        self.0.binary_search_by_key(&actor, |dot| dot.actor)
    }
}

impl FromIterator<Dot> for VersionVector {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut vector = Self::new();
        for dot in dots {
            vector.observe(dot);
        }
        vector
    }
}

//! Merging entries, and collecting tombstones.
//!
//! A *tombstone* is an entry without versions, which records that they were removed. To *collect* it is to delete it. A
//! member's *known vector* covers the changes that its map reflects, and so stands in for its collected tombstones.

use super::attributes::Update;
use super::{Dot, Entry, Version, VersionVector};

impl Entry {
    /// Merges another state of the same path. Commutative, associative and idempotent.
    ///
    /// Correct only if neither side has collected the path's tombstone; members use [`Self::merge_round`].
    pub fn merge(&mut self, other: &Self) {
        self.merge_round(&VersionVector::new(), other, &VersionVector::new());
    }

    /// Merges an entry of a round. `known` is this member's known vector, and `source_known` the source's at its cut.
    ///
    /// A version that one side knows and does not have is superseded, even if its tombstone is gone. A full round must
    /// therefore also merge the default entry into each path that it omits.
    pub fn merge_round(&mut self, known: &VersionVector, other: &Self, source_known: &VersionVector) {
        let seen_here = |dot| self.seen.covers(dot) || known.covers(dot);
        let seen_there = |dot| other.seen.covers(dot) || source_known.covers(dot);
        // If the source knows one of our versions only through its known vector, it has collected the path's tombstone.
        // Only that vector then covers the removal's dot, so it is joined into `seen` below.
        let is_collected = self
            .versions
            .iter()
            .any(|version| !other.seen.covers(version.dot) && source_known.covers(version.dot));
        merge_sets(&mut self.versions, &other.versions, |version| version.dot, seen_here, seen_there);
        merge_sets(&mut self.updates, &other.updates, Update::dot, seen_here, seen_there);
        if let Some(theirs) = &other.directory {
            let is_newer = self.directory.as_ref().is_none_or(|ours| {
                // The higher register normally wins. But a side that has seen the higher one and holds the lower one
                // has collected the higher one with its tombstone. The lower one is then the newer.
                if theirs.set_by > ours.set_by {
                    !known.covers(theirs.set_by.dot) || source_known.covers(ours.set_by.dot)
                } else {
                    source_known.covers(ours.set_by.dot) && !known.covers(theirs.set_by.dot)
                }
            });
            if is_newer {
                self.directory = Some(theirs.clone());
            }
        }
        self.versions.sort_unstable_by_key(Version::order);
        self.updates.sort_unstable_by_key(Update::dot);
        self.seen.join(&other.seen);
        if is_collected {
            self.seen.join(source_known);
        }
    }

    /// Returns whether this is a tombstone whose changes `vector` covers.
    ///
    /// - With the *stable vector*, which the known vectors of all members include: the entry may be deleted.
    /// - With the member's own known vector, after a merge into a path without an entry: it must not be stored, or a
    ///   collected tombstone would travel between the members for ever.
    ///
    /// In both cases an entry stays while there is any entry below its path.
    #[must_use]
    pub fn is_collectable(&self, vector: &VersionVector) -> bool {
        self.is_tombstone() && vector.includes(&self.seen)
    }
}

/// Keeps the items that both sides have, and those that one side has and the other has not seen.
fn merge_sets<T: Clone>(
    ours: &mut Vec<T>,
    theirs: &[T],
    dot: impl Fn(&T) -> Dot,
    seen_here: impl Fn(Dot) -> bool,
    seen_there: impl Fn(Dot) -> bool,
) {
    ours.retain(|item| !seen_there(dot(item)) || theirs.iter().any(|other| dot(other) == dot(item)));
    ours.extend(theirs.iter().filter(|item| !seen_here(dot(item))).cloned());
}

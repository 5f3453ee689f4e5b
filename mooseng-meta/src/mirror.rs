//! What a cell's log says about the cells from which it receives rounds (docs/design/mirrors.md).
//!
//! A *round* brings the state of a *source* cell as of a snapshot, whose moment is the *cut*. This cell first *stages*
//! the round's records, unseen by clients. It then *publishes* the round, which can no longer be discarded, and
//! *installs* it over several log entries.

use bytes::Bytes;
use mooseng_types::TimeNs;

/// A snapshot of a source cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SourceCut {
    /// The source's epoch. Snapshot numbers of different epochs are unrelated.
    pub epoch: u64,
    /// The snapshot's number.
    pub snapshot: u64,
    /// The time of the cut.
    pub time: TimeNs,
}

/// The state of replication from one source cell.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Source {
    /// The cut of the last round that was installed completely.
    pub installed: Option<SourceCut>,
    /// The round in progress.
    pub round: Option<InboundRound>,
    /// Whether the last round that was installed skipped a record. Then `installed` is `None`.
    pub has_skipped: bool,
    /// The files that the last round left out. If there are any, the other files are newer than `installed`.
    pub omitted: Omitted,
}

/// Why a round leaves a file as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub enum OmitCause {
    /// The source has lost some of its data.
    Lost,
    /// This cell has no space for it.
    NoSpace,
}

/// The number of files that a round leaves out, by [cause](OmitCause).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Omitted {
    /// Files of which the source has lost data.
    pub lost: u64,
    /// Files for which this cell has no space.
    pub no_space: u64,
}

impl Omitted {
    /// Returns the number of files.
    #[must_use]
    pub fn total(self) -> u64 {
        self.lost.saturating_add(self.no_space)
    }

    /// Whether there are any.
    #[must_use]
    pub fn any(self) -> bool {
        self.total() > 0
    }
}

impl Source {
    /// Whether a round is published but not yet completely installed.
    #[must_use]
    pub fn is_installing(&self) -> bool {
        self.round.as_ref().is_some_and(|round| round.phase == InboundPhase::Installing)
    }

    /// Whether the cell is at no cut of the source even once the published round is installed, because a record was skipped.
    #[must_use]
    pub fn is_between_cuts(&self) -> bool {
        let installing = self.round.as_ref().filter(|round| round.phase == InboundPhase::Installing);
        installing
            .map_or(self.has_skipped || self.omitted.any(), |round| round.has_conflict || round.omitted.any())
    }

    /// Returns the recovery point: the cut of the last published round, which may still be being installed. Two kinds
    /// of round leave it at `installed`:
    ///
    /// - A merge into a shared directory counts only once it is complete, because it may skip an entry and then needs
    ///   the round again.
    /// - A round that omits files does not reach its cut.
    #[must_use]
    pub fn published(&self) -> Option<SourceCut> {
        let installing = self.round.as_ref().filter(|round| round.phase == InboundPhase::Installing);
        let installing = installing.filter(|round| !matches!(round.pass, Pass::Merge | Pass::MergeOmitted));
        installing.filter(|round| !round.omitted.any()).map(|round| round.cut).or(self.installed)
    }
}

/// A round that this cell is receiving or installing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InboundRound {
    /// The snapshot that the round ships.
    pub cut: SourceCut,
    /// The snapshot from which the records are a difference; `None` in a full round.
    pub base: Option<u64>,
    /// The current phase.
    pub phase: InboundPhase,
    /// The position after the staged records.
    pub position: StagePosition,
    /// The pass over the rows that the next bounded step continues.
    pub(crate) pass: Pass,
    /// The key at which that pass continues; empty at its start.
    pub(crate) resume: Bytes,
    /// Whether a record contradicted the namespace and was skipped, so that the result is no base for a difference.
    pub(crate) has_conflict: bool,
    /// The files that it leaves out. If there are any, it is not acknowledged, so the next round repeats its changes.
    pub omitted: Omitted,
}

impl InboundRound {
    /// Whether the records describe the whole cell.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.base.is_none()
    }
}

/// A position in the records of a round.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StagePosition {
    /// The source's cursor for the next page; empty at the start.
    pub cursor: Bytes,
    /// The number of records before the position.
    pub records: u64,
    /// The sender's running checksum of those records.
    pub hash: u64,
}

/// The phase of an [`InboundRound`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InboundPhase {
    /// More records are expected.
    Staging,
    /// All records are staged. The round can be published once its chunks are ready.
    Staged,
    /// The round is published and can no longer be discarded.
    Installing,
    /// The staged rows are being deleted, after an installation or instead of it.
    Discarding,
}

/// The passes of publication and installation, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pass {
    /// Checks that every wanted extent has a chunk.
    CheckExtents,
    /// Checks that every name connects known objects.
    CheckNames,
    /// Creates and updates objects.
    Objects,
    /// Removes the outdated names of directories, so that no later link can form a cycle.
    Detach,
    /// Creates and replaces names.
    Link,
    /// Removes the outdated names of other objects.
    Unlink,
    /// Records the directory of each object that has one name again.
    Place,
    /// Makes orphans of the objects that have no name left.
    Release,
    /// Deletes the staged rows.
    Clear,
    /// In a shared directory, replaces the passes from `CheckNames` to `Release`: merges the staged entries.
    Merge,
    /// Merges the local entries that a full round does not list.
    MergeOmitted,
    /// Precedes `Clear` in a round that left files out: deletes the staged chunks that it did not want.
    Prune,
}

impl Pass {
    /// All passes; the position is the encoding.
    pub(crate) const ALL: [Self; 12] = [
        Self::CheckExtents,
        Self::CheckNames,
        Self::Objects,
        Self::Detach,
        Self::Link,
        Self::Unlink,
        Self::Place,
        Self::Release,
        Self::Clear,
        Self::Merge,
        Self::MergeOmitted,
        Self::Prune,
    ];
}

//! Merges the rounds of other members into a shared directory (docs/design/shared-directories.md).
//!
//! Each staged entry is merged with the local entry as it is at that moment, so local changes and the rounds of other
//! sources may come between any two steps. Merging is idempotent: a round that skips an entry is simply repeated.
//!
//! A *round* ships a member's changes up to a cut; a *full* one has all its entries. Its records are first *staged* in
//! rows of their own. A *known vector* covers the changes that a member's map reflects. `installed` is the cut of the
//! last round that was merged completely, which is the base of the next.

mod batch;
mod content;
mod paths;
mod remote;
mod staging;
pub(crate) mod tree;

use mooseng_types::{CellId, FsError};

pub(crate) use self::batch::touched_by_next;
use self::paths::Skip;
use self::remote::Remote;
pub(super) use self::staging::store;
use super::pass::Run;
use crate::crdt::VersionVector;
use crate::key::install as keys;
use crate::mirror::{InboundPhase, InboundRound, Pass, Source, SourceCut};
use crate::tables::{Imports, ImportsMut, Tables};

impl Imports<'_> {
    /// Returns a member's known vector in its last round that was merged completely.
    #[must_use]
    pub fn acknowledged(self, source: CellId) -> Option<VersionVector> {
        self.tables.row(&keys::acknowledged(source))
    }
}

impl ImportsMut<'_> {
    /// Makes the next round from every member a full one. A round in progress ends without being acknowledged.
    pub(crate) fn void_merged_rounds(&mut self) {
        if self.tables.is_shared() {
            for (source, Source { round, .. }) in self.tables.imports().sources() {
                self.put_source(
                    source,
                    None,
                    round.map(|round| InboundRound { has_conflict: true, ..round }),
                );
            }
        }
    }
}

/// Continues to check that the wanted extents are staged, and then starts the merge.
pub(super) fn publish(mut run: Run<'_>, installed: Option<SourceCut>) -> Result<(), FsError> {
    // Another round could add a version that a full round omits, at a path which that round has already passed. So two
    // rounds may be installed at the same time only if neither is full.
    let excludes = |(_, other): &(CellId, Source)| {
        other.is_installing()
            && (run.round.is_full() || other.round.as_ref().is_some_and(InboundRound::is_full))
    };
    if run.tables.imports().sources().iter().any(excludes) {
        return Err(FsError::InUse);
    }
    // A round is invalid without its first record, the source's known vector.
    Remote::of(run.tables, run.source, &run.round).ok_or(FsError::Invalid)?;
    let is_checked = super::staging::check_extents(&mut run)?;
    if is_checked {
        run.round = super::enter(run.round, InboundPhase::Installing, Pass::Merge);
    }
    run.tables.imports_mut().put_source(run.source, installed, Some(run.round));
    Ok(())
}

/// Merges the next batch of paths, unless the map lags behind a rename.
pub(super) fn install(mut run: Run<'_>, mut installed: Option<SourceCut>) -> Result<(), FsError> {
    if run.tables.path_table().is_moving_paths() {
        return Ok(());
    }
    let remote = Remote::of(run.tables, run.source, &run.round).ok_or(FsError::Stale)?;
    let batch = batch::next(run.tables, &remote, &run.round, run.budget);
    let leased = paths::leased_files(run.tables);
    let mut is_over = batch.next.is_none();
    for (key, is_addition) in &batch.paths {
        if run.round.has_conflict && !is_addition {
            // A path was skipped, and a removal may be the other half of its rename. The additions come first, so the
            // round ends here.
            is_over = true;
            break;
        }
        // The round leaves out some files. A path keeps a file whose new name has not been installed.
        if run.round.omitted.any() && !is_addition && paths::awaits_rename(run.tables, &remote, key) {
            continue;
        }
        let outcome = paths::merge(run.tables, &remote, &leased, key);
        if let Err(skip) = outcome
            && skip != Skip::Omitted
        {
            run.round.has_conflict = true;
            if skip == Skip::NoRecord {
                // Without an installed cut, the next round is a full one, which has the missing record.
                installed = None;
            }
        }
    }
    if let Some((pass, resume)) = batch.next
        && !is_over
    {
        run.round.pass = pass;
        run.round.resume = resume.into();
        run.tables.imports_mut().put_source(run.source, installed, Some(run.round));
        return Ok(());
    }
    run.round = super::enter(run.round, InboundPhase::Discarding, Pass::Clear);
    if run.round.omitted.any() {
        super::omission::finish(&mut run, installed);
    } else if !run.round.has_conflict {
        installed = Some(run.round.cut);
        complete(run.tables, &remote);
    }
    super::clear(run, installed)
}

/// Records that the map reflects everything that the source knew at its cut.
fn complete(tables: &mut Tables, remote: &Remote) {
    let mut known = tables.path_table().known_vector();
    // Writing an unchanged vector would cause a round to every member, for ever.
    if !known.includes(&remote.known) {
        known.join(&remote.known);
        tables.path_table_mut().put_known_vector(&known);
    }
    tables.rows.put(&keys::acknowledged(remote.source), remote.known.encode().into());
    tables.cells_mut().round_installed();
}

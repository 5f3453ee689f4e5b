//! Omitted files: a round leaves a file as it is if its data cannot be fetched, and installs the rest.
//!
//! The cell does not acknowledge such a round to its source. The next round is therefore a difference from the same
//! snapshot, its *base*, and brings the file again.

use bytes::Bytes;
use mooseng_types::{CellId, InodeId};

use super::pass::{Progress, Run};
use crate::inode::InodeRow;
use crate::key::install as keys;
use crate::mirror::{InboundPhase, OmitCause, Pass, Source, SourceCut};
use crate::op::stage;
use crate::snapshot::Record;
use crate::staged_chunks::Position;
use crate::tables::{Imports, Tables};

const PRESENT: Bytes = Bytes::from_static(&[1]);

impl Imports<'_> {
    /// Whether the current round omits the file of a wanted extent.
    pub(crate) fn is_file_omitted(self, source: CellId, inode: InodeId) -> bool {
        self.tables.rows.contains(&keys::omitted(source, inode.count()))
    }
}

impl Run<'_> {
    pub(super) fn omits(&self, inode: InodeId) -> bool {
        self.tables.imports().is_file_omitted(self.source, inode)
    }

    /// Whether the round has this object, and not as a deleted one.
    pub(super) fn ships_named(&self, inode: InodeId) -> bool {
        named_row(self.tables, self.source, inode).is_some()
    }
}

fn named_row(tables: &Tables, source: CellId, inode: InodeId) -> Option<InodeRow> {
    // An object's own record has the number 0.
    let Record::Object(object) = tables.row(&keys::object_record(source, inode.count(), 0))? else {
        return None;
    };
    Some(object.row(tables.cell)).filter(|row| row.nlink > 0)
}

/// Omits the file of an extent. Does nothing if the round is already published, does not want the extent, or has
/// omitted the file before.
pub(crate) fn omit(tables: &mut Tables, source: CellId, (inode, index): Position, cause: OmitCause) {
    let Ok((installed, mut round)) = super::need_round(tables, source) else { return };
    if !matches!(round.phase, InboundPhase::Staging | InboundPhase::Staged)
        || !tables.rows.contains(&keys::want(source, inode.count(), index))
        || tables.imports().is_file_omitted(source, inode)
    {
        return;
    }
    tables.rows.put(&keys::omitted(source, inode.count()), PRESENT);
    // A file in the trash is no reason to repeat the round. If it is restored, it is shipped again.
    let Some(row) = named_row(tables, source, inode) else { return };
    tables.rows.put(&keys::omitted_birth(source, row.btime), PRESENT);
    match cause {
        OmitCause::Lost => round.omitted.lost += 1,
        OmitCause::NoSpace => round.omitted.no_space += 1,
    }
    tables.imports_mut().put_source(source, installed, Some(round));
}

/// Ends the installation of a round that has omitted files. `base` is the cut from which the next round may start.
pub(super) fn finish(run: &mut Run<'_>, base: Option<SourceCut>) {
    let omitted = run.round.omitted;
    if omitted.no_space == 0 && !run.round.has_conflict {
        // The cell has everything that the source can read, so it may serve mounts.
        run.tables.cells_mut().round_installed();
    }
    run.round.pass = Pass::Prune;
    run.round.resume = Bytes::new();
    run.tables
        .imports_mut()
        .put_source_row(run.source, &Source { installed: base, omitted, ..Source::default() });
}

/// Deletes the staged chunks that this round does not want, such as those of files that are gone. Those of the omitted
/// files stay for the next round.
pub(super) fn prune(run: &mut Run<'_>) -> Progress {
    run.each(&stage::positions(run.source), |run, key, value| {
        let staged = stage::parse(key, value);
        let (inode, index) = staged.position;
        if !run.tables.rows.contains(&keys::want(run.source, inode.count(), index)) {
            stage::drop_chunk(run.tables, run.source, staged.position, staged.chunk);
        }
        Ok(())
    })
}

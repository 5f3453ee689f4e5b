//! The life cycle of a *round*, in which a *source* cell sends its state as of a snapshot, the *cut*.
//!
//! Its records are *staged* unseen by clients, checked and *published*, and then *installed*. Finally its staged rows
//! are deleted (docs/design/mirrors.md). `installed` is the cut of the last complete round, from which the next may be
//! a difference. With `None`, the next round must be full.
//!
//! Publication and installation are [passes](Pass) over sorted rows. Each command continues them within a budget of
//! rows and logs where it stopped, and the namespace is consistent after every row.

pub(crate) mod merge;
mod names;
mod object;
mod omission;
mod pass;
mod staging;
mod trash;

use bytes::Bytes;
use mooseng_types::{CellId, FsError, TimeNs};

pub(crate) use self::omission::omit;
use self::pass::Run;
pub(crate) use self::staging::{is_expected, wanted_extents};
use crate::codec::v1::row::decode;
use crate::key;
use crate::mirror::{InboundPhase, InboundRound, Omitted, Pass, Source, SourceCut, StagePosition};
use crate::role::RoleStage;
use crate::snapshot::Record;
use crate::tables::{Imports, ImportsMut, Tables};

impl Imports<'_> {
    /// Returns the state of replication from a cell; `None` if nothing of it is installed or staged.
    #[must_use]
    pub fn source(self, source: CellId) -> Option<Source> {
        self.tables.row(&key::install::source(source))
    }

    /// Returns all sources, by id.
    #[must_use]
    pub fn sources(self) -> Vec<(CellId, Source)> {
        let source = |key: &[u8], value: &[u8]| (key::install::source_at(key), decode(key, value));
        self.tables.rows.collect(key::install::SOURCES, &[], usize::MAX, source)
    }
}

impl ImportsMut<'_> {
    fn put_source(&mut self, source: CellId, installed: Option<SourceCut>, round: Option<InboundRound>) {
        // The row also records what earlier rounds have skipped or omitted. That stays, unless `installed` is a new
        // cut.
        let old = self
            .tables
            .imports()
            .source(source)
            .filter(|old| installed.is_none() || installed == old.installed);
        self.put_source_row(source, &Source { installed, round, ..old.unwrap_or_default() });
    }

    fn put_source_row(&mut self, source: CellId, row: &Source) {
        self.tables.rows.put(&key::install::source(source), row.encode().into());
    }
}

/// Refuses a round that could overwrite the only copy of a change. A member of a shared directory merges rounds, and
/// accepts those of its peers. Any other cell must be read-only, and must not be a frozen or deposed primary that still
/// holds such changes.
fn check_role(tables: &Tables, source: CellId) -> Result<(), FsError> {
    if let Some(members) = &tables.members {
        return if members.peers.contains(&source) { Ok(()) } else { Err(FsError::NotPermitted) };
    }
    let is_mirror = tables.cells().is_read_only()
        && !matches!(tables.role.stage, RoleStage::Frozen | RoleStage::Preserving);
    if is_mirror { Ok(()) } else { Err(FsError::NotPermitted) }
}

/// Returns the installed cut and the round in progress.
fn need_round(tables: &Tables, source: CellId) -> Result<(Option<SourceCut>, InboundRound), FsError> {
    let Source { installed, round, .. } = tables.imports().source(source).unwrap_or_default();
    Ok((installed, round.ok_or(FsError::Stale)?))
}

/// Returns the round at the start of this phase and pass.
fn enter(round: InboundRound, phase: InboundPhase, pass: Pass) -> InboundRound {
    InboundRound { phase, pass, resume: Bytes::new(), ..round }
}

/// Starts a round. Its `base`, if it has one, must be the installed snapshot.
pub(crate) fn begin(
    tables: &mut Tables,
    source: CellId,
    cut: SourceCut,
    base: Option<u64>,
) -> Result<(), FsError> {
    check_role(tables, source)?;
    let Source { installed, round, .. } = tables.imports().source(source).unwrap_or_default();
    let is_installed =
        |base| installed.is_some_and(|installed| (installed.epoch, installed.snapshot) == (cut.epoch, base));
    if source == tables.cell {
        return Err(FsError::Invalid);
    } else if round.is_some() {
        return Err(FsError::Exists);
    } else if base.is_some_and(|base| !is_installed(base)) {
        return Err(FsError::Stale);
    }
    let round = InboundRound {
        cut,
        base,
        phase: InboundPhase::Staging,
        position: StagePosition::default(),
        pass: Pass::CheckExtents,
        resume: Bytes::new(),
        has_conflict: false,
        omitted: Omitted::default(),
    };
    tables.imports_mut().put_source(source, installed, Some(round));
    Ok(())
}

/// Stores the next page of records. `position` is the position after the page.
pub(crate) fn stage(
    tables: &mut Tables,
    source: CellId,
    snapshot: u64,
    records_before: u64,
    records: &[Record],
    position: &StagePosition,
    is_last: bool,
) -> Result<(), FsError> {
    check_role(tables, source)?;
    let (installed, mut round) = need_round(tables, source)?;
    let expected = (InboundPhase::Staging, snapshot, records_before);
    if (round.phase, round.cut.snapshot, round.position.records) != expected {
        return Err(FsError::Stale);
    }
    if records_before.checked_add(records.len() as u64) != Some(position.records) {
        return Err(FsError::Invalid);
    }
    if tables.is_shared() {
        merge::store(tables, source, &mut round, records, is_last)?;
    } else {
        staging::store(tables, source, records_before, records)?;
    }
    let phase = if is_last { InboundPhase::Staged } else { InboundPhase::Staging };
    tables.imports_mut().put_source(
        source,
        installed,
        Some(InboundRound { phase, position: position.clone(), ..round }),
    );
    Ok(())
}

/// Continues the checks of a staged round, and publishes it once they have all passed.
pub(crate) fn publish(
    tables: &mut Tables,
    source: CellId,
    snapshot: u64,
    budget: usize,
) -> Result<(), FsError> {
    check_role(tables, source)?;
    let (installed, round) = need_round(tables, source)?;
    if (round.phase, round.cut.snapshot) != (InboundPhase::Staged, snapshot) {
        return Err(FsError::Stale);
    }
    if tables.is_shared() {
        return merge::publish(Run { tables, source, round, budget }, installed);
    }
    let others: Vec<_> =
        tables.imports().sources().into_iter().filter(|(other, _)| *other != source).collect();
    if others.iter().any(|(_, other)| other.is_installing()) {
        return Err(FsError::InUse);
    }
    // The checks change no row, so they may fail.
    let mut run = Run { tables, source, round, budget };
    run.advance(Pass::Objects, |run| match run.round.pass {
        Pass::CheckExtents => staging::check_extents(run),
        _ => staging::check_names(run),
    })?;
    let mut round = run.round;
    if round.pass == Pass::Objects {
        round.phase = InboundPhase::Installing;
        // What former primaries have sent is no longer a base for their differences.
        for (other, Source { round, .. }) in
            others.into_iter().filter(|(_, state)| *state != Source::default())
        {
            tables.imports_mut().put_source(
                other,
                None,
                round.map(|round| enter(round, InboundPhase::Discarding, Pass::Clear)),
            );
        }
    }
    tables.imports_mut().put_source(source, installed, Some(round));
    Ok(())
}

/// Continues the installation of a published round, or the deletion of its staged rows.
pub(crate) fn install(
    tables: &mut Tables,
    stamp: TimeNs,
    source: CellId,
    budget: usize,
) -> Result<(), FsError> {
    let (mut installed, round) = need_round(tables, source)?;
    match round.phase {
        InboundPhase::Installing if tables.is_shared() => {
            return merge::install(Run { tables, source, round, budget }, installed);
        }
        InboundPhase::Installing => check_role(tables, source)?,
        InboundPhase::Discarding => return discard(tables, source, budget),
        InboundPhase::Staging | InboundPhase::Staged => return Err(FsError::Stale),
    }
    let mut run = Run { tables, source, round, budget };
    // None of these passes fails.
    run.advance(Pass::Clear, |run| match run.round.pass {
        Pass::Objects => trash::purge_after(run, |run| object::install_all(run, stamp)),
        Pass::Detach => names::remove_outdated(run, true),
        Pass::Link => names::link_all(run),
        Pass::Unlink => names::remove_outdated(run, false),
        Pass::Place => names::record_directories(run),
        _ => Ok(names::release(run, stamp)),
    })?;
    if run.round.pass == Pass::Clear {
        run.round.phase = InboundPhase::Discarding;
        // Only a round that has omitted and skipped nothing reaches its cut. After omissions, the next round starts
        // from the same base, if this one had a base. After a skipped record (`has_conflict`), it must be full.
        if run.round.omitted.any() {
            if run.round.is_full() || run.round.has_conflict {
                installed = None;
            }
            omission::finish(&mut run, installed);
        } else if !run.round.has_conflict {
            installed = Some(run.round.cut);
            run.tables.cells_mut().round_installed();
        } else {
            installed = None;
            run.tables
                .imports_mut()
                .put_source_row(source, &Source { has_skipped: true, ..Source::default() });
        }
        return clear(run, installed);
    }
    let round = run.round;
    tables.imports_mut().put_source(source, installed, Some(round));
    Ok(())
}

/// Continues to delete the staged rows of a round that is not being installed. Succeeds if there is no round.
pub(crate) fn discard(tables: &mut Tables, source: CellId, budget: usize) -> Result<(), FsError> {
    let Ok((installed, round)) = need_round(tables, source) else { return Ok(()) };
    let round = match round.phase {
        InboundPhase::Installing => return Err(FsError::InUse),
        InboundPhase::Discarding => round,
        InboundPhase::Staging | InboundPhase::Staged => enter(round, InboundPhase::Discarding, Pass::Clear),
    };
    clear(Run { tables, source, round, budget }, installed)
}

/// Deletes staged rows, and after an installation the chunks that it did not need. Ends the round when none is left.
fn clear(mut run: Run<'_>, installed: Option<SourceCut>) -> Result<(), FsError> {
    if run.round.pass == Pass::Prune {
        let is_pruned = omission::prune(&mut run)?;
        if is_pruned {
            run.round = enter(run.round, InboundPhase::Discarding, Pass::Clear);
        }
    }
    let is_empty = run.round.pass != Pass::Prune
        && run.each(&key::install::staged(run.source), |run, key, _| {
            run.tables.rows.delete(key);
            Ok(())
        })?;
    let Run { tables, source, round, budget } = run;
    // A round that has not reached its cut leaves its staged chunks for a later round. Otherwise `discard_staged`
    // deletes some of them, and returns whether none is left.
    let is_over = is_empty
        && (installed != Some(round.cut) || tables.imports_mut().discard_staged(source, budget.max(1)));
    tables.imports_mut().put_source(source, installed, (!is_over).then_some(round));
    Ok(())
}

/// Takes a step in removing all that is stored about a source: first its round, then its staged chunks, then its rows.
pub(crate) fn forget(tables: &mut Tables, source: CellId, budget: usize) -> Result<(), FsError> {
    match tables.imports().source(source) {
        Some(Source { round: Some(_), .. }) => return discard(tables, source, budget),
        Some(_) => {
            let are_chunks_gone = tables.imports_mut().discard_staged(source, budget);
            if are_chunks_gone {
                tables.rows.delete(&key::install::source(source));
                if tables.imports().acknowledged(source).is_some() {
                    tables.rows.delete(&key::install::acknowledged(source));
                }
            }
        }
        None => {}
    }
    Ok(())
}

pub(crate) fn set_installed(
    tables: &mut Tables,
    source: CellId,
    cut: Option<SourceCut>,
) -> Result<(), FsError> {
    if need_round(tables, source).is_ok() {
        return Err(FsError::Exists);
    }
    tables.imports_mut().put_source(source, cut, None);
    Ok(())
}

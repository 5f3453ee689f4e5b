//! `Step`: the invariants that every command keeps, whatever it contains. Debug builds assert them.
//!
//! Only the rows that the command changed are read. [`mod@crate::check`] examines all rows, but sees no transitions.

use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{ChunkId, FormatVersion, InodeId, invariant};

use crate::chunk::{ChunkRow, FULL_LENGTH};
use crate::codec::v1::row::Number;
use crate::counters::Counters;
use crate::digest::RollingHash;
use crate::journal::PriorChunk;
use crate::key;
use crate::op::lost_found;
use crate::tables::Tables;

/// Sessions and locks that are validated per entry, on average. If there are more, some entries are left out.
const ITEMS_PER_ENTRY: usize = 32;

/// The state before a command.
pub(crate) struct Step {
    digest: RollingHash,
    counters: Counters,
    format_version: FormatVersion,
    /// The length of the list of touched inodes. The command's own follow it.
    touched_inodes: usize,
}

impl Step {
    pub(crate) fn begin(tables: &mut Tables) -> Self {
        // While this is `Some`, the tables record the prior row of each chunk that the command changes.
        tables.prior_chunks = Some(Default::default());
        Self {
            digest: tables.rows.digest,
            counters: tables.counters,
            format_version: tables.format_version,
            touched_inodes: tables.touched.inodes.len(),
        }
    }

    /// Checks the changes since [`Step::begin`].
    pub(crate) fn validate(self, tables: &mut Tables, is_refused: bool) -> Result<(), Violation> {
        let chunks = tables.prior_chunks.take().unwrap_or_default();
        let inodes = &tables.touched.inodes[self.touched_inodes..];
        if is_refused && !has_preparation(tables, inodes) {
            invariant!(
                (tables.rows.digest, tables.counters) == (self.digest, self.counters),
                "a refused command changed the state"
            );
        }
        let next_ids = |counters: &Counters| {
            [counters.next_inode, counters.next_chunk, counters.next_session, counters.next_server.into()]
        };
        let mut ids = next_ids(&self.counters).into_iter().zip(next_ids(&tables.counters));
        invariant!(ids.all(|(old, new)| old <= new), "ids would be issued again");
        invariant!(self.format_version <= tables.format_version, "the format version fell");
        for inode in inodes {
            invariant!(inode.cell() == tables.cell, "{inode} belongs to another cell");
        }
        for (chunk, prior) in chunks {
            let row = tables.chunk(chunk);
            if let Some(row) = &row {
                validate_chunk(tables, chunk, row)?;
            }
            match (prior, row) {
                (Some(prior), Some(row)) => validate_change(tables, chunk, &prior, &row)?,
                (Some(PriorChunk { row, .. }), None) => {
                    let placed = tables.row(&key::file_chunk(row.inode, row.index)).map(Number::chunk);
                    invariant!(placed != Some(chunk), "{chunk} is deleted while its file has it");
                }
                (None, Some(row)) if row.lease.is_some() => validate_regions(tables, chunk, &row)?,
                (None, _) => {}
            }
        }
        // `Tables::validate` visits all sessions and locks, so the more there are, the fewer log entries run it.
        let interval = 1
            + (tables.windows.len() + tables.locks.files.len() + tables.locks.total().locks)
                / ITEMS_PER_ENTRY;
        if tables.context.index.is_multiple_of(interval as u64) { tables.validate() } else { Ok(()) }
    }
}

/// Whether a command may have created `lost+found`, or dropped a file's privileges for a squashed session (one with an
/// `actor`), before it was refused. These preparations are the only changes that a refused command may leave.
fn has_preparation(tables: &Tables, changed: &[InodeId]) -> bool {
    let changed_lost_found = !changed.is_empty()
        && matches!(lost_found::find(tables), Ok(Some(directory)) if changed.contains(&directory));
    changed_lost_found
        || tables.context.confined.is_some_and(|(_, confinement)| confinement.actor().is_some())
}

fn validate_chunk(tables: &Tables, chunk: ChunkId, row: &ChunkRow) -> Result<(), Violation> {
    invariant!(
        chunk.cell() == tables.cell && chunk.count() < tables.counters.next_chunk,
        "{chunk} was not issued here"
    );
    invariant!(row.committed <= row.granted, "{chunk} has committed a version that was not granted");
    invariant!(row.layout.replicas(chunk).next().is_some(), "{chunk} is on no server");
    invariant!(row.valid_length <= FULL_LENGTH, "{chunk} is longer than a chunk");
    if let Some(session) = row.lease {
        let is_listed =
            tables.windows.contains_key(&session) && tables.rows.contains(&key::lease(session, chunk));
        invariant!(is_listed, "the lease of {chunk} would not end with {session}");
        invariant!(
            row.layout.code().is_none() || row.is_uncommitted(),
            "committed shards of {chunk} are leased"
        );
    }
    Ok(())
}

fn validate_change(
    tables: &Tables,
    chunk: ChunkId,
    prior: &PriorChunk,
    new: &ChunkRow,
) -> Result<(), Violation> {
    let old = &prior.row;
    invariant!(old.committed <= new.committed && old.granted <= new.granted, "a version of {chunk} fell");
    // Under the same granted version, the lease must be the one that the chunk had. A higher version is a new grant.
    if new.lease.is_some() && new.granted == old.granted {
        invariant!(new.lease == old.lease, "a new lease of {chunk} has an old version");
        // Earlier format versions let repair remove a copy under a lease.
        let is_chain = new.layout.code().is_none() && tables.format_version >= FormatVersion::RESILIENCE;
        invariant!(!is_chain || new.layout == old.layout, "the chain of {chunk} changed under one version");
    } else if new.lease.is_some() {
        invariant!(!prior.is_pinned, "{chunk} is granted while a snapshot pins it");
    }
    invariant!(
        new.layout.code() == old.layout.code() || new.committed > old.committed,
        "the code of {chunk} changed under one version"
    );
    // A layout that survived the loss of a region must not change into one that does not. A detached chunk is exempt:
    // it is committed on the servers that have it, and repair adds the rest.
    if new.layout != old.layout && !old.is_detached() && tables.goals().survives(&old.layout) {
        validate_regions(tables, chunk, new)?;
    }
    Ok(())
}

fn validate_regions(tables: &Tables, chunk: ChunkId, row: &ChunkRow) -> Result<(), Violation> {
    invariant!(
        !tables.goals().is_protected() || tables.goals().survives(&row.layout),
        "{chunk} depends on one region"
    );
    Ok(())
}

/// The sessions and locks, which are in memory.
impl Validate for Tables {
    fn validate(&self) -> Result<(), Violation> {
        // `windows` has an entry for each session that has not ended.
        for session in self.windows.keys() {
            invariant!(session.cell() == self.cell, "{session} belongs to another cell");
        }
        let holders = self.locks.lock_counts.keys().chain(&self.locks.revoked).map(|(session, _)| session);
        for session in holders.chain(self.locks.fences.keys()).chain(self.lapsed.keys()) {
            invariant!(self.windows.contains_key(session), "{session} has ended, but left state behind");
        }
        for (inode, file) in &self.locks.files {
            invariant!(
                file.delegate.is_none() || file.table.is_empty(),
                "{inode} is delegated, but has locks"
            );
            // A client may return conflicting locks of its own, which harm no other client.
            let is_exclusive = file.holders().len() < 2
                || file.table.iter().all(|lock| {
                    file.table.conflicts(&lock).all(|other| other.owner.session == lock.owner.session)
                });
            invariant!(is_exclusive, "{inode} has conflicting locks");
        }
        Ok(())
    }
}

//! Write leases.
//!
//! Each lease has its own chunk version. A server that missed a lease has an older version and is fenced off; a session
//! whose lease ended cannot commit, because the version has advanced.
//!
//! `LeaseHeld` makes the client ask again, so it also stands for temporary obstacles other than a lease.

use mooseng_types::{
    Attributes, ByteRanges, CHUNK_SIZE, ChunkId, ChunkIndex, ChunkVersion, FILE_SIZE_MAX, FormatVersion,
    FsError, InodeId, ServerId, SessionId,
};

use super::suspension;
use crate::chunk::{ChunkRow, FULL_LENGTH, PatchBase};
use crate::layout::Layout;
use crate::lease_conflict::LeaseConflict;
use crate::reply::{Reply, WriteGrant};
use crate::tables::Tables;

/// The committed version of a chunk without a commit.
const NONE: ChunkVersion = ChunkVersion::from_raw(0);

/// A chunk's position in a file.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    pub(crate) inode: InodeId,
    pub(crate) index: ChunkIndex,
}

/// Server information for a grant.
#[derive(Clone, Copy)]
pub(crate) struct Servers<'a> {
    /// Candidates for a new chunk.
    pub(crate) candidates: &'a [ServerId],
    /// Servers that the holder failed to write to.
    pub(crate) failed: &'a [ServerId],
    /// Servers that are up.
    pub(crate) up: &'a [ServerId],
    /// Whether none of the chunk's servers has acknowledged a write.
    pub(crate) nothing_written: bool,
    /// Whether a new version is requested although no server failed.
    pub(crate) renew: bool,
}

/// The servers that store the chunk after the grant.
enum Placement {
    /// These servers keep the chunk under a new version.
    Keep(Vec<ServerId>),
    /// The chunk is replaced by a new, empty one on these servers.
    Replace(Vec<ServerId>),
}

/// Whether a grant has created its chunk. Only then may a chunkserver that lacks the chunk create a copy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Age {
    New,
    Existing,
}

/// Grants the lease to the session. A repeated request by the holder returns the same lease, unless servers failed or a
/// renewal is requested.
pub(crate) fn grant(
    tables: &mut Tables,
    session: SessionId,
    place: Place,
    servers: Servers<'_>,
) -> Result<Reply, FsError> {
    let attr = admit(tables, session, place)?;
    let Some((chunk, row)) = tables.chunk_at(place.inode, place.index) else {
        let chosen = new_chain(tables, servers)?;
        let chunk = tables.new_chunk()?;
        return Ok(create_chunk(tables, session, place, chunk, Layout::Copies(chosen), None, attr));
    };

    // `LeaseHeld` is not final: the leader recalls the lease or makes the copy, and the request then runs again.
    if row.held_by_another(Some(session)).is_some() || tables.shared_chunks().chunk_needs_copy(chunk, &row) {
        return Err(FsError::LeaseHeld);
    }
    // A write now would change bytes that a mirror has yet to fetch.
    if tables.cuts().awaits_clone(row.position(), !servers.candidates.is_empty()) {
        return Err(FsError::LeaseHeld);
    }

    // Other files and snapshots read a shared chunk, and shards would no longer match their parity. The write goes to a
    // patch instead.
    if tables.shared_chunks().is_immutable(chunk, &row) {
        return patch(tables, session, place, chunk, row, servers, attr);
    }
    if row.layout.code().is_none() {
        return grant_copies(tables, session, place, chunk, row, servers, attr);
    }
    // The chunk is erasure-coded. An idle one gets a patch; otherwise only the session that is creating it may go on.
    if row.lease.is_none() && tables.format_version >= FormatVersion::PATCHES {
        patch(tables, session, place, chunk, row, servers, attr)
    } else {
        renew_shards(tables, session, chunk, row, servers, attr)
    }
}

/// Grants or renews the lease of a chunk whose full copies are written in place.
fn grant_copies(
    tables: &mut Tables,
    session: SessionId,
    place: Place,
    chunk: ChunkId,
    mut row: ChunkRow,
    servers: Servers<'_>,
    attr: Attributes,
) -> Result<Reply, FsError> {
    // A chunk that depends on one region must not be written while the regions are protected. Such a chunk exists only
    // until the leader notices that a server has changed its region.
    if tables.goals().is_protected() && !tables.goals().survives(&row.layout) {
        return Err(FsError::LeaseHeld);
    }
    if row.lease.is_none() {
        // A full patch gets no further lease. The leader merges it first.
        if row.is_full() {
            return Err(FsError::LeaseHeld);
        }
        if let Some(below) = &row.below {
            invalidate_merge(tables, below.chunk)?;
        }
    }

    let current = row.layout.copies()?.to_vec();
    let has_failed_server = current.iter().any(|server| servers.failed.contains(server));
    // A repeated request keeps the version. A new one would fence the holder's own writes that are in flight.
    if row.lease == Some(session) && !has_failed_server && !servers.renew {
        // A cut may have suspended the lease while its session was lapsed.
        suspension::end(tables, chunk);
        return Ok(grant_reply(tables, chunk, &row, Age::Existing, attr));
    }

    let placement = if has_failed_server {
        place_after_failure(tables, &row, &current, servers)
    } else {
        Placement::Keep(current)
    };
    let kept = match placement {
        Placement::Replace(chosen) => {
            let fresh = tables.new_chunk()?;
            let below = row.below.take();
            tables.kill_chunk(chunk, row);
            return Ok(create_chunk(tables, session, place, fresh, Layout::Copies(chosen), below, attr));
        }
        // A version that wrapped around would make stale copies look current.
        Placement::Keep(_) if row.granted.raw() == u32::MAX => return Err(FsError::Io),
        Placement::Keep(kept) => kept,
    };

    suspension::end(tables, chunk);
    let before = std::mem::replace(&mut row.layout, Layout::Copies(kept));
    tables.goals_mut().note_layout(Some(&before), &row.layout);
    // The new version marks the copies of the dropped servers as stale. A renewal takes the very next one, because a holder
    // would take a gap for the loss of its lease.
    row.granted = if row.lease.is_some() {
        row.granted.next()
    } else {
        tables.timelines().next_version(chunk, row.granted)
    };
    tables.set_lease(chunk, &mut row, Some(session));
    tables.put_chunk(chunk, &row);
    Ok(grant_reply(tables, chunk, &row, Age::Existing, attr))
}

/// Grants the lease of a new erasure-coded chunk. The chunk is invisible to other clients until its single commit,
/// which ends the lease.
pub(crate) fn grant_shards(
    tables: &mut Tables,
    session: SessionId,
    place: Place,
    layout: &Layout,
) -> Result<Reply, FsError> {
    let attr = admit(tables, session, place)?;
    let Layout::Striped(stripe) = layout else { return Err(FsError::Invalid) };
    if tables.format_version < FormatVersion::DIRECT {
        return Err(FsError::NotSupported);
    }
    let has_inline_data =
        place.index.raw() == 0 && tables.inline(place.inode).is_some_and(|content| !content.is_empty());
    // A writer may commit without some of its shards, and the rest could depend on one region.
    let has_regions = tables.regions.protection().is_some();
    // In these three cases the session gets an ordinary grant instead, on m + 1 of the servers. That many copies
    // tolerate as many failures as the shards would.
    if has_inline_data || has_regions || tables.chunk_at(place.inode, place.index).is_some() {
        let copies = &stripe.servers()[..usize::from(stripe.m()) + 1];
        let servers =
            Servers { candidates: copies, failed: &[], up: &[], nothing_written: false, renew: false };
        return grant(tables, session, place, servers);
    }
    let chunk = tables.new_chunk()?;
    Ok(create_chunk(tables, session, place, chunk, layout.clone(), None, attr))
}

/// Renews the session's lease with a further copy, or with another server for a shard. If the lease has changed since
/// the leader chose the server, its replica may lack data, and the holder must ask again.
pub(crate) fn join_chain(
    tables: &mut Tables,
    session: SessionId,
    inode: InodeId,
    chunk: ChunkId,
    granted: ChunkVersion,
    server: ServerId,
    shard: u8,
) -> Result<Reply, FsError> {
    tables.need_session(session)?;
    let is_unchanged = |row: &ChunkRow| {
        (row.inode, row.lease, row.granted) == (inode, Some(session), granted)
            && row.layout.replicas(chunk).all(|(listed, _)| listed != server)
            && tables.cuts().pins_on(chunk, row).is_empty()
    };
    let mut row = tables.chunk(chunk).filter(is_unchanged).ok_or(FsError::LeaseHeld)?;
    let attr = admit(tables, session, Place { inode, index: row.index })?;
    if granted.raw() == u32::MAX {
        return Err(FsError::Io);
    }
    let layout = match row.layout.clone() {
        Layout::Copies(copies) => Layout::Copies([copies, vec![server]].concat()),
        Layout::Striped(stripe) => Layout::Striped(stripe.with(shard, server).ok_or(FsError::Invalid)?),
    };

    suspension::end(tables, chunk);
    tables.goals_mut().note_layout(Some(&row.layout), &layout);
    row.layout = layout;
    row.granted = granted.next();
    tables.put_chunk(chunk, &row);
    Ok(grant_reply(tables, chunk, &row, Age::Existing, attr))
}

/// Grants the lease of a new patch over an erasure-coded or shared chunk. Its commits record which bytes it holds.
fn patch(
    tables: &mut Tables,
    session: SessionId,
    place: Place,
    base: ChunkId,
    row: ChunkRow,
    servers: Servers<'_>,
    attr: Attributes,
) -> Result<Reply, FsError> {
    let chosen = new_chain(tables, servers)?;
    invalidate_merge(tables, base)?;
    let below = PatchBase { chunk: base, patched: ByteRanges::new() };
    let patch = tables.new_chunk()?;
    tables.shared_chunks_mut().preserve_extent(row.position());
    Ok(create_chunk(tables, session, place, patch, Layout::Copies(chosen), Some(below), attr))
}

/// Invalidates a merge of these shards and their patch into full copies, because the patch is about to change.
fn invalidate_merge(tables: &mut Tables, encoded: ChunkId) -> Result<(), FsError> {
    let Some(mut row) = tables.chunk(encoded) else { return Ok(()) };
    let is_being_decoded = row.committed < row.granted && row.layout.code().is_some() && !row.is_shared();
    if !is_being_decoded {
        return Ok(());
    }
    if row.granted.raw() == u32::MAX {
        return Err(FsError::Io);
    }
    tables.chunk_table_mut().reserve_version(encoded, &mut row);
    Ok(())
}

/// Renews the lease of an erasure-coded chunk that the session is writing. Committed shards are immutable: the chunk is
/// decoded into full copies before a retry succeeds.
fn renew_shards(
    tables: &mut Tables,
    session: SessionId,
    chunk: ChunkId,
    mut row: ChunkRow,
    servers: Servers<'_>,
    attr: Attributes,
) -> Result<Reply, FsError> {
    if row.lease != Some(session) || !row.is_uncommitted() {
        return Err(FsError::LeaseHeld);
    }
    let chosen = without(servers.candidates, servers.failed);
    if servers.nothing_written && !chosen.is_empty() && tables.goals().may_write_to(&chosen) {
        let fresh = tables.new_chunk()?;
        let place = Place { inode: row.inode, index: row.index };
        tables.kill_chunk(chunk, row);
        return Ok(create_chunk(tables, session, place, fresh, Layout::Copies(chosen), None, attr));
    }
    if !servers.failed.is_empty() || servers.renew {
        if row.granted.raw() == u32::MAX {
            return Err(FsError::Io);
        }
        row.granted = row.granted.next();
        tables.put_chunk(chunk, &row);
    }
    Ok(grant_reply(tables, chunk, &row, Age::Existing, attr))
}

/// Returns the lease that blocks a grant.
pub(crate) fn lease_conflict(tables: &Tables, session: SessionId, place: Place) -> Option<LeaseConflict> {
    admit(tables, session, place).ok()?;
    LeaseConflict::of(&tables.chunk_at(place.inode, place.index)?.1, Some(session))
}

/// Rejects writes that are invalid regardless of leases.
fn admit(tables: &Tables, session: SessionId, place: Place) -> Result<Attributes, FsError> {
    tables.need_session(session)?;
    let attr = tables.need_file(place.inode)?.attr(place.inode);
    if place.index.start() >= FILE_SIZE_MAX {
        return Err(FsError::FileTooLarge);
    }
    let last_byte = place.index.start() + (CHUNK_SIZE - 1);
    if let Err(error) = attr.flags().check_write(last_byte, attr.size) {
        // An appender needs the chunk that holds the end of the file, and keeps it after the end has moved on.
        let is_holder =
            tables.chunk_at(place.inode, place.index).is_some_and(|(_, row)| row.lease == Some(session));
        if !is_holder {
            return Err(error);
        }
    }
    Ok(attr)
}

/// Decides a chunk's servers after some failed to write. The last live copy is never dropped: if no server that is up
/// would remain, all are kept, since they may return. The same holds if the rest would break the rule of regions.
fn place_after_failure(
    tables: &Tables,
    row: &ChunkRow,
    current: &[ServerId],
    servers: Servers<'_>,
) -> Placement {
    let remaining = without(current, servers.failed);
    let chosen = without(servers.candidates, servers.failed);
    let is_up = |server: &ServerId| servers.up.contains(server);
    // A replacement is better if it has more copies, or if only it survives the loss of a region.
    let is_better = || {
        chosen.len() > remaining.len()
            || (tables.goals().survive(&chosen, 1) && !tables.goals().survive(&remaining, 1))
    };
    // Only a chunk without a commit can be replaced: either it has no copy left and so can only be abandoned, or no
    // write was acknowledged and so it holds no data.
    let is_replaceable = row.is_uncommitted()
        && if remaining.is_empty() { !chosen.is_empty() } else { servers.nothing_written };
    if is_replaceable && is_better() && tables.goals().may_write_to(&chosen) {
        Placement::Replace(chosen)
    } else if remaining.iter().any(is_up) && tables.goals().may_write_to(&remaining) {
        Placement::Keep(remaining)
    } else {
        Placement::Keep(current.to_vec())
    }
}

/// Returns the servers of a new chunk. The writer waits if they would break the rule of regions.
fn new_chain(tables: &Tables, servers: Servers<'_>) -> Result<Vec<ServerId>, FsError> {
    let chosen = without(servers.candidates, servers.failed);
    if chosen.is_empty() {
        Err(FsError::NoSpace)
    } else if !tables.goals().may_write_to(&chosen) {
        Err(FsError::LeaseHeld)
    } else {
        Ok(chosen)
    }
}

fn without(servers: &[ServerId], failed: &[ServerId]) -> Vec<ServerId> {
    servers.iter().copied().filter(|server| !failed.contains(server)).collect()
}

/// Creates a chunk at its position in the file.
fn create_chunk(
    tables: &mut Tables,
    session: SessionId,
    place: Place,
    chunk: ChunkId,
    layout: Layout,
    below: Option<PatchBase>,
    attr: Attributes,
) -> Reply {
    let mut row = ChunkRow {
        inode: place.inode,
        index: place.index,
        committed: NONE,
        granted: NONE.next(),
        lease: None,
        layout,
        valid_length: FULL_LENGTH,
        differs: false,
        below,
        holes: ByteRanges::new(),
    };
    tables.goals_mut().note_layout(None, &row.layout);
    tables.place_chunk(chunk, place.inode, place.index);
    tables.set_lease(chunk, &mut row, Some(session));
    tables.put_chunk(chunk, &row);
    // A patch over a shared chunk is later merged into a new chunk, its *successor*, whose id is reserved now.
    if let Some(base) = &row.below
        && tables.shared_chunks().supports_integrity()
        && tables.shared_chunks().is_shared_chunk(base.chunk)
    {
        tables.shared_chunks_mut().reserve_successor(chunk);
        tables.shared_chunks_mut().thaw(base.chunk);
    }
    grant_reply(tables, chunk, &row, Age::New, attr)
}

fn grant_reply(tables: &Tables, chunk: ChunkId, row: &ChunkRow, age: Age, attr: Attributes) -> Reply {
    Reply::Grant(WriteGrant {
        chunk,
        base_version: row.committed,
        version: row.granted,
        servers: row.layout.replicas(chunk).map(|(server, _)| server).collect(),
        valid_length: row.valid_length,
        inline: if row.index.raw() == 0 { tables.inline(row.inode) } else { None },
        fresh: age == Age::New,
        attr,
    })
}

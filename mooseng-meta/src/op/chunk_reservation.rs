//! Makes and ends [chunk reservations](crate::chunk_reservation), and commits their chunks.
//!
//! A reservation does not hold up a drain, a change of class or the recovery of a region. Each commit checks instead
//! that the servers are still acceptable, and a refused writer still has the data.

use mooseng_types::{
    ByteRanges, CellId, ChunkId, ChunkIndex, ClassId, FormatVersion, FsError, InodeId, ServerId, SessionId,
    TimeNs,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::chunk::ChunkRow;
use crate::chunk_reservation::{
    BITMAP_BYTES, CHUNK_RESERVATIONS_MAX, ChunkReservation, PACKED_BYTES_MAX, RESERVED_CHUNKS_MAX,
    RESERVED_VERSION, ReturnedChunks, SessionReservations, position_of,
};
use crate::codec::v1::row::chunk::DeadChunk;
use crate::inheritance::RootPosition;
use crate::key;
use crate::layout::Layout;
use crate::reply::Reply;
use crate::server::{ServerMode, ServerRow};
use crate::tables::{ChunkTable, Tables};

/// Reserves `count` ids and returns the first. Returns `None` if no id is asked for or left, or if their commits would
/// be refused.
pub(crate) fn reserve(
    tables: &mut Tables,
    session: SessionId,
    class: ClassId,
    count: u32,
    servers: &[ServerId],
) -> Option<ChunkId> {
    if count == 0 || servers.is_empty() || tables.cells().is_read_only() || !may_store_on(tables, servers) {
        return None;
    }
    let class_hash = class_hash(tables, class)?;
    let start = tables.counters.next_chunk.next_multiple_of(RESERVED_CHUNKS_MAX.into());
    // A cell's ids end at a multiple of `RESERVED_CHUNKS_MAX`, so if the first id of an aligned range exists, all do.
    let first = ChunkId::of_cell(tables.cell, start)?;

    tables.counters.next_chunk = start + u64::from(count);
    let mut held = tables.chunk_table().reservations_of(session);
    // At the limit, the oldest reservation makes way. A client that has lost track of its reservations could otherwise
    // never get another.
    if held.len() >= CHUNK_RESERVATIONS_MAX {
        discard(tables, whole(held.remove(0)));
    }
    held.push(first);
    put_held(tables, session, held);
    let servers = servers.to_vec();
    let committed = [0; BITMAP_BYTES];
    let row = ChunkReservation { session, class, class_hash, servers, count, committed };
    tables.rows.put(&key::chunk_reservation(first), row.encode().into());
    Some(first)
}

/// Ends those of the reservations that the session holds.
pub(crate) fn end(tables: &mut Tables, session: SessionId, returned: &[ReturnedChunks]) {
    let mut held = tables.chunk_table().reservations_of(session);
    let before = held.len();
    for &returned in returned {
        if let Some(at) = held.iter().position(|first| *first == returned.first) {
            held.remove(at);
            discard(tables, returned);
        }
    }
    if held.len() < before {
        put_held(tables, session, held);
    }
}

/// Ends all reservations of a session. Any of their ids may have copies.
pub(crate) fn end_session(tables: &mut Tables, session: SessionId) {
    let all: Vec<_> = tables.chunk_table().reservations_of(session).into_iter().map(whole).collect();
    end(tables, session, &all);
}

/// Drops all reservations after a forced recovery. The lost entries may have committed their chunks, so the copies are
/// not deleted: like all others that no row refers to, they are quarantined.
pub(crate) fn forget_all(tables: &mut Tables) {
    for prefix in [key::CHUNK_RESERVATIONS, key::SESSION_RESERVATIONS] {
        for key in tables.rows.collect(prefix, &[], usize::MAX, |key, _| key.to_vec()) {
            tables.rows.delete(&key);
        }
    }
}

/// Describes the return of a reservation of which every id may have been used.
fn whole(first: ChunkId) -> ReturnedChunks {
    ReturnedChunks { first, used: RESERVED_CHUNKS_MAX }
}

/// Deletes a reservation's row. The ids that were used and not committed become dead chunks.
fn discard(tables: &mut Tables, ReturnedChunks { first, used }: ReturnedChunks) {
    let Some(row) = tables.chunk_table().chunk_reservation(first) else { return };
    tables.rows.delete(&key::chunk_reservation(first));
    // The shard index 0 stands for a full copy.
    let dead = DeadChunk(row.servers.iter().map(|server| (*server, 0)).collect());
    let dead = bytes::Bytes::from(dead.encode(tables.format_version));
    for (position, chunk) in row.open_ids(first) {
        // The leader looks at every id again, in case a copy exists that the client did not admit to.
        tables.touched.chunks.push(chunk);
        if position < used {
            tables.rows.put(&key::dead_chunk(chunk), dead.clone());
        }
    }
}

fn put_held(tables: &mut Tables, session: SessionId, held: Vec<ChunkId>) {
    let key = key::session_reservations(session);
    if held.is_empty() {
        tables.rows.delete(&key);
    } else {
        tables.rows.put(&key, SessionReservations(held).encode().into());
    }
}

/// Makes a reserved chunk the whole content of an empty file. Returns `EINVAL` if the file has content, and
/// [`FsError::LeaseLost`] if the chunk cannot be used for it.
pub(crate) fn commit(
    tables: &mut Tables,
    stamp: TimeNs,
    session: SessionId,
    inode: InodeId,
    chunk: ChunkId,
    length: u32,
) -> Result<Reply, FsError> {
    if tables.format_version < FormatVersion::PACKED {
        return Err(FsError::NotSupported);
    }
    tables.need_session(session)?;
    let mut file = tables.need_file(inode)?;
    let index = ChunkIndex::from_raw(0);
    file.flags.check_write(0, file.size)?;
    if !(1..=PACKED_BYTES_MAX).contains(&length) || file.size > 0 || tables.chunk_at(inode, index).is_some() {
        return Err(FsError::Invalid);
    }
    let (first, position) = position_of(chunk);
    let reservation = tables.chunk_table().chunk_reservation(first).filter(|reservation| {
        reservation.session == session
            && reservation.is_open(position)
            && reservation.class == file.class
            && Some(reservation.class_hash) == class_hash(tables, reservation.class)
            && may_store_on(tables, &reservation.servers)
    });
    let mut reservation = reservation.ok_or(FsError::LeaseLost)?;

    reservation.mark_committed(position);
    tables.rows.put(&key::chunk_reservation(first), reservation.encode().into());
    let row = ChunkRow {
        inode,
        index,
        committed: RESERVED_VERSION,
        granted: RESERVED_VERSION,
        lease: None,
        layout: Layout::Copies(reservation.servers),
        valid_length: length,
        differs: false,
        below: None,
        holes: ByteRanges::new(),
    };
    tables.counters.totals.chunks += 1;
    tables.goals_mut().note_layout(None, &row.layout);
    tables.place_chunk(chunk, inode, index);
    tables.put_chunk(chunk, &row);
    tables.cuts_mut().mark_chunk_changed(chunk, &row);
    if tables.rows.contains(&key::inline(inode)) {
        tables.rows.delete(&key::inline(inode));
    }
    tables.set_size(&mut file, length.into());
    // The chunk has no holes, so the file is fully allocated.
    file.allocated = None;
    file.touch(stamp);
    file.count_change();
    tables.put_inode(inode, &file);
    Ok(Reply::Attr(file.attr(inode)))
}

/// Identifies the definition of a class. Its id alone does not: a class can be changed, or removed and its id reused.
fn class_hash(tables: &Tables, class: ClassId) -> Option<u64> {
    tables.rows.read(&key::class(class), xxh3_64)
}

/// Whether a new chunk may have its copies on these servers.
fn may_store_on(tables: &Tables, servers: &[ServerId]) -> bool {
    // A cell that has never inherited rows from the root cell, such as a group of the setting `cells`, has no rows of
    // servers. It therefore cannot check that they are admitted.
    let knows_servers = tables.cell == CellId::ROOT || tables.home.inherited != RootPosition::default();
    let is_admitted = |server: &ServerId| {
        tables.row::<ServerRow>(&key::server(*server)).is_some_and(|row| row.mode != ServerMode::Draining)
    };
    // While a region is lost, one copy must lie outside it. Otherwise the chunk must survive the loss of any region,
    // even during a recovery, which a chunk in one region would prolong.
    let keeps_rule = match tables.regions.state.degraded() {
        Some(_) => tables.goals().may_write_to(servers),
        None => tables.goals().survive(servers, 1),
    };
    keeps_rule && (!knows_servers || servers.iter().all(is_admitted))
}

impl ChunkTable<'_> {
    /// Returns the reservation that begins with this id.
    #[must_use]
    pub fn chunk_reservation(self, first: ChunkId) -> Option<ChunkReservation> {
        self.tables.row(&key::chunk_reservation(first))
    }

    /// Returns the first ids of a session's reservations, oldest first.
    pub(crate) fn reservations_of(self, session: SessionId) -> Vec<ChunkId> {
        match self.tables.row(&key::session_reservations(session)) {
            Some(SessionReservations(held)) => held,
            None => Vec::new(),
        }
    }
}

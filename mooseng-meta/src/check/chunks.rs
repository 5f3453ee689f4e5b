//! Checks chunks, their positions in files and their leases.
//!
//! The first byte of a key names its table: `c` has the chunks, `f` the chunks of each file, `g` the dead chunks, `h`
//! the server-to-chunk index and `l` the write leases. A `Balance` compares two tables by sums of hashes. Where they
//! differ, the chunks are *suspect*, and are then checked row by row.

use std::collections::BTreeSet;

use mooseng_types::allocation::blocks_touching;
use mooseng_types::{ChunkId, ChunkIndex, FormatVersion, InodeId, ReplicaId, ServerId, SessionId};

use super::balance::Balance;
use super::id_set::IdSet;
use super::{Findings, each, inode_of};
use crate::chunk::{ChunkRow, FULL_LENGTH, bytes};
use crate::codec::v1::row::{Number, decode};
use crate::inode::InodeRow;
use crate::key;
use crate::layout::Layout;
use crate::op::allocation;
use crate::sharing::Holder;
use crate::state::MetaState;

pub(super) fn check(findings: &mut Findings<'_>) {
    let state = findings.state;
    // The key of a write lease is the table byte, the session and the chunk.
    let leases = state.tables.rows.collect(b"l", &[], usize::MAX, |key, _| {
        (SessionId::from_raw(key::number_at(key, 1)), ChunkId::from_raw(key::number_at(key, 9)))
    });
    let leases: BTreeSet<(SessionId, ChunkId)> = leases.into_iter().collect();
    // The chunk rows add what they state to both balances. The files' rows then subtract from `places`, and the
    // server-to-chunk index from `index`.
    let [mut places, mut index] = [(); 2].map(|()| Balance::new(state.totals().chunks));
    let mut live = IdSet::default();
    let mut detached = IdSet::default();
    let indexed = indexed(state);
    let mut shared = IdSet::default();
    each(state, b"c", |key, value| {
        let chunk = chunk_of(key);
        let row = decode::<ChunkRow>(key, value);
        live.insert(chunk.raw());
        if row.is_shared() {
            shared.insert(chunk.raw());
        } else if row.is_detached() {
            detached.insert(chunk.raw());
        } else {
            places.add(chunk.raw(), [row.inode.raw(), row.index.raw().into()], 1);
        }
        if indexed(chunk) {
            for (server, replica) in row.layout.replicas(chunk) {
                index.add(chunk.raw(), replica_fact(server, replica), 1);
            }
        }
        check_row(findings, &leases, chunk, &row);
    });
    check_places(findings, places, &shared);
    check_replica_index(findings, index);
    // A detached chunk is in no file, so a round, a pin or a pending copy must own it.
    let mut owned = super::staged::check(findings, &live);
    super::pins::check(findings, &live, &mut owned);
    super::trees::check(findings, &shared, &mut owned);
    for chunk in detached.iter().filter(|chunk| !owned.contains(*chunk)).map(ChunkId::from_raw) {
        findings.require(false, || format!("{chunk} belongs to no file and has no owner"));
    }
    for &(session, chunk) in &leases {
        let held = state.tables.chunk(chunk).is_some_and(|row| row.lease == Some(session));
        findings.require(held, || format!("{session} is listed with a lease of {chunk} it does not hold"));
    }
    check_ids(findings, &live);
}

fn chunk_of(key: &[u8]) -> ChunkId {
    ChunkId::from_raw(key::number_at(key, 1))
}

/// Checks the ids of the live and the dead chunks against the counters.
fn check_ids(findings: &mut Findings<'_>, live: &IdSet) {
    let mut newest = live.iter().next_back().map(ChunkId::from_raw);
    each(findings.state, b"g", |key, _| {
        let chunk = chunk_of(key);
        findings.require(!live.contains(chunk.raw()), || format!("{chunk} is both dead and live"));
        newest = newest.max(Some(chunk));
    });
    let counted = live.count();
    let counters = findings.state.tables.counters;
    let total = counters.totals.chunks;
    findings.require(total == counted, || format!("found {counted} chunks, but the counter is {total}"));
    let cell = findings.state.cell();
    // Ids are ordered by cell and then by count, so it suffices to check the lowest live id and the highest of all.
    for chunk in live.iter().take(1).map(ChunkId::from_raw).chain(newest) {
        findings
            .require(chunk.cell() == cell, || format!("{chunk} belongs to {}, not to {cell}", chunk.cell()));
        findings.require(chunk.count() < counters.next_chunk, || format!("{chunk} would be allocated again"));
    }
}

/// Checks that files and chunks refer to each other. `places` holds what the chunks state.
fn check_places(findings: &mut Findings<'_>, mut places: Balance, shared: &IdSet) {
    let state = findings.state;
    let tables = &findings.state.tables;
    // The key of a file's chunk is the table byte, the inode and the chunk index.
    let parse = |key: &[u8], value: &[u8]| {
        (
            inode_of(key),
            ChunkIndex::from_raw(key::short_number_at(key, 9)),
            decode::<Number>(key, value).chunk(),
        )
    };
    each(state, b"f", |key, value| {
        let (inode, index, chunk) = parse(key, value);
        findings
            .require(findings.is_file(inode), || format!("{inode} has {chunk} but is not a regular file"));
        if shared.contains(chunk.raw()) {
            super::trees::check_holder(findings, chunk, Holder::file((inode, index)));
        } else {
            places.subtract(chunk.raw(), [inode.raw(), index.raw().into()], 1);
        }
    });
    if !places.has_suspects() {
        return;
    }
    each(state, b"f", |key, value| {
        let (inode, index, chunk) = parse(key, value);
        let agrees = !places.is_suspect(chunk.raw())
            || tables.chunk(chunk).is_some_and(|row| row.is_shared() || row.position() == (inode, index));
        findings.require(agrees, || format!("{inode} {index:?} maps to {chunk}, which belongs elsewhere"));
    });
    // A chunk below a patch is always suspect, because its file refers to the patch.
    each_suspect(state, &places, |chunk, row| {
        let place = key::file_chunk(row.inode, row.index);
        let placed = tables.rows.read(&place, |value| decode::<Number>(&place, value).chunk());
        let is_above =
            |patch| tables.chunk(patch).and_then(|row| row.below).is_some_and(|below| below.chunk == chunk);
        let found =
            row.is_detached() || row.is_shared() || placed == Some(chunk) || placed.is_some_and(is_above);
        findings.require(found, || format!("{chunk} is not in {} {:?}", row.inode, row.index));
    });
}

fn each_suspect(state: &MetaState, balance: &Balance, mut visit: impl FnMut(ChunkId, ChunkRow)) {
    each(state, b"c", |key, value| {
        if balance.is_suspect(chunk_of(key).raw()) {
            visit(chunk_of(key), decode(key, value));
        }
    });
}

/// Checks that a sparse file counts all its data. It may count more, because a file from before format version 16
/// began as fully allocated.
pub(super) fn check_allocation(findings: &mut Findings<'_>, inode: InodeId, file: &InodeRow) {
    let Some(allocated) = file.allocated else { return };
    let tables = &findings.state.tables;
    let first = ChunkIndex::from_raw(0);
    let mut data = 0;
    each(findings.state, &key::file_chunks(inode), |key, value| {
        let row =
            tables.shared_chunks().chunk_in(decode::<Number>(key, value).chunk(), key::pin::extent(key));
        data += row.map_or(0, |row| bytes(&allocation::data_of(tables, &row, file.size)));
    });
    if !tables.rows.contains(&key::file_chunk(inode, first)) {
        data += bytes(&allocation::inline_data(tables, inode, first));
    }
    findings.require(file.is_file() && data <= allocated && allocated < file.size, || {
        format!("{inode} counts {allocated} of {} bytes as allocated, and has {data} of data", file.size)
    });
}

/// Returns a test of whether the server-to-chunk index must list a chunk yet.
fn indexed(state: &MetaState) -> impl Fn(ChunkId) -> bool + use<> {
    let has_index = state.format_version() >= FormatVersion::IDENTITY;
    // While the index is being built, it covers the chunks below `next`. `None` means that it is complete.
    let next = state.tables.indexed_to();
    move |chunk| has_index && next.is_none_or(|next| chunk < next)
}

fn replica_fact(server: ServerId, replica: ReplicaId) -> [u64; 2] {
    [server.raw().into(), replica.index().into()]
}

/// Checks that the server-to-chunk index, as far as it is built, matches the chunk rows. `index` holds what they state.
fn check_replica_index(findings: &mut Findings<'_>, mut index: Balance) {
    let state = findings.state;
    let tables = &findings.state.tables;
    let stray = |entry| format!("the server index lists {entry:?}, but no chunk has it");
    each(state, b"h", |key, _| match key::parse_replica(key) {
        Some((server, replica)) => index.subtract(replica.chunk().raw(), replica_fact(server, replica), 1),
        None => findings.require(false, || stray(None)),
    });
    if !index.has_suspects() {
        return;
    }
    let has_index = tables.format_version >= FormatVersion::IDENTITY;
    let indexed = indexed(state);
    each(state, b"h", |key, _| {
        let Some(entry) = key::parse_replica(key) else { return };
        let (_, replica) = entry;
        let chunk = replica.chunk();
        let is_in_row = || {
            tables.chunk(chunk).is_some_and(|row| row.layout.replicas(chunk).any(|listed| listed == entry))
        };
        findings.require(!index.is_suspect(chunk.raw()) || (has_index && is_in_row()), || stray(Some(entry)));
    });
    each_suspect(state, &index, |chunk, row| {
        if !indexed(chunk) {
            return;
        }
        for (server, replica) in row.layout.replicas(chunk) {
            let listed = tables.rows.contains(&key::server_replica(server, replica));
            findings.require(listed, || format!("{replica} is missing from the index of {server}"));
        }
    });
}

fn check_row(
    findings: &mut Findings<'_>,
    leases: &BTreeSet<(SessionId, ChunkId)>,
    chunk: ChunkId,
    row: &ChunkRow,
) {
    findings.require(row.committed <= row.granted, || {
        format!("{chunk} has {} committed, {} granted", row.committed, row.granted)
    });
    findings.require(row.layout.replicas(chunk).next().is_some(), || format!("{chunk} is on no server"));
    let twice = match &row.layout {
        Layout::Copies(servers) => servers.iter().collect::<BTreeSet<_>>().len() < servers.len(),
        // Two shards on one server reduce redundancy but are not an inconsistency.
        Layout::Striped(_) => false,
    };
    findings.require(!twice, || format!("{chunk} is on one server twice"));
    findings.require(row.valid_length <= FULL_LENGTH, || format!("{chunk} is longer than a chunk"));
    let is_aligned = row.holes.iter().all(|hole| blocks_touching(hole.clone()) == *hole);
    findings.require(is_aligned, || format!("{chunk} has a hole that is not made of whole blocks"));
    if let Some(below) = &row.below {
        let tables = &findings.state.tables;
        // A base must never change. It is either shared, or erasure-coded and underneath a patch that is not shared.
        let is_immutable = |base: &ChunkRow| {
            tables.shared_chunks().is_shared_chunk(below.chunk)
                || base.layout.code().is_some() && !row.is_shared()
        };
        findings.require(
            tables.shared_chunks().base_of(row).is_some_and(|(_, base)| is_immutable(&base)),
            || {
                format!(
                    "{chunk} is a patch over {}, which is not erasure-coded or shared with it",
                    below.chunk
                )
            },
        );
        let patches_max =
            if tables.shared_chunks().supports_integrity() { crate::stack::PATCHES_MAX } else { 1 };
        findings.require(tables.shared_chunks().stack_ids(below.chunk).len() <= patches_max, || {
            format!("{chunk} lies over more than {patches_max} chunks")
        });
    }
    if let Some(session) = row.lease {
        let listed = leases.contains(&(session, chunk));
        findings.require(listed, || format!("the lease of {chunk} is not listed with {session}"));
        let known = findings.state.session_table().session_exists(session);
        findings.require(known, || format!("{session} holds {chunk} and does not exist"));
    }
    let is_stored_twice =
        row.index.raw() == 0 && row.committed.raw() > 0 && findings.inlined.contains(row.inode.raw());
    findings.require(!is_stored_twice, || {
        format!("{} has its first bytes both inline and in {chunk}", row.inode)
    });
}

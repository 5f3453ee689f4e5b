//! Checks chunks, their positions in files and their leases.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::allocation::blocks_touching;
use mooseng_types::{ChunkId, ChunkIndex, FormatVersion, InodeId, SessionId};

use super::{Findings, each};
use crate::chunk::{ChunkRow, FULL_LENGTH};
use crate::codec::v1::row::{Number, decode};
use crate::inode::InodeRow;
use crate::key;
use crate::layout::Layout;
use crate::op::allocation;

pub(super) fn check(findings: &mut Findings<'_>) {
    let rows = &findings.state.tables.rows;
    let id = |key: &[u8]| ChunkId::from_raw(key::number_at(key, 1));
    let mut chunks: BTreeMap<ChunkId, ChunkRow> = BTreeMap::new();
    each(findings.state, b"c", |key, value| drop(chunks.insert(id(key), decode(key, value))));
    let dead = rows.collect(b"g", &[], usize::MAX, |key, _| id(key));
    let places = rows.collect(b"f", &[], usize::MAX, |key, value| {
        let place =
            (InodeId::from_raw(key::number_at(key, 1)), ChunkIndex::from_raw(key::short_number_at(key, 9)));
        (place, decode::<Number>(key, value).chunk())
    });
    let places: BTreeMap<(InodeId, ChunkIndex), ChunkId> = places.into_iter().collect();
    let leases = rows.collect(b"l", &[], usize::MAX, |key, _| {
        (SessionId::from_raw(key::number_at(key, 1)), ChunkId::from_raw(key::number_at(key, 9)))
    });
    let leases: BTreeSet<(SessionId, ChunkId)> = leases.into_iter().collect();

    for (&(inode, index), chunk) in &places {
        findings
            .require(findings.is_file(inode), || format!("{inode} has {chunk} but is not a regular file"));
        let agrees = chunks.get(chunk).is_some_and(|row| (row.inode, row.index) == (inode, index));
        findings.require(agrees, || format!("{inode} {index:?} maps to {chunk}, which belongs elsewhere"));
    }
    let mut owned = super::pins::check(findings, &chunks);
    owned.extend(super::staged::check(findings, &chunks));
    for (&chunk, row) in &chunks {
        let placed = places.get(&(row.inode, row.index));
        let patch = placed.filter(|placed| **placed != chunk).and_then(|placed| chunks.get(placed));
        let is_below = patch.and_then(|patch| patch.below.as_ref()).is_some_and(|it| it.chunk == chunk);
        let found = placed == Some(&chunk) || is_below;
        if row.is_detached() {
            findings
                .require(owned.contains(&chunk), || format!("{chunk} belongs to no file and has no owner"));
        } else {
            findings.require(found, || format!("{chunk} is not in {} {:?}", row.inode, row.index));
        }
        if let Some(below) = &row.below {
            let is_encoded = chunks.get(&below.chunk).is_some_and(|row| row.layout.code().is_some());
            findings.require(is_encoded, || {
                format!("{chunk} is a patch over {}, which is not erasure-coded", below.chunk)
            });
        }
        check_row(findings, &leases, chunk, row);
    }
    for &(session, chunk) in &leases {
        let held = chunks.get(&chunk).is_some_and(|row| row.lease == Some(session));
        findings.require(held, || format!("{session} is listed with a lease of {chunk} it does not hold"));
    }
    check_replica_index(findings, &chunks);
    check_allocation(findings, &places);
    for chunk in &dead {
        findings.require(!chunks.contains_key(chunk), || format!("{chunk} is both dead and live"));
    }
    let (counted, counters) = (chunks.len() as u64, findings.state.tables.counters);
    let total = counters.totals.chunks;
    findings.require(total == counted, || format!("found {counted} chunks, but the counter is {total}"));
    let newest = chunks.last_key_value().map(|(&chunk, _)| chunk).max(dead.last().copied());
    let cell = findings.state.cell();
    for chunk in chunks.first_key_value().map(|(&chunk, _)| chunk).into_iter().chain(newest) {
        findings
            .require(chunk.cell() == cell, || format!("{chunk} belongs to {}, not to {cell}", chunk.cell()));
        findings.require(chunk.count() < counters.next_chunk, || format!("{chunk} would be allocated again"));
    }
}

/// Checks that a sparse file counts all its data. It may count more, because a file from before format version 16
/// began as fully allocated.
fn check_allocation(findings: &mut Findings<'_>, places: &BTreeMap<(InodeId, ChunkIndex), ChunkId>) {
    let (t, first) = (&findings.state.tables, ChunkIndex::from_raw(0));
    each(findings.state, b"i", |key, value| {
        let (inode, file) = (InodeId::from_raw(key::number_at(key, 1)), decode::<InodeRow>(key, value));
        let Some(allocated) = file.allocated else { return };
        let placed = places.range((inode, first)..=(inode, ChunkIndex::from_raw(u32::MAX)));
        let rows = placed.filter_map(|(_, chunk)| t.chunk(*chunk));
        let mut data: u64 = rows.map(|row| allocation::bytes(&allocation::data_of(t, &row, file.size))).sum();
        if !places.contains_key(&(inode, first)) {
            data += allocation::bytes(&allocation::inline_data(t, inode, first));
        }
        findings.require(file.is_file() && data <= allocated && allocated < file.size, || {
            format!("{inode} counts {allocated} of {} bytes as allocated, and has {data} of data", file.size)
        });
    });
}

/// Checks that the server-to-chunk index, as far as it is built, matches the chunk rows.
fn check_replica_index(findings: &mut Findings<'_>, chunks: &BTreeMap<ChunkId, ChunkRow>) {
    let tables = &findings.state.tables;
    let kept = tables.format_version >= FormatVersion::IDENTITY;
    let mut held = BTreeSet::new();
    each(findings.state, b"h", |key, _| {
        let entry = key::parse_replica(key);
        let is_true = entry.is_some_and(|(server, replica)| {
            let mut replicas =
                chunks.get(&replica.chunk()).into_iter().flat_map(|row| row.layout.replicas(replica.chunk()));
            kept && replicas.any(|of_row| of_row == (server, replica))
        });
        findings.require(is_true, || format!("the server index lists {entry:?}, but no chunk has it"));
        held.extend(entry);
    });
    let entered = |chunk: ChunkId| kept && tables.indexed_to().is_none_or(|next| chunk < next);
    for (&chunk, row) in chunks.iter().filter(|(chunk, _)| entered(**chunk)) {
        for (server, replica) in row.layout.replicas(chunk) {
            let listed = held.contains(&(server, replica));
            findings.require(listed, || format!("{replica} is missing from the index of {server}"));
        }
    }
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
    if let Some(session) = row.lease {
        let listed = leases.contains(&(session, chunk));
        findings.require(listed, || format!("the lease of {chunk} is not listed with {session}"));
        let known = findings.state.session_exists(session);
        findings.require(known, || format!("{session} holds {chunk} and does not exist"));
    }
    let double = row.index.raw() == 0
        && row.committed.raw() > 0
        && findings.state.tables.rows.contains(&key::inline(row.inode));
    findings.require(!double, || format!("{} has its first bytes both inline and in {chunk}", row.inode));
}

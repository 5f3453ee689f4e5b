//! Tells a session where to read chunks.

pub(super) mod remote;

use mooseng_meta::{ChunkRow, Layout, MetaState};
use mooseng_protocol::convert::ranges_to_wire;
use mooseng_protocol::limits::LOCATE_MAX;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CHUNK_SIZE, ChunkId, ChunkIndex, FileKind, FsError, ServerId, SessionId};

use super::cluster::Cluster;
use super::decoding::inode;
use super::reply_parts::{addresses, unknown_servers};
use super::restore::chunks::may_be_found;
use crate::conn::ConnId;
use crate::group::Now;
use crate::multiregion::placement::Place;
use crate::repair::{Availability, Inspector, Ledger};

/// Servers with their addresses, and how many of the first are better than the rest.
type Ranked = (Vec<(ServerId, String)>, u32);

/// Locates a cell's chunks for one session.
pub(super) struct Locator<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) ledger: &'a Ledger,
    pub(super) state: &'a MetaState,
    pub(super) now: Now,
    pub(super) session: SessionId,
}

impl Locator<'_> {
    fn inspector(&self) -> Inspector<'_> {
        Inspector::new(self.state, &self.cluster.registry, self.ledger, self.now.wall, self.now.mono)
    }

    /// Returns a file's attributes, its inline data, and where the requested chunks can be read.
    pub(super) fn locate(
        &self,
        conn: ConnId,
        request: &schema::LocateRequest,
    ) -> Result<pb::LocateReply, CallError> {
        let state = self.state;
        let file = inode(request.inode);
        let attr = state.namespace().attributes(file)?;
        let located = state.chunk_table().locate(
            file,
            ChunkIndex::from_raw(request.first_index),
            request.count.min(LOCATE_MAX),
        )?;

        // After a restore, a reader would take a chunk for lost that repair may yet find.
        let inspector = self.inspector();
        if located.iter().any(|(_, chunk, row)| may_be_found(inspector, *chunk, row)) {
            // No lease is involved: this error is used because the clients of all releases repeat the request after it.
            return Err(FsError::LeaseHeld.into());
        }

        let inline = if request.first_index == 0 { state.namespace().inline(file) } else { None };
        let reader = self.cluster.location_of(conn);
        let mut chunks = Vec::new();
        for (index, chunk, row) in &located {
            // A chunk that was never committed reads as a hole, whatever its copies hold, or as its underlying chunk if
            // it is a patch.
            if !row.is_uncommitted() {
                chunks.push(self.location(reader.as_ref(), *index, *chunk, row)?);
            } else if let Some(below) = &row.below
                && let Some((_, base)) = state.shared_chunks().base_of(row)
            {
                chunks.push(self.location(reader.as_ref(), *index, below.chunk, &base)?);
            }
        }
        Ok(pb::LocateReply { attr: Some(attr.into()), inline, chunks })
    }

    /// Returns what a reader of a single-chunk file would request next. The session must belong to the caller.
    pub(super) fn content(&self, conn: ConnId, attr: &pb::Attr) -> Option<pb::LocateReply> {
        if attr.kind != u32::from(FileKind::File.raw()) || !(1..=CHUNK_SIZE).contains(&attr.size) {
            return None;
        }
        let session = self.session.raw();
        self.locate(
            conn,
            &schema::LocateRequest { session, inode: attr.inode, count: 1, ..Default::default() },
        )
        .ok()
    }

    /// Returns the location of the chunk underlying a patch.
    pub(super) fn below(
        &self,
        reader: Option<&Place<'_>>,
        row: &ChunkRow,
    ) -> Result<Option<pb::Below>, CallError> {
        let Some(below) = &row.below else { return Ok(None) };
        let Some((_, base)) = self.state.shared_chunks().base_of(row) else { return Ok(None) };
        let chunk = self.location(reader, row.index, below.chunk, &base)?;
        Ok(Some(pb::Below { chunk: Some(Box::new(chunk)), patched: ranges_to_wire(&below.patched) }))
    }

    /// Returns the location of a file's chunk for a session, the nearest copy first.
    fn location(
        &self,
        reader: Option<&Place<'_>>,
        index: ChunkIndex,
        chunk: ChunkId,
        row: &ChunkRow,
    ) -> Result<pb::ChunkLocation, CallError> {
        let Self { cluster, state, now, session, .. } = *self;
        let (servers, nearest) = self.rank_servers(reader, chunk, row)?;
        Ok(pb::ChunkLocation {
            index: index.raw(),
            chunk: chunk.raw(),
            version: row.committed.raw(),
            valid_length: row.valid_length,
            servers: addresses(cluster, state, servers),
            nearest,
            token: cluster.tokens.for_reading(now, session, chunk, row.committed),
            // A lapsed writer may have died in the middle of a write.
            differs: row.differs
                || row.lease.is_some_and(|holder| !state.session_table().session_is_active(holder)),
            data_parts: row.layout.code().map_or(0, |code| code.data().into()),
            below: self.below(reader, row)?.map(Box::new),
        })
    }

    /// Returns the servers of a chunk, in the order in which a reader should try them.
    fn rank_servers(
        &self,
        reader: Option<&Place<'_>>,
        chunk: ChunkId,
        row: &ChunkRow,
    ) -> Result<Ranked, CallError> {
        let registry = &self.cluster.registry;
        // Only the ranking by distance puts slow servers last, so if there is one, a reader whose location is unknown
        // gets an empty location.
        let is_slow = |(server, _)| registry.get(server).is_some_and(|server| server.is_slow());
        let nowhere = &Place { region: "", rack: "", host: "" };
        let reader = reader.or_else(|| row.layout.replicas(chunk).any(is_slow).then_some(nowhere));

        let (servers, nearest) = match (&row.layout, reader) {
            (Layout::Striped(stripe), _) => (registry.in_order(stripe.servers()), 0),
            (Layout::Copies(copies), Some(reader)) if row.is_quiet() => {
                registry.nearest_first(reader, chunk, copies, self.now.mono)
            }
            // If copies differ or may diverge, all readers must try them in the same order.
            (Layout::Copies(copies), _) => (registry.addresses(chunk, copies, self.now.mono), 0),
        };
        if servers.iter().all(|(_, address)| address.is_empty()) {
            return Err(unknown_servers());
        }

        let (mut servers, mut nearest) = self.own_copies_first(chunk, row, (servers, nearest));
        if let Some(substitute) = self.substitute(chunk, row) {
            servers = [registry.in_order(&[substitute]), servers].concat();
            nearest = 1;
        }
        Ok(match row.layout {
            Layout::Copies(_) => registry.with_damaged_copies((servers, nearest), chunk, row.committed),
            Layout::Striped(_) => (servers, nearest),
        })
    }

    /// A chunk that files of different classes share has copies for each class. This puts those for the class of this
    /// file first, and keeps the order otherwise.
    fn own_copies_first(&self, chunk: ChunkId, row: &ChunkRow, (servers, nearest): Ranked) -> Ranked {
        if !self.ledger.mixed.contains(chunk) || !row.is_quiet() || row.layout.code().is_some() {
            return (servers, nearest);
        }
        let is_sound = |id: &ServerId| {
            let registry = &self.cluster.registry;
            registry.get(*id).is_some_and(|server| server.is_up(self.now.mono) && !server.is_slow())
                && !registry.has_in_doubt(*id, chunk)
        };
        let sound: Vec<ServerId> = servers.iter().map(|(id, _)| *id).filter(is_sound).collect();
        let own =
            self.inspector().own_copies(chunk, row.inode, &sound).map(|(own, _)| own).unwrap_or_default();
        if own.is_empty() {
            return (servers, nearest);
        }
        // The preferred servers are those of the own copies that were among the nearest, or else all own copies.
        let near = servers.iter().take(nearest as usize).filter(|(id, _)| own.contains(id)).count();
        let nearest = u32::try_from(if near > 0 { near } else { own.len() }).unwrap_or(0);
        let (first, rest): (Vec<_>, Vec<_>) = servers.into_iter().partition(|(id, _)| own.contains(id));
        ([first, rest].concat(), nearest)
    }

    /// Returns a server outside the row that has all committed data, if those in it have been absent for a while.
    fn substitute(&self, chunk: ChunkId, row: &ChunkRow) -> Option<ServerId> {
        let is_missed = |server: &ServerId| self.ledger.availabilities.of(*server) >= Availability::Missed;
        let is_needed = row.layout.copies().ok()?.iter().all(is_missed);
        if !is_needed {
            return None;
        }
        self.cluster.registry.unlisted_copy(chunk, row, row.committed, self.now.mono)
    }
}

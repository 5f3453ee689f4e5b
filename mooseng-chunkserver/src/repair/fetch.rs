//! Fetches a copy or shard on the leader's command, and either stores it or reports the failure. The caller provides
//! the transport: a connection or the simulated network.
//!
//! 1. [`Fetch::prepare`] chooses the disk, and [`Fetch::open`] begins a staged copy there, which no reader sees.
//! 2. The caller sends [`Fetch::request`] to [`Fetch::source`], and passes the reply to [`Fetch::take`]. That verifies the
//!    piece and appends it. These steps repeat until the copy is complete.
//! 3. [`StagedCopy::publish`] syncs the copy, gives it its name and records an event, which `control/heartbeat.rs` reports
//!    to the leader. A failure is reported the same way.
//!
//! Data that no server stores is computed. A server with a full copy encodes a shard as it sends it. Shards are decoded
//! locally, a few rows at a time. The chunk's patches are then applied on top.
//!
//! A range that is damaged on one source is read from the command's spare sources. If too few can supply all of it, it
//! is fetched one block at a time.
//!
//! A *clone* is a fetch whose source is a chunk with another id (`fetch/clone.rs`). One from another cell may run as a
//! *delta*, which reads only the bytes that a nearby chunk lacks (`delta.rs`).

mod clone;
mod error;
mod pace;
mod patched;
mod placement;
mod small;

use std::sync::Arc;

use mooseng_protocol::status::CallError;
use mooseng_protocol::{checksum, convert};
use mooseng_protocol::{pb, schema};
use mooseng_types::{BLOCK_SIZE, ChunkCause, ReplicaId};

pub use self::error::FetchError;
use self::placement::Placement;
pub(crate) use self::small::{is_small, placed_like};
use crate::copy_events::{CopyEvents, FailedFetch};
use crate::erasure::{ShardPieces, rows_per_request, trim_to_chunk};
use crate::repair::delivery::Deliveries;
use crate::repair::delta::Delta;
use crate::repair::patch::Patches;
use crate::store::{Chunk, Relocation, StagedCopy, Store, StoreError};

/// Bytes per read request, until the link has proved fast.
const READ_LENGTH: u32 = 256 << 10;

/// A fetch in progress. Dropping it before completion removes its files, on the dropping thread.
#[derive(Debug)]
pub struct Fetch {
    store: Arc<Store>,
    events: Arc<CopyEvents>,
    chunk: Arc<Chunk>,
    /// The copy on a draining or full disk that this one replaces.
    relocation: Option<Relocation>,
    command: schema::CopyChunk,
    /// The copy that is being written; `None` before `open`, and once it has been taken for publishing or discarded.
    incoming: Option<StagedCopy>,
    /// The pieces of the current range from the shards, which are read in turn; `None` if the source is not shards.
    gathered: Option<ShardPieces>,
    /// The patches to apply over the source.
    patch: Option<Patches>,
    /// Decides all requests while it lasts. If it fails, the rest of the chunk is read whole.
    delta: Option<Delta>,
    /// Bytes received from the source, as opposed to a delta's base.
    received_bytes: u64,
    /// The shards that this fetch rebuilds for other servers, besides its own.
    deliveries: Deliveries,
    /// The length of the longest shard read.
    shard_length: u64,
    /// Whether the current range is the last one decoded from shards.
    is_last: bool,
    /// Bytes fetched so far.
    length: u64,
    /// Bytes per read request.
    piece_bytes: u64,
    /// The current piece failed its checksums, so the retry asks the source to verify it.
    verify_at_source: bool,
    /// A source has reported damage, so the spare sources are in use.
    found_damage: bool,
    /// Sources that have failed to supply the current range.
    failures: usize,
    /// While `length` is below this, each request is for one block. It is 0 until a range has failed on all sources.
    by_block_until: u64,
    /// Whether a complete copy in memory is published with others.
    is_batched: bool,
}

impl Fetch {
    /// Starts fetching `replica`. Returns `None`, and reports the copy again, if it is already present.
    pub(crate) fn begin(
        store: &Arc<Store>,
        events: &Arc<CopyEvents>,
        replica: ReplicaId,
        command: schema::CopyChunk,
        unix_s: u64,
    ) -> Result<Option<Self>, FetchError> {
        let Some(mut fetch) = Self::prepare(store, events, replica, command, unix_s)? else {
            return Ok(None);
        };
        fetch.open()?;
        Ok(Some(fetch))
    }

    /// Like [`Self::begin`], but only chooses the disk and does no I/O. Call [`Self::open`] next.
    pub(crate) fn prepare(
        store: &Arc<Store>,
        events: &Arc<CopyEvents>,
        replica: ReplicaId,
        command: schema::CopyChunk,
        unix_s: u64,
    ) -> Result<Option<Self>, FetchError> {
        let fail = |error: FetchError| report_failure(events, replica, &command.source, error);
        let deliveries = match Deliveries::of(&command) {
            Some(deliveries) if clone::is_valid(&command) => deliveries,
            _ => return Err(fail(FetchError::Code)),
        };

        let placement =
            Placement::choose(store, replica, &command, unix_s).map_err(|error| fail(error.into()))?;
        let (chunk, relocation) = match placement {
            Placement::Direct(chunk) => (chunk, None),
            Placement::Relocated { target, old } => (target, Some(old)),
            Placement::Present { version, in_doubt } => {
                // The leader repeats its command until a report shows the copy.
                events.report_again(replica, version, in_doubt);
                return Ok(None);
            }
        };

        let gathered = shard_pieces(&command).map_err(fail)?;
        let patch = if replica.is_full_copy() {
            Patches::of(&command).map_err(|_| fail(FetchError::Code))?
        } else {
            None
        };
        Ok(Some(Self {
            store: Arc::clone(store),
            events: Arc::clone(events),
            chunk,
            relocation,
            delta: Delta::new(&command),
            received_bytes: 0,
            command,
            incoming: None,
            gathered,
            patch,
            deliveries,
            shard_length: 0,
            is_last: false,
            length: 0,
            piece_bytes: READ_LENGTH.into(),
            verify_at_source: false,
            found_damage: false,
            failures: 0,
            by_block_until: 0,
            is_batched: false,
        }))
    }

    /// Begins the staged copy.
    pub(crate) fn open(&mut self) -> Result<(), FetchError> {
        let origin = mooseng_protocol::token::origin(&self.command.token);
        let encoding = self.command.encoding.unwrap_or_default();
        let staged = StagedCopy::begin(Arc::clone(&self.chunk)).and_then(|staged| staged.with_origin(origin));
        let staged = staged.map_err(|error| self.report_failure(error.into()))?;
        self.incoming = Some(staged.with_encoding(encoding));
        self.skip_base().map_err(|error| self.report_failure(error))
    }

    /// Returns the id of the copy or shard.
    pub(crate) fn replica(&self) -> ReplicaId {
        self.chunk.id()
    }

    /// Whether writes to the chunk are blocked until the copy arrives.
    pub(crate) fn is_awaited(&self) -> bool {
        self.command.awaited
    }

    /// Returns the store index of the target disk.
    pub(crate) fn disk(&self) -> usize {
        self.store.disk_index(&self.chunk)
    }

    /// Returns the address to read from next.
    #[must_use]
    pub fn source(&self) -> &str {
        if let Some(address) = self.delta.as_ref().and_then(Delta::address) {
            return address;
        }
        if let Some(address) = self.patch.as_ref().and_then(Patches::source) {
            return address;
        }
        match self.shard_source() {
            Some(shard) => &shard.address,
            None => &self.command.source,
        }
    }

    /// Returns the shard to read next, when decoding.
    fn shard_source(&self) -> Option<&pb::PartSource> {
        self.command.parts.get(self.gathered.as_ref()?.len())
    }

    /// Returns the offset and the length to read next from each shard, when decoding.
    fn shard_range(&self) -> Option<(u64, u64)> {
        let code = self.gathered.as_ref()?.code();
        Some(if self.replica().is_full_copy() {
            // `length` counts bytes of the chunk, and each row of the chunk is one block of a shard.
            let rows = rows_per_request(code, self.read_length());
            (self.length.div_ceil(code.row_bytes()) * BLOCK_SIZE, rows * BLOCK_SIZE)
        } else {
            (self.length, self.read_length())
        })
    }

    fn read_length(&self) -> u64 {
        if self.length < self.by_block_until { BLOCK_SIZE } else { self.piece_bytes }
    }

    /// The version that the source must have.
    fn source_version(&self) -> u32 {
        // `version` is that of the result. Only a plain copy, which involves no shards and keeps its id, shares it.
        if self.command.data_parts == 0 && !self.is_clone() {
            self.command.version
        } else {
            self.command.made_of
        }
    }

    /// Builds the next read request.
    #[must_use]
    pub fn request(&self) -> pb::ReadChunkRequest {
        if let Some(request) = self.delta.as_ref().and_then(Delta::request) {
            return request;
        }
        if let Some(patch_request) = self.patch.as_ref().and_then(Patches::request) {
            return pb::ReadChunkRequest { verify: self.verify_at_source, ..patch_request };
        }
        let (offset, length) = self.shard_range().unwrap_or((self.length, self.read_length()));
        let source_encodes = self.gathered.is_none() && !self.is_clone() && self.command.data_parts != 0;
        pb::ReadChunkRequest {
            token: self.command.token.clone(),
            chunk: self.source_chunk(),
            version: self.source_version(),
            offset: u32::try_from(offset).unwrap_or(u32::MAX),
            length: u32::try_from(length).unwrap_or(u32::MAX),
            verify: self.verify_at_source,
            intact: false,
            // The source must refuse if its copy is in doubt, because the new copy would count as a good one.
            whole: true,
            part: self.shard_source().map_or(self.command.part, |shard| shard.index),
            data_parts: if source_encodes { self.command.data_parts } else { 0 },
            parity_parts: if source_encodes { self.command.parity_parts } else { 0 },
            made_length: if source_encodes { self.command.length } else { 0 },
            digests_of: Vec::new(),
        }
    }

    /// Bytes fetched so far.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the pieces rebuilt for other servers. The caller sends all of them after each [`Self::take`], including
    /// the last.
    pub fn deliveries(&mut self) -> &mut Deliveries {
        &mut self.deliveries
    }

    /// Processes a reply. Returns `true` once the copy is published, or a comparison reported. An error ends the fetch and is
    /// reported to the leader.
    pub fn take(&mut self, reply: &pb::ReadChunkReply, piece: &[u8]) -> Result<bool, FetchError> {
        let is_complete = self.take_piece(reply, piece).map_err(|error| self.report_failure(error))?;
        if is_complete {
            self.events.fetched(self.replica());
        } else {
            self.skip_base().map_err(|error| self.report_failure(error))?;
        }
        Ok(is_complete)
    }

    /// Passes a reply to the step that has requested it. Returns whether the fetch is complete.
    fn take_piece(&mut self, reply: &pb::ReadChunkReply, piece: &[u8]) -> Result<bool, FetchError> {
        if !self.delta.as_ref().is_some_and(Delta::reads_base) {
            self.received_bytes += piece.len() as u64;
        }
        if self.delta.is_some() {
            return self.take_delta(reply, piece);
        }
        if self.patch.as_ref().is_some_and(|patch| patch.source().is_some()) {
            return self.take_patch_piece(reply, piece);
        }

        let wanted = self.source_version();
        if reply.version != wanted {
            // The source is stale, or is being written under a newer lease. The result would mix two versions.
            return Err(FetchError::Version { found: reply.version, wanted });
        }
        if self.gathered.is_some() {
            return self.gather(reply, piece);
        }
        if self.is_clone() {
            return self.take_cloned(reply, piece);
        }
        self.take_copied(reply, piece)
    }

    /// Verifies and appends a piece that needs no decoding. Returns whether the copy is complete.
    fn take_copied(&mut self, reply: &pb::ReadChunkReply, piece: &[u8]) -> Result<bool, FetchError> {
        let Some(incoming) = self.incoming.as_mut() else { return Ok(true) };
        // Without this, the fetch would request the same range forever.
        if piece.is_empty() && incoming.length() < u64::from(reply.copy_length) {
            return Err(FetchError::Short);
        }
        match incoming.append(piece, &reply.checksums) {
            // The source sends its file unverified, so the damage may be on its disk or in transit. On the retry it
            // verifies the piece itself.
            Err(StoreError::DamagedOnTheWay { .. }) if !self.verify_at_source => {
                self.verify_at_source = true;
                return Ok(false);
            }
            appended => appended?,
        }

        self.verify_at_source = false;
        self.failures = 0;
        self.length = incoming.length();
        if incoming.length() < u64::from(reply.copy_length) {
            return Ok(false);
        }
        self.publish()?;
        Ok(true)
    }

    /// Publishes the complete copy, unless it waits for the rest of its batch.
    fn publish(&mut self) -> Result<(), FetchError> {
        if self.is_batched && self.incoming.as_ref().is_some_and(StagedCopy::is_in_memory) {
            return Ok(());
        }
        if let Some(fetched) = self.take_fetched() {
            self.store.publish(fetched)?;
        }
        Ok(())
    }

    /// Verifies one shard's piece of a range, and decodes the range once enough are present. Returns whether the copy is
    /// complete.
    fn gather(&mut self, reply: &pb::ReadChunkReply, piece: &[u8]) -> Result<bool, FetchError> {
        let shard = self.shard_source().ok_or(FetchError::Code)?;
        let source = convert::replica(self.source_chunk(), shard.index).map_err(|_| FetchError::Code)?;
        let Some((offset, length)) = self.shard_range() else { return Ok(true) };

        // Decoded data gets new checksums, which would vouch for any damage in the piece.
        if !checksum::matches(source, reply.offset.into(), piece, &reply.checksums) {
            if self.verify_at_source {
                return Err(StoreError::DamagedOnTheWay { part: source }.into());
            }
            self.verify_at_source = true;
            return Ok(false);
        }
        self.verify_at_source = false;
        self.shard_length = self.shard_length.max(reply.copy_length.into());

        let expected_end = (offset + length).min(reply.copy_length.into());
        let is_misplaced = !piece.is_empty() && u64::from(reply.offset) != offset;
        let ends_early =
            offset < expected_end && u64::from(reply.offset) + (piece.len() as u64) < expected_end;
        if is_misplaced || ends_early {
            return Err(FetchError::Short);
        }

        let replica = self.replica();
        let Some(gathered) = self.gathered.as_mut() else { return Ok(true) };
        gathered.add(source.index(), &piece[..piece.len().min(length as usize)]);
        if !gathered.is_complete() {
            return Ok(false);
        }

        self.failures = 0;
        self.is_last = offset + length >= self.shard_length;
        if replica.is_full_copy() {
            let span_bytes = length * u64::from(gathered.code().data());
            let decoded = gathered.decode_chunk().ok_or(FetchError::Code)?;
            self.append_span(trim_to_chunk(self.length, &decoded), span_bytes)
        } else {
            // The same pass rebuilds the shards for other servers. This server's own comes last.
            let wanted: Vec<u8> = self.deliveries.indexes().chain([replica.index()]).collect();
            let mut rebuilt = gathered.rebuild_shards(&wanted).ok_or(FetchError::Code)?;
            let own = rebuilt.pop().ok_or(FetchError::Code)?;
            self.deliveries.add(offset, rebuilt, self.is_last);
            self.append_decoded(&own)
        }
    }

    /// Appends locally decoded data. Returns `true` if the copy is complete.
    fn append_decoded(&mut self, mut decoded: &[u8]) -> Result<bool, FetchError> {
        if let Some(remainder) = self.clone_remainder().filter(|rest| *rest <= decoded.len() as u64) {
            decoded = &decoded[..remainder as usize];
            self.is_last = true;
        }
        let replica = self.replica();
        let Some(incoming) = self.incoming.as_mut() else { return Ok(true) };
        incoming.append(decoded, &checksum::of_range(replica, self.length, decoded))?;
        self.length = incoming.length();
        if self.is_last {
            self.publish()?;
        }
        Ok(self.is_last)
    }

    /// Handles a failed request. Returns whether the fetch continues, with another source or a shorter range; if not,
    /// call [`Self::source_failed`]. Only damage starts a fallback: for any other failure the leader picks a new
    /// source. A clone falls back after any failure.
    pub fn fall_back(&mut self, error: &CallError) -> bool {
        let is_damage = matches!(error, CallError::Chunk { cause: ChunkCause::Damaged, .. });
        if let Some(delta) = &mut self.delta {
            self.found_damage |= is_damage && !delta.reads_base();
            // If the delta gives up, a whole read may still succeed: only that can use parity, or combine the intact
            // blocks of damaged copies.
            let may_read_whole = self.found_damage || self.gathered.is_some();
            if delta.failed() {
                return true;
            }
            if may_read_whole {
                self.delta = None;
            }
            return may_read_whole;
        }

        self.found_damage |= is_damage;
        let is_clone = self.is_clone();
        if let Some(patch) = self.patch.as_mut().filter(|patch| patch.source().is_some()) {
            return is_clone && patch.drop_source();
        }
        if !self.found_damage && !is_clone {
            return false;
        }

        let spares = self.rotate_sources();
        self.verify_at_source = false;
        self.failures += 1;
        if self.failures <= spares {
            return true;
        }

        // All sources have failed for this range. After damage, each block may still be intact on one of them, so the
        // range is read again by block, unless that is what has just failed.
        if self.length < self.by_block_until || !self.found_damage {
            return false;
        }
        self.failures = 0;
        self.by_block_until = self.length + self.piece_bytes;
        self.gathered = self.gathered.take().map(|gathered| ShardPieces::new(gathered.code()));
        true
    }

    /// Moves the failed source to the back, so that later ranges start with one that works. Returns the number of spares.
    fn rotate_sources(&mut self) -> usize {
        let command = &mut self.command;
        match &self.gathered {
            Some(gathered) => {
                command.parts[gathered.len()..].rotate_left(1);
                command.parts.len() - usize::from(gathered.code().data())
            }
            None => {
                command.fallbacks.push(std::mem::take(&mut command.source));
                command.source = command.fallbacks.remove(0);
                command.fallbacks.len()
            }
        }
    }

    /// Ends the fetch after a timeout or an error from the source, and reports it to the leader.
    pub fn source_failed(&self, error: CallError) -> FetchError {
        self.report_failure(FetchError::Source { address: self.source().to_owned(), source: error })
    }

    fn report_failure(&self, error: FetchError) -> FetchError {
        self.report_traffic();
        report_failure(&self.events, self.replica(), self.source(), error)
    }
}

/// Returns the collector for the pieces of shards, if the command names shards as its sources.
fn shard_pieces(command: &schema::CopyChunk) -> Result<Option<ShardPieces>, FetchError> {
    if command.parts.is_empty() {
        return Ok(None);
    }
    match convert::code(command.data_parts, command.parity_parts) {
        Ok(code) if command.parts.len() >= code.data().into() => Ok(Some(ShardPieces::new(code))),
        _ => Err(FetchError::Code),
    }
}

/// Reports a failed fetch to the leader.
fn report_failure(events: &CopyEvents, replica: ReplicaId, source: &str, error: FetchError) -> FetchError {
    events.fetch_failed(replica, &FailedFetch { source: source.to_owned(), reason: error.reason() });
    error
}

impl Drop for Fetch {
    fn drop(&mut self) {
        // If no copy was published, the entry that `prepare` added to the store's index is removed again.
        self.chunk.cancel_placement();
        self.store.remove_if_gone(&self.chunk);
    }
}

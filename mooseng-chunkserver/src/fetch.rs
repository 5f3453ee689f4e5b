//! Fetches a copy or shard on the leader's command, and either stores it or reports the failure. The caller provides
//! the transport: a connection or the simulated network.
//!
//! Data that no server stores is computed. A server with a full copy encodes a shard as it sends it. Shards are decoded
//! locally, a few rows at a time, reading one server after another. The chunk's patch is then applied on top.
//!
//! A range that is damaged on one source is read from the command's spare sources. If too few can supply all of it, it
//! is fetched one block at a time.

use std::sync::Arc;

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{checksum, convert};
use mooseng_types::{BLOCK_SIZE, ChunkCause, ChunkVersion, Part};

use crate::copy_events::{CopyEvents, FailedFetch, FetchReason};
use crate::delivery::Deliveries;
use crate::erasure::{Gathered, inside, rows_at_once};
use crate::patch::Patch;
use crate::store::{Chunk, Incoming, Leaving, Store, StoreError};

/// Bytes per read request.
const READ_LENGTH: u32 = 256 << 10;
/// Seconds that a copy stays in quarantine after moving to another disk; the same as for a surplus copy.
const KEEP_S: u64 = 24 * 3600;

/// Why a copy was not fetched.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FetchError {
    /// The local store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The source failed the read.
    #[error("from {address}")]
    Source {
        /// The source's address.
        address: String,
        /// The source's error, or the transport error.
        source: CallError,
    },
    /// The source has another version, so the result would mix versions.
    #[error("the source has version {found}, wanted was {wanted}")]
    Version {
        /// The version at the source.
        found: u32,
        /// The version in the command.
        wanted: u32,
    },
    /// The source sent less data than its copy's length.
    #[error("the source sent less than it has")]
    Short,
    /// The command is invalid.
    #[error("the order names a code or parts that do not go together")]
    Code,
}

impl FetchError {
    /// Returns the reason to report to the leader.
    fn reason(&self) -> FetchReason {
        match self {
            Self::Store(StoreError::NoSpace { .. }) => FetchReason::NoSpace,
            Self::Version { found, wanted } if found < wanted => FetchReason::Older,
            Self::Store(_) | Self::Version { .. } | Self::Short | Self::Code => FetchReason::Other,
            Self::Source { source, .. } => match source {
                CallError::Transport(_) => FetchReason::Unreachable,
                CallError::Chunk { cause, .. } => match cause {
                    ChunkCause::Damaged => FetchReason::Damaged,
                    ChunkCause::Stale => FetchReason::Older,
                    ChunkCause::Stopping | ChunkCause::Silent | ChunkCause::Unreachable => {
                        FetchReason::Unreachable
                    }
                    _ => FetchReason::Other,
                },
                _ => FetchReason::Other,
            },
        }
    }
}

/// A fetch in progress. Dropping it before completion removes its files, on the dropping thread.
#[derive(Debug)]
pub struct Fetch {
    store: Arc<Store>,
    events: Arc<CopyEvents>,
    chunk: Arc<Chunk>,
    /// The copy on a draining disk that this one replaces.
    instead_of: Option<Leaving>,
    order: pb::CopyChunk,
    incoming: Option<Incoming>,
    /// Pieces gathered from shards, which are read in turn.
    gathered: Option<Gathered>,
    /// The patch to apply over the shards.
    patch: Option<Patch>,
    deliveries: Deliveries,
    /// The length of the longest shard read.
    part_length: u64,
    /// Whether the current range is the last one decoded from shards.
    is_last: bool,
    /// Bytes fetched so far.
    length: u64,
    /// The current piece failed its checksums, so the retry asks the source to verify it.
    suspicious: bool,
    /// A source has reported damage, so the spare sources are in use.
    found_damage: bool,
    /// Sources that have failed to supply the current range.
    failures: usize,
    /// Below this length, each request is for one block.
    by_block_until: u64,
}

impl Fetch {
    /// Starts fetching `part`. Returns `None`, and reports the copy again, if it is already present.
    pub(crate) fn begin(
        store: &Arc<Store>,
        events: &Arc<CopyEvents>,
        part: Part,
        order: pb::CopyChunk,
        unix_s: u64,
    ) -> Result<Option<Self>, FetchError> {
        let Some(mut fetch) = Self::prepare(store, events, part, order, unix_s)? else { return Ok(None) };
        fetch.open()?;
        Ok(Some(fetch))
    }

    /// Like [`Self::begin`], but only chooses the disk and does no I/O. Call [`Self::open`] next.
    pub(crate) fn prepare(
        store: &Arc<Store>,
        events: &Arc<CopyEvents>,
        part: Part,
        order: pb::CopyChunk,
        unix_s: u64,
    ) -> Result<Option<Self>, FetchError> {
        let deliveries =
            Deliveries::of(&order).ok_or_else(|| tell(events, part, &order.source, FetchError::Code))?;
        let mut chunk = match store.find_or_place_whole(part) {
            Ok(chunk) => chunk,
            Err(error) => return Err(tell(events, part, &order.source, error.into())),
        };
        let version = ChunkVersion::from_raw(order.version);
        let mut instead_of = None;
        if let Some((have, in_doubt)) = chunk.has(version)
            && !(order.replace && in_doubt && have == version)
        {
            if !(order.replace && have == version && chunk.is_leaving()) {
                events.remind(part, have, in_doubt);
                return Ok(None);
            }
            let old = Leaving::new(&chunk, version, unix_s.saturating_add(KEEP_S));
            let placed = old.and_then(|old| Ok((old, store.place_beside(&chunk)?)));
            let (old, beside) = placed.map_err(|error| tell(events, part, &order.source, error.into()))?;
            (instead_of, chunk) = (Some(old), beside);
        }
        let gathered = match order.parts[..] {
            [] => None,
            _ => match convert::code(order.data_parts, order.parity_parts) {
                Ok(code) if order.parts.len() >= code.data().into() => Some(Gathered::new(code)),
                _ => return Err(tell(events, part, &order.source, FetchError::Code)),
            },
        };
        let patch = order.patch.clone().filter(|_| part.is_whole()).map(Patch::new).transpose();
        let patch = patch.map_err(|_| tell(events, part, &order.source, FetchError::Code))?;
        let (store, events) = (Arc::clone(store), Arc::clone(events));
        Ok(Some(Self {
            store,
            events,
            chunk,
            instead_of,
            order,
            incoming: None,
            gathered,
            patch,
            deliveries,
            part_length: 0,
            is_last: false,
            length: 0,
            suspicious: false,
            found_damage: false,
            failures: 0,
            by_block_until: 0,
        }))
    }

    /// Creates the files.
    pub(crate) fn open(&mut self) -> Result<(), FetchError> {
        let incoming = Incoming::begin(Arc::clone(&self.chunk));
        self.incoming = Some(incoming.map_err(|error| self.tell(error.into()))?);
        Ok(())
    }

    /// Returns the id of the copy or shard.
    pub(crate) fn part(&self) -> Part {
        self.chunk.id()
    }

    /// Whether writes to the chunk are blocked until the copy arrives.
    pub(crate) fn is_awaited(&self) -> bool {
        self.order.awaited
    }

    /// Returns the store index of the target disk.
    pub(crate) fn disk(&self) -> usize {
        self.store.disk_index(&self.chunk)
    }

    /// Returns the address to read from next.
    #[must_use]
    pub fn source(&self) -> &str {
        let patch = self.patch.as_ref().and_then(Patch::source);
        patch.unwrap_or_else(|| self.part_source().map_or(&self.order.source, |part| &part.address))
    }

    /// Returns the shard to read next, when decoding.
    fn part_source(&self) -> Option<&pb::PartSource> {
        self.order.parts.get(self.gathered.as_ref()?.len())
    }

    /// Returns the next range to read from each shard, when decoding.
    fn range_of_parts(&self) -> Option<(u64, u64)> {
        let code = self.gathered.as_ref()?.code();
        let is_whole = self.part().is_whole();
        Some(if is_whole {
            let rows = rows_at_once(code, self.read_length());
            (self.length.div_ceil(code.row_bytes()) * BLOCK_SIZE, rows * BLOCK_SIZE)
        } else {
            (self.length, self.read_length())
        })
    }

    fn read_length(&self) -> u64 {
        if self.length < self.by_block_until { BLOCK_SIZE } else { READ_LENGTH.into() }
    }

    /// The version that the source must have.
    fn source_version(&self) -> u32 {
        if self.order.data_parts == 0 { self.order.version } else { self.order.made_of }
    }

    /// Builds the next read request.
    #[must_use]
    pub fn request(&self) -> pb::ReadChunkRequest {
        if let Some(of_patch) = self.patch.as_ref().and_then(Patch::request) {
            return pb::ReadChunkRequest { verify: self.suspicious, ..of_patch };
        }
        let (offset, length) = self.range_of_parts().unwrap_or((self.length, self.read_length()));
        let is_made_there = self.gathered.is_none();
        pb::ReadChunkRequest {
            token: self.order.token.clone(),
            chunk: self.order.chunk,
            version: self.source_version(),
            offset: u32::try_from(offset).unwrap_or(u32::MAX),
            length: u32::try_from(length).unwrap_or(u32::MAX),
            verify: self.suspicious,
            intact: false,
            // Data derived from a copy in doubt would be taken for good.
            whole: true,
            part: self.part_source().map_or(self.order.part, |part| part.index),
            data_parts: if is_made_there { self.order.data_parts } else { 0 },
            parity_parts: if is_made_there { self.order.parity_parts } else { 0 },
            made_length: if is_made_there { self.order.length } else { 0 },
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

    /// Processes a reply. Returns `true` once the copy is complete and published. An error ends the fetch and is
    /// reported to the leader.
    pub fn take(&mut self, reply: &pb::ReadChunkReply, piece: &[u8]) -> Result<bool, FetchError> {
        let taken = self.take_piece(reply, piece).map_err(|error| self.tell(error))?;
        if taken {
            self.events.fetched(self.part());
        }
        Ok(taken)
    }

    fn take_piece(&mut self, reply: &pb::ReadChunkReply, piece: &[u8]) -> Result<bool, FetchError> {
        if self.patch.as_ref().is_some_and(|patch| patch.source().is_some()) {
            return self.take_of_patch(reply, piece);
        }
        let (wanted, version) = (self.source_version(), self.order.version);
        if reply.version != wanted {
            // The copy is being written under a newer lease.
            return Err(FetchError::Version { found: reply.version, wanted });
        }
        if self.gathered.is_some() {
            return self.gather(reply, piece);
        }
        let Some(incoming) = self.incoming.as_mut() else { return Ok(true) };
        if piece.is_empty() && incoming.length() < u64::from(reply.copy_length) {
            return Err(FetchError::Short);
        }
        match incoming.append(piece, &reply.checksums) {
            // The source sends its file unverified, so the damage may be on its disk or in transit. On the retry it
            // verifies the piece itself.
            Err(StoreError::DamagedOnTheWay { .. }) if !self.suspicious => {
                self.suspicious = true;
                return Ok(false);
            }
            appended => appended?,
        }
        (self.suspicious, self.failures) = (false, 0);
        self.length = incoming.length();
        if incoming.length() < u64::from(reply.copy_length) {
            return Ok(false);
        }
        self.publish(version)?;
        Ok(true)
    }

    fn publish(&mut self, version: u32) -> Result<(), FetchError> {
        if let Some(incoming) = self.incoming.take() {
            match self.instead_of.take() {
                Some(old) => self.store.relocate(old, &self.chunk, incoming)?,
                None => incoming.publish(ChunkVersion::from_raw(version), self.order.replace)?,
            }
        }
        Ok(())
    }

    /// Adds one shard's piece of a range, and decodes the range once enough are present.
    fn gather(&mut self, reply: &pb::ReadChunkReply, piece: &[u8]) -> Result<bool, FetchError> {
        let asked = self.part_source().map(|part| part.index);
        let source = asked.and_then(|index| convert::part(self.order.chunk, index).ok());
        let (source, Some((from, length))) = (source.ok_or(FetchError::Code)?, self.range_of_parts()) else {
            return Ok(true);
        };
        if !checksum::matches(source, reply.offset.into(), piece, &reply.checksums) {
            if std::mem::replace(&mut self.suspicious, true) {
                return Err(StoreError::DamagedOnTheWay { part: source }.into());
            }
            return Ok(false);
        }
        self.suspicious = false;
        self.part_length = self.part_length.max(reply.copy_length.into());
        let until = (from + length).min(reply.copy_length.into());
        if !piece.is_empty() && u64::from(reply.offset) != from
            || (reply.offset as usize + piece.len()) < usize::try_from(until).unwrap_or(0) && from < until
        {
            return Err(FetchError::Short);
        }
        let (index, part) = (source.index(), self.part());
        let Some(gathered) = self.gathered.as_mut() else { return Ok(true) };
        gathered.add(index, &piece[..piece.len().min(length as usize)]);
        if !gathered.is_complete() {
            return Ok(false);
        }
        self.failures = 0;
        self.is_last = from + length >= self.part_length;
        if !part.is_whole() {
            let wanted: Vec<u8> = self.deliveries.indexes().chain([part.index()]).collect();
            let mut made = gathered.make_parts(&wanted).ok_or(FetchError::Code)?;
            let own = made.pop().ok_or(FetchError::Code)?;
            self.deliveries.add(from, made, self.is_last);
            return self.append_made(&own);
        }
        let span_bytes = length * u64::from(gathered.code().data());
        let made = gathered.make_whole().ok_or(FetchError::Code)?;
        let made = inside(self.length, &made);
        if let Some(patch) = &mut self.patch {
            self.is_last = patch.is_last(self.length + span_bytes, self.is_last);
            patch.begin(self.length, made, span_bytes);
            return self.append_patched();
        }
        self.append_made(made)
    }

    /// Processes patch data for the current span.
    fn take_of_patch(&mut self, reply: &pb::ReadChunkReply, piece: &[u8]) -> Result<bool, FetchError> {
        let Some(patch) = &mut self.patch else { return Ok(true) };
        let (wanted, part) = (patch.version(), patch.part());
        if reply.version != wanted {
            return Err(FetchError::Version { found: reply.version, wanted });
        }
        if !checksum::matches(part, reply.offset.into(), piece, &reply.checksums) {
            if std::mem::replace(&mut self.suspicious, true) {
                return Err(StoreError::DamagedOnTheWay { part }.into());
            }
            return Ok(false);
        }
        self.suspicious = false;
        if !patch.take(reply.offset, piece) {
            return Err(FetchError::Short);
        }
        self.append_patched()
    }

    /// Appends the current span once the patch is fully applied.
    fn append_patched(&mut self) -> Result<bool, FetchError> {
        match self.patch.as_mut().filter(|patch| patch.source().is_none()).map(Patch::finish) {
            Some(span) => self.append_made(&span),
            None => Ok(false),
        }
    }

    /// Appends locally decoded data. Returns `true` if the copy is complete.
    fn append_made(&mut self, made: &[u8]) -> Result<bool, FetchError> {
        let part = self.part();
        let Some(incoming) = self.incoming.as_mut() else { return Ok(true) };
        incoming.append(made, &checksum::of_range(part, self.length, made))?;
        self.length = incoming.length();
        if self.is_last {
            self.publish(self.order.version)?;
        }
        Ok(self.is_last)
    }

    /// Handles a failed request. Returns whether the fetch continues, with another source or a shorter range; if not,
    /// call [`Self::source_failed`]. Only damage starts a fallback: for any other failure the leader picks a new
    /// source.
    pub fn fall_back(&mut self, error: &CallError) -> bool {
        self.found_damage |= matches!(error, CallError::Chunk { cause: ChunkCause::Damaged, .. });
        if !self.found_damage || self.patch.as_ref().is_some_and(|patch| patch.source().is_some()) {
            return false;
        }
        // Move the source to the back so that later ranges start with one that works.
        let order = &mut self.order;
        let spares = match &self.gathered {
            Some(gathered) => {
                order.parts[gathered.len()..].rotate_left(1);
                order.parts.len() - usize::from(gathered.code().data())
            }
            None => {
                order.fallbacks.push(std::mem::take(&mut order.source));
                order.source = order.fallbacks.remove(0);
                order.fallbacks.len()
            }
        };
        self.suspicious = false;
        self.failures += 1;
        if self.failures <= spares {
            return true;
        }
        if self.length < self.by_block_until {
            return false;
        }
        (self.failures, self.by_block_until) = (0, self.length + u64::from(READ_LENGTH));
        self.gathered = self.gathered.take().map(|gathered| Gathered::new(gathered.code()));
        true
    }

    /// Ends the fetch after a timeout or an error from the source, and reports it to the leader.
    pub fn source_failed(&self, error: CallError) -> FetchError {
        self.tell(FetchError::Source { address: self.source().to_owned(), source: error })
    }

    fn tell(&self, error: FetchError) -> FetchError {
        tell(&self.events, self.part(), self.source(), error)
    }
}

/// Reports a failed fetch to the leader.
fn tell(events: &CopyEvents, part: Part, source: &str, error: FetchError) -> FetchError {
    events.not_fetched(part, &FailedFetch { source: source.to_owned(), reason: error.reason() });
    error
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.chunk.give_up_place();
        self.store.forget_if_gone(&self.chunk);
    }
}

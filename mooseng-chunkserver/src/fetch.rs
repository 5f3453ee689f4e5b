//! A copy or part that the leader wants fetched, from its order to its place on a disk or to the reason why not, which the leader hears.
//! Where the bytes come from is the caller's: a connection, or the simulator's network.
//!
//! What no server has is made: a part by a server that has a whole copy, which sends it as if it had it; anything of parts here, a few
//! rows at a time, from one server after the other. What was written over the parts since is laid over that.
//!
//! A range that one source has damaged comes from the order's spare sources. If too few can supply all of it, it is fetched one
//! block at a time.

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

/// Bytes asked for at once.
const READ_LENGTH: u32 = 256 << 10;
/// How long a copy can be restored that another one on another disk has taken the place of, in seconds: as long as one that is too much.
const KEEP_S: u64 = 24 * 3600;

/// Why a copy was not fetched.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FetchError {
    /// The store's part.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The source did not give it.
    #[error("from {address}")]
    Source {
        /// Which server that was.
        address: String,
        /// What it said, if anything.
        source: CallError,
    },
    /// What would be put together fits no version.
    #[error("the source has version {found}, wanted was {wanted}")]
    Version {
        /// The version of the copy there.
        found: u32,
        /// That of the order.
        wanted: u32,
    },
    /// The copy there ends before its end.
    #[error("the source sent less than it has")]
    Short,
    /// An order that cannot be carried out.
    #[error("the order names a code or parts that do not go together")]
    Code,
}

impl FetchError {
    /// What the leader is told.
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

/// A copy that is being fetched. Dropped before it is whole, it leaves nothing behind; files are removed by whoever drops it.
#[derive(Debug)]
pub struct Fetch {
    store: Arc<Store>,
    events: Arc<CopyEvents>,
    chunk: Arc<Chunk>,
    /// The copy on a drained disk whose place it takes.
    instead_of: Option<Leaving>,
    order: pb::CopyChunk,
    incoming: Option<Incoming>,
    /// What is made of parts, of which each has a turn.
    gathered: Option<Gathered>,
    /// What lies over the parts.
    patch: Option<Patch>,
    deliveries: Deliveries,
    /// Bytes of the longest part that was asked.
    part_length: u64,
    /// What is at hand is the last that is made of parts.
    is_last: bool,
    /// Bytes fetched so far.
    length: u64,
    /// The piece at hand did not match its checksums: the source is to look whether it is damaged there.
    suspicious: bool,
    /// A source has reported damage, so the spare sources are in use.
    found_damage: bool,
    /// Sources that have failed to supply the range at hand.
    failures: usize,
    /// Below this length, each request is for one block.
    by_block_until: u64,
}

impl Fetch {
    /// Begins what an order says, which is about `part`; `None` if the copy is here already, which the leader will hear again.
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

    /// Chooses the place, without touching a disk; [`Self::open`] comes next. Otherwise as [`Self::begin`].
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

    /// Makes the files.
    pub(crate) fn open(&mut self) -> Result<(), FetchError> {
        let incoming = Incoming::begin(Arc::clone(&self.chunk));
        self.incoming = Some(incoming.map_err(|error| self.tell(error.into()))?);
        Ok(())
    }

    /// Of what.
    pub(crate) fn part(&self) -> Part {
        self.chunk.id()
    }

    /// Whether nobody may write the chunk until the copy is there.
    pub(crate) fn is_awaited(&self) -> bool {
        self.order.awaited
    }

    /// The place of its disk among the store's.
    pub(crate) fn disk(&self) -> usize {
        self.store.disk_index(&self.chunk)
    }

    /// Whom to ask.
    #[must_use]
    pub fn source(&self) -> &str {
        let patch = self.patch.as_ref().and_then(Patch::source);
        patch.unwrap_or_else(|| self.part_source().map_or(&self.order.source, |part| &part.address))
    }

    /// The part whose turn it is, where several are needed.
    fn part_source(&self) -> Option<&pb::PartSource> {
        self.order.parts.get(self.gathered.as_ref()?.len())
    }

    /// The range of each part that is needed next, where several are.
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

    /// What to ask next.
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
            // What is made of a copy in doubt would pass for a good one.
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

    /// What is made for other servers. The caller sends all of it after each [`Self::take`], also after the last.
    pub fn deliveries(&mut self) -> &mut Deliveries {
        &mut self.deliveries
    }

    /// Takes an answer; `true` when the copy is whole and has its place. After an error there is nothing more to do; the leader
    /// hears of it.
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
            // It is being written under a newer lease.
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
            // The source sends what is in its file. Damaged there, or on the way? Asked anew, it reads the piece itself.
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

    /// Takes what one of several parts has in a range, and with the last of them makes what is wanted.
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

    /// Takes what the patch has in the span at hand.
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

    /// Appends the span at hand, once the patch is in it.
    fn append_patched(&mut self) -> Result<bool, FetchError> {
        match self.patch.as_mut().filter(|patch| patch.source().is_none()).map(Patch::finish) {
            Some(span) => self.append_made(&span),
            None => Ok(false),
        }
    }

    /// Appends what was made here; `true` if that was the last of it.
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

    /// The source has failed a request. Returns whether the fetch goes on, with another source or a shorter range; otherwise
    /// [`Self::source_failed`] comes next. Only damage starts that: for any other failure the leader picks a new source.
    pub fn fall_back(&mut self, error: &CallError) -> bool {
        self.found_damage |= matches!(error, CallError::Chunk { cause: ChunkCause::Damaged, .. });
        if !self.found_damage || self.patch.as_ref().is_some_and(|patch| patch.source().is_some()) {
            return false;
        }
        // The source goes to the end of the line, so that later ranges start with one that works.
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

    /// The source did not answer, or with an error: there is nothing more to do, and the leader hears of it.
    pub fn source_failed(&self, error: CallError) -> FetchError {
        self.tell(FetchError::Source { address: self.source().to_owned(), source: error })
    }

    fn tell(&self, error: FetchError) -> FetchError {
        tell(&self.events, self.part(), self.source(), error)
    }
}

/// Tells the leader that a fetch came to nothing.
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

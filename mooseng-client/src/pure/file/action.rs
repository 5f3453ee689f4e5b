//! The actions that a file asks the runtime to perform, and the events that report their results.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::allocation::BlockChanges;
use mooseng_types::{Attr, ByteRanges, ChunkIndex, ServerId, SetAttr};

use super::File;
use super::piece::Piece;
use crate::ClientError;
use crate::pure::chunk::{Commit, Fault, Grant, Granted, Located, Opened};
use crate::pure::lease::DelegationId;

/// Chunks that are located with one request: 1 GiB of the file.
const LOCATE_WINDOW: u32 = 16;

/// Identifies the lease of an action: the chunk and the lease number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseKey {
    /// The chunk's index in the file.
    pub index: ChunkIndex,
    pub(crate) number: u64,
}

/// An action for the runtime to perform.
#[derive(Debug)]
pub enum Action {
    /// Ask the masters for a write lease.
    Grant(LeaseKey, GrantParams),
    /// Prepare the copies for a new lease.
    Prepare(LeaseKey, Arc<Grant>, Prepare),
    /// Send a piece down the chain.
    Write(WriteJob),
    /// Make the chain adopt the lease's version with an empty write, and sync if requested.
    Adopt(SyncJob),
    /// Sync the chain.
    Sync(SyncJob),
    /// Write inline, into the metadata.
    WriteInline(InlineJob),
    /// Commit written data to the masters.
    Commit(CommitJob),
    /// Release leases that have no uncommitted data.
    ReleaseLeases(ReleaseJob),
    /// Ask the masters for chunk locations.
    Locate(LocateJob),
    /// Change the file's length and any accompanying attributes.
    SetSize(SetAttr),
}

/// Parameters of the next grant request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GrantParams {
    /// Servers to exclude, provided that a live copy remains.
    pub failed: Vec<ServerId>,
    /// Request a new version even though no server is excluded.
    pub renew: bool,
    /// No write was acknowledged under the lease, so the chunk may be recreated elsewhere.
    pub nothing_written: bool,
    /// If not 0, the chunk is new and written sequentially in pieces of this size, so it may be erasure-coded directly.
    pub piece: u32,
}

/// A step that prepares the copies for a new lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prepare {
    /// Truncate every copy to this length; data that an earlier writer left beyond it was never part of the file.
    Cut(u64),
    /// Write the content that was stored inline so far.
    Fill(Bytes),
}

/// Leases to release.
#[derive(Debug)]
pub struct ReleaseJob {
    /// The leases.
    pub leases: Vec<LeaseKey>,
    /// Whether this client holds them. If not, only the masters record them, and may refuse a concurrent change of the
    /// file until they are released.
    pub(crate) held: bool,
}

impl ReleaseJob {
    /// Returns the chunks of the leases.
    #[doc(hidden)]
    pub fn indexes(&self) -> Vec<ChunkIndex> {
        self.leases.iter().map(|key| key.index).collect()
    }
}

/// What the request of a [`WriteJob`] carries.
#[derive(Debug)]
#[doc(hidden)]
pub enum Payload<'a> {
    /// Only the length of a hole.
    Hole,
    /// Several pieces, each with its offset in the chunk.
    Extents(Vec<(u64, &'a [u8])>),
    /// One piece, with its offset in the chunk.
    Piece(u64, &'a [u8]),
}

/// A piece to be written.
#[derive(Debug)]
pub struct WriteJob {
    /// The lease.
    pub lease: LeaseKey,
    /// The lease's chain.
    pub grant: Arc<Grant>,
    /// The bytes.
    pub piece: Piece,
    /// Further pieces of the chunk for the same request, ascending. Only after
    /// [`File::gather_writes`].
    pub more: Vec<Piece>,
    /// Data acknowledged under an earlier version is not yet synced.
    pub continues: bool,
    /// A write was acknowledged under the lease, so every copy either exists or has been lost.
    pub exists: bool,
    /// Sync the chain after the write. Set only across regions ([`File::set_timers`]), or after
    /// [`File::gather_writes`].
    pub sync: bool,
    /// The number of changes that were confirmed under the lease when the write began.
    pub(crate) follows: u64,
    pub(crate) begun: Duration,
}

impl WriteJob {
    #[doc(hidden)]
    pub fn payload(&self) -> Payload<'_> {
        if self.is_hole() {
            Payload::Hole
        } else if self.more.is_empty() {
            Payload::Piece(self.offset_in_chunk(), &self.piece.data)
        } else {
            Payload::Extents(self.extents())
        }
    }

    /// Returns the piece's offset in the chunk.
    #[must_use]
    pub fn offset_in_chunk(&self) -> u64 {
        self.piece.offset - self.lease.index.start()
    }

    /// Returns all pieces of the request.
    pub fn pieces(&self) -> impl Iterator<Item = &Piece> {
        std::iter::once(&self.piece).chain(&self.more)
    }

    /// Returns the offset in the chunk and the data of each piece.
    #[must_use]
    pub fn extents(&self) -> Vec<(u64, &[u8])> {
        self.pieces().map(|piece| (piece.offset - self.lease.index.start(), &piece.data[..])).collect()
    }

    /// Whether the piece is zeros that the copies need not store. Writing them like any data is correct too.
    #[must_use]
    pub fn is_hole(&self) -> bool {
        self.piece.is_hole && self.grant.parts.is_none()
    }
}

/// A chain to be synced.
#[derive(Debug)]
pub struct SyncJob {
    /// The lease.
    pub lease: LeaseKey,
    /// The lease's chain.
    pub grant: Arc<Grant>,
    /// As in [`WriteJob::continues`].
    pub continues: bool,
    /// As in [`WriteJob::exists`].
    pub exists: bool,
    /// Whether to sync to disk; otherwise only the version is adopted.
    pub durable: bool,
    /// The number of changes that were confirmed under the lease when the sync began, which it covers.
    pub(crate) covers: u64,
    /// For a patch, the ranges that the sync covers.
    pub(crate) written: ByteRanges,
    pub(crate) begun: Duration,
}

/// An inline write.
#[derive(Debug)]
pub struct InlineJob {
    /// The data, and its offset unless it is appended.
    pub piece: Piece,
    /// Append at the current end of the file; the number identifies the append.
    pub append: Option<u64>,
}

/// A commit, and what it covers.
#[derive(Debug)]
pub struct CommitJob {
    /// The commit to send to the masters.
    pub commit: Commit,
    /// The lease of each chunk of the commit, and the number of its last change that the commit covers.
    pub(crate) leases: Vec<(LeaseKey, u64)>,
    /// The block changes of each chunk of the commit.
    pub(crate) blocks: Vec<BlockChanges>,
    /// Whether this is the final commit, which includes size and time.
    pub(crate) is_final: bool,
    /// The lease whose chunk the commit should make an open tail, and the delegation that was held before it. While a
    /// tail is open, only its copies record the file's length (docs/design/synced-appends.md).
    pub(crate) tail: Option<(LeaseKey, DelegationId)>,
    /// To be set from the reply. While it is unset, every `fdatasync` of an append commits.
    pub is_tail_open: bool,
}

/// A request for chunk locations.
#[derive(Debug)]
pub struct LocateJob {
    /// The first chunk.
    pub first: ChunkIndex,
    /// The number of chunks.
    pub count: u32,
    /// The location generation at request time; a reply from before the last change is ignored.
    pub(crate) request_stamp: u64,
}

impl LocateJob {
    /// Creates the request for the window of chunks that includes `index`.
    pub(crate) fn around(file: &File, index: ChunkIndex) -> Self {
        let first = ChunkIndex::from_raw(index.raw() - index.raw() % LOCATE_WINDOW);
        Self { first, count: LOCATE_WINDOW, request_stamp: file.content.location_generation() }
    }
}

/// The result of an action, with the masters' reply and the time of the request (see
/// [`File::apply_attr`]).
#[derive(Debug)]
pub enum Event<A = Attr> {
    /// The result of [`Action::Grant`].
    Granted(LeaseKey, Result<Granted<A>, ClientError>),
    /// The result of [`Action::Prepare`].
    Prepared(LeaseKey, Arc<Grant>, Result<(), Fault>),
    /// The result of [`Action::Write`].
    Wrote(WriteJob, Result<(), Fault>),
    /// The result of [`Action::Adopt`] and [`Action::Sync`].
    Synced(SyncJob, Result<(), Fault>),
    /// The result of [`Action::WriteInline`].
    WroteInline(InlineJob, Result<A, ClientError>),
    /// The result of [`Action::Commit`].
    Committed(CommitJob, Result<A, ClientError>),
    /// The result of [`Action::ReleaseLeases`].
    Released(ReleaseJob, Result<(), ClientError>),
    /// The result of [`Action::Locate`].
    Located(LocateJob, Result<(Opened<A>, Vec<Located>), ClientError>),
    /// The result of [`Action::SetSize`].
    SizeSet(Result<A, ClientError>),
}

/// The time of an event, by the clock and by the client's stamp counter.
#[derive(Debug, Clone, Copy)]
pub struct EventTime {
    /// The monotonic time.
    pub now: Duration,
    /// The stamp taken before the action.
    pub asked: u64,
    /// The stamp taken after the action.
    pub told: u64,
}

impl EventTime {
    /// Creates the time of an event from the stamps taken before and after its action.
    pub fn new(now: Duration, request_stamp: u64, reply_stamp: u64) -> Self {
        Self { now, asked: request_stamp, told: reply_stamp }
    }

    pub(super) fn request_stamp(self) -> u64 {
        self.asked
    }

    pub(super) fn reply_stamp(self) -> u64 {
        self.told
    }
}

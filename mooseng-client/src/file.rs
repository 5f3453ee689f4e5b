//! The state machine of one file. Pure: no sockets, threads, locks or clocks.
//!
//! Programs read and write the file. An operation that needs servers (flush, sync, lease release, truncate, append,
//! read) repeatedly asks for the next step, performs it and reports the result:
//!
//! ```text
//! loop {
//!     match operation.next(&mut file, now) {
//!         Step::Do(action) => { let event = edge.carry_out(action); file.happened(event, now)?; }
//!         Step::Wait(until) => /* something of this file is under way elsewhere */,
//!         Step::Done(result) => return result,
//!     }
//! }
//! ```
//!
//! Several operations may run at once. Each action is issued to one of them, and a step depends on the outstanding
//! work, not on which operation started it. A mount's threads therefore do the work of their own callers, and the
//! simulator runs the same code.

pub(crate) mod ahead;
mod append;
pub(crate) mod buffer;
mod content;
mod event;
mod fence;
mod flush;
mod give_back;
mod lease;
pub(crate) mod losses;
mod open;
mod pace;
pub(crate) mod part;
mod patch;
mod pieces;
mod read;
mod split;
mod steps;
mod stripe;
mod trouble;
mod truncate;
mod write_back;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::BufferPool;
use mooseng_types::{Attr, ByteRanges, ChunkCause, ChunkIndex, INLINE_MAX, InodeId, SetAttr, TimeNs};

use crate::ClientError;
use crate::chunk::{Commit, Fault, Grant, Granted, Located, Opened};

pub use append::{Append, Appended};
pub use buffer::Piece;
pub use content::{Layout, Pages};
pub use event::At;
pub use flush::{Flush, SendFull};
pub use give_back::GiveBack;
pub use lease::{Prepare, Wish};
pub use losses::{KeptLosses, Occasion, Told};
pub use open::Explained;
pub use pace::Pace;
pub use part::{Ask, PartAnswer, PartRead, PartStep};
pub use read::{Plan, ReadStep, Source, Span};
pub use split::Split;
pub use truncate::Truncate;
pub use write_back::WriteBack;

use buffer::WriteBuffer;
use content::Content;
use fence::Fence;
use lease::Lease;
use losses::Losses;
use trouble::Trouble;

/// An operation on a file that takes several actions.
pub trait Operation {
    /// The result type.
    type Output;

    /// Returns the next step.
    fn next(&mut self, file: &mut File, now: Duration) -> Step<Self::Output>;

    /// Unblocks other operations that wait for this one. Called when it ends early.
    fn abandon(&mut self, _file: &mut File) {}
}

/// The next step of an operation.
#[derive(Debug)]
pub enum Step<T> {
    /// Perform this action and report the result to the file.
    Do(Action),
    /// Poll again when the file changes, or at this time at the latest.
    Wait(Option<Duration>),
    /// The operation has completed or failed.
    Done(Result<T, ClientError>),
}

/// Identifies the lease of an action: the chunk and the lease number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseKey {
    /// The chunk's index in the file.
    pub index: ChunkIndex,
    number: u64,
}

/// An action for the runtime to perform.
#[derive(Debug)]
pub enum Action {
    /// Ask the masters for a write lease.
    Grant(LeaseKey, Wish),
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

/// Leases to release.
#[derive(Debug)]
pub struct ReleaseJob {
    /// The leases.
    pub leases: Vec<LeaseKey>,
    /// Whether this client holds them. If not, only the masters record them, and may refuse a concurrent change of the
    /// file until they are released.
    pub(super) held: bool,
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
    /// Data acknowledged under an earlier version is not yet synced.
    pub continues: bool,
    /// A write was acknowledged under the lease, so every copy either exists or has been lost.
    pub exists: bool,
    begun: Duration,
}

impl WriteJob {
    /// Returns the piece's offset in the chunk.
    #[must_use]
    pub fn offset_in_chunk(&self) -> u64 {
        self.piece.offset - self.lease.index.start()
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
    covers: u64,
    /// For a patch, the ranges that the sync covers.
    written: ByteRanges,
    begun: Duration,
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
    leases: Vec<(LeaseKey, u64)>,
    /// Whether this is the final commit, which includes size and time.
    whole: bool,
}

/// A request for chunk locations.
#[derive(Debug)]
pub struct LocateJob {
    /// The first chunk.
    pub first: ChunkIndex,
    /// The number of chunks.
    pub count: u32,
    /// The location generation at request time; a reply from before the last change is ignored.
    asked: u64,
}

/// The result of an action, with the masters' reply and the time of the request (see [`File::learn`]).
#[derive(Debug)]
pub enum Event {
    /// The result of [`Action::Grant`].
    Granted(LeaseKey, Result<Granted, ClientError>),
    /// The result of [`Action::Prepare`].
    Prepared(LeaseKey, Arc<Grant>, Result<(), Fault>),
    /// The result of [`Action::Write`].
    Wrote(WriteJob, Result<(), Fault>),
    /// The result of [`Action::Adopt`] and [`Action::Sync`].
    Synced(SyncJob, Result<(), Fault>),
    /// The result of [`Action::WriteInline`].
    WroteInline(InlineJob, Result<Attr, ClientError>),
    /// The result of [`Action::Commit`].
    Committed(CommitJob, Result<Attr, ClientError>),
    /// The result of [`Action::ReleaseLeases`].
    Released(ReleaseJob, Result<(), ClientError>),
    /// The result of [`Action::Locate`].
    Located(LocateJob, Result<(Opened, Vec<Located>), ClientError>),
    /// The result of [`Action::SetSize`].
    SizeSet(Result<Attr, ClientError>),
}

/// The mount options that affect a file.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// How long an operation is retried.
    pub patience: Duration,
    /// Whether `fsync` syncs to disk.
    pub durable: bool,
    /// A new chunk that starts with this many bytes at once may be erasure-coded directly.
    pub parts_from: usize,
}

/// The client's state of one file.
#[derive(Debug)]
pub struct File {
    id: InodeId,
    rules: Rules,
    content: Content,
    /// The file size that local programs see.
    size: u64,
    /// The time of the last uncommitted local write.
    mtime: Option<TimeNs>,
    /// The highest end offset that chunkservers have acknowledged since the last commit.
    landed: u64,
    buffer: WriteBuffer,
    leases: BTreeMap<ChunkIndex, Lease>,
    leases_made: u64,
    /// Failure history of released leases, so that a prompt new request inherits the time already waited.
    troubles: BTreeMap<ChunkIndex, Trouble>,
    /// The number of chunks abandoned because no copy was writable, and the latest of them.
    given_up: (u64, Option<(ChunkIndex, ChunkCause)>),
    losses: Losses,
    /// A content change (commit, inline write or resize) is in flight to the masters. Only one runs at a time.
    changing: bool,
    /// The change is an inline write, which the masters refuse while any client has a lease on chunk 0.
    writing_inline: bool,
    /// A resize is in progress; no new work starts.
    resizing: bool,
    /// Attributes received during a local change that may explain them, with their request and reply stamps.
    unexplained: Option<(Attr, u64, u64)>,
    appends: u64,
    /// Offsets that the masters assigned to appends, until their callers collect them.
    placed: BTreeMap<u64, u64>,
    /// Maximum number of chunks per commit; 1 while searching for a lost lease.
    commit_width: usize,
    session: u64,
    fence: Fence,
    /// When each chunk received its oldest write that is not yet committed and synced.
    dirty_since: BTreeMap<ChunkIndex, Duration>,
    /// Whether every erasure-coded chunk has been filled completely since the file was empty.
    streams: bool,
    /// The first content of a small file is written only if no other client has written before.
    is_guarded: bool,
    /// Whether something has changed that other operations may wait for.
    news: bool,
}

impl File {
    /// Creates a file with no cached state. `seed` identifies its content in the piece cache and must differ for each
    /// `File` of one inode; `session` counts the sessions that the client has lost.
    #[must_use]
    pub fn new(id: InodeId, rules: Rules, seed: u32, session: u64) -> Self {
        Self {
            id,
            rules,
            content: Content::new(seed),
            size: 0,
            mtime: None,
            landed: 0,
            buffer: WriteBuffer::default(),
            leases: BTreeMap::new(),
            leases_made: 0,
            troubles: BTreeMap::new(),
            given_up: (0, None),
            losses: Losses::default(),
            changing: false,
            writing_inline: false,
            resizing: false,
            unexplained: None,
            appends: 0,
            placed: BTreeMap::new(),
            commit_width: mooseng_protocol::limits::COMMIT_MAX,
            session,
            fence: Fence::default(),
            dirty_since: BTreeMap::new(),
            streams: true,
            is_guarded: false,
            news: false,
        }
    }

    /// Marks the file as new. The executor of [`Action::WriteInline`] must ensure that its first content overwrites no
    /// other client's, so it may be written under another session.
    pub fn guard(&mut self) {
        self.is_guarded = true;
    }

    /// Sets the pool for write buffers.
    pub fn grow_in(&mut self, pool: Arc<BufferPool>) {
        self.buffer.grow_in(pool);
    }

    /// Returns the inode number.
    #[must_use]
    pub fn id(&self) -> InodeId {
        self.id
    }

    /// Returns the file size that local programs see.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Bytes in the write buffer.
    #[must_use]
    pub fn buffered(&self) -> usize {
        self.buffer.bytes()
    }

    /// Returns the content's key in the piece cache, or `None` while the file is dirty.
    #[must_use]
    pub fn cache_key(&self) -> Option<u64> {
        self.is_clean().then(|| self.content.cache_key())
    }

    /// Whether all local changes are committed.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.buffer.is_empty() && self.mtime.is_none() && !self.leases.values().any(Lease::is_uncommitted)
    }

    /// Whether a flush has work: dirty data, or, for a handle that `wrote`, checking that data committed in the
    /// background is still there.
    #[must_use]
    pub fn owes_flush(&self, wrote: bool) -> bool {
        !self.is_clean() || (wrote && self.leases.values().any(Lease::is_unsynced))
    }

    /// Whether the file has leases or dirty data.
    #[must_use]
    pub fn holds_anything(&self) -> bool {
        !self.is_clean() || !self.leases.is_empty()
    }

    /// Whether no lease is held or requested for this chunk.
    #[must_use]
    pub fn has_no_lease(&self, index: ChunkIndex) -> bool {
        !self.leases.contains_key(&index)
    }

    /// Whether the masters have assigned servers to some chunk.
    #[must_use]
    pub fn has_servers(&self) -> bool {
        self.leases.values().any(|lease| lease.grant.is_some())
    }

    /// Whether the file can be evicted without losing anything except unreported errors ([`KeptLosses`]).
    #[must_use]
    pub fn may_be_forgotten(&self) -> bool {
        !self.holds_anything() && !self.changing && !self.resizing
    }

    /// Whether something that other operations may wait for has changed since the last call. A step that only waits is
    /// not a change; otherwise waiters would wake each other forever.
    pub fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.news)
    }

    /// Whether a write-back error has not been reported by any sync or close.
    #[must_use]
    pub fn has_untold_losses(&self) -> bool {
        self.losses.are_untold()
    }

    /// Takes the last write-back error that neither a program nor an earlier call has received.
    pub fn take_unreported_loss(&mut self) -> Option<ClientError> {
        self.losses.take_unreported()
    }

    /// The write-back error because of which the file lacks data, until `fsync` has reported it or the file is emptied.
    #[must_use]
    pub fn damage(&self) -> Option<ClientError> {
        self.losses.damage()
    }

    /// Whether all written data is committed and, if `fsync` syncs to disk, synced.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.is_clean() && !(self.rules.durable && self.leases.values().any(Lease::is_unsynced))
    }

    /// Whether the last request for some chunk failed and is waiting to be retried.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.leases.values().any(|lease| lease.trouble.since.is_some())
    }

    /// Whether a full piece waits to be sent in the background.
    #[must_use]
    pub fn has_full_piece(&self) -> bool {
        !self.buffer.waiting_chunks(buffer::Take::Full).is_empty()
    }

    /// Returns the initial error cursor for a new open file.
    #[must_use]
    pub fn begin_told(&self) -> Told {
        self.losses.begin()
    }

    /// Returns a write-back error that `told` has not seen yet.
    pub fn tell(&mut self, told: &mut Told, occasion: Occasion) -> Result<(), ClientError> {
        self.losses.tell(told, occasion)
    }

    /// Returns the last write-back error and the error count, at most once a second.
    pub fn take_log(&mut self, now: Duration) -> Option<(&ClientError, u64)> {
        self.losses.take_log(now)
    }

    /// Buffers a write. Returns whether a full piece is now ready to send.
    pub fn write(&mut self, offset: u64, data: &[u8], mtime: TimeNs) -> bool {
        self.take_in(offset, data, mtime, false)
    }

    fn take_in(&mut self, offset: u64, data: &[u8], mtime: TimeNs, appended: bool) -> bool {
        if self.buffer.is_empty() {
            self.fence.dirtied(self.content.others());
        }
        let full = self.buffer.write(offset, data, appended);
        self.size = self.size.max(offset + data.len() as u64);
        self.mtime = Some(mtime);
        self.content.touch();
        full
    }

    /// Sets the mtime that the pending commit will send, when a program sets it after writing.
    pub fn set_mtime(&mut self, mtime: TimeNs) {
        self.mtime = self.mtime.map(|_| mtime);
    }

    /// Whether other clients still see the file as created: no written data has left this client.
    #[must_use]
    pub fn is_untold(&self) -> bool {
        let is_new = self.content.attr().is_some_and(|attr| attr.content_version == 0);
        is_new && self.leases.is_empty() && !self.changing && !self.resizing && !self.buffer.is_sending()
    }

    /// Takes the dirty data as an [`Action::WriteInline`] job if it fits inline, to be saved in a batch with other
    /// files.
    pub fn begin_inline(&mut self) -> Option<InlineJob> {
        match self.inline_step(self.buffer.last_write()) {
            steps::Brought::Do(Action::WriteInline(job)) => Some(job),
            _ => None,
        }
    }

    /// Whether all dirty data will be stored inline.
    #[must_use]
    pub fn goes_inline(&self) -> bool {
        !self.buffer.is_empty() && self.is_small()
    }

    fn lease(&mut self, key: LeaseKey) -> Option<&mut Lease> {
        self.leases.get_mut(&key.index).filter(|lease| lease.number == key.number)
    }

    fn lease_of(&mut self, index: ChunkIndex) -> &mut Lease {
        let number = &mut self.leases_made;
        self.leases.entry(index).or_insert_with(|| {
            *number += 1;
            Lease::new(*number)
        })
    }

    /// Whether the whole file is, or will be, stored inline.
    fn is_small(&self) -> bool {
        self.size <= INLINE_MAX && self.content.may_be_inline() && self.leases.is_empty()
    }

    /// Returns the inline content as stored in the metadata.
    fn inline(&self) -> Option<&Bytes> {
        self.content.inline()
    }
}

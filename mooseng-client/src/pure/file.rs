//! The state machine of one file. Pure: no sockets, threads, locks or clocks.
//!
//! Programs read and write the file. An operation that needs servers (flush, sync, lease release, truncate, append,
//! read) repeatedly asks for the next step, performs it and reports the result:
//!
//! ```text
//! loop {
//!     match operation.next(&mut file, now) {
//!         Step::Do(action) => { let event = runtime.execute(action); file.apply_event(event, now)?; }
//!         Step::Wait(until) => /* another operation is working on this file */,
//!         Step::Done(result) => return result,
//!     }
//! }
//! ```
//!
//! Several operations may run at once. Each action is issued to one of them, and a step depends on the outstanding
//! work, not on which operation started it. A mount's threads therefore do the work of their own callers, and the
//! simulator runs the same code.

mod action;
mod attrs;
mod content;
pub(crate) mod erasure;
mod event;
mod open;
pub(crate) mod page_version;
pub(crate) mod piece;
pub(crate) mod plan;
pub(crate) mod read;
pub(crate) mod seek;
pub(crate) mod write;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::BufferPool;
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{Attributes, ChunkCause, ChunkIndex, INLINE_MAX, InodeId, TimeNs, invariant};

#[doc(hidden)]
pub use self::action::Payload;
pub use self::action::{
    Action, CommitJob, Event, EventTime, GrantParams, InlineJob, LeaseKey, LocateJob, Prepare, ReleaseJob,
    SyncJob, WriteJob,
};
use self::content::Content;
pub use self::content::{Layout, Pages};
pub use self::erasure::split::Split;
use self::write::buffer::{Take, WriteBuffer};
use self::write::failures::FailureHistory;
use self::write::fence::Fence;
use self::write::lease::WriteLease;
use self::write::losses::Losses;
use self::write::overwrite::Overwrites;
use self::write::steps::{Progress, send};
use crate::ClientError;
use crate::pure::rpc::Timers;

pub use self::open::AwaitChange;
pub use self::piece::Piece;
pub use self::plan::Plan;
pub use self::plan::Source;
pub use self::plan::Span;
pub use self::read::ReadStep;
pub use self::read::hedge::HedgePolicy;
pub use self::read::range::{RangeRead, RangeStep};
pub use self::read::request::{ReadReply, ReadRequest};
pub use self::seek::DataMap;
pub use self::write::append::{Append, Appended};
pub use self::write::expiry::WriteBack;
pub(crate) use self::write::flush::SendAhead;
pub use self::write::flush::{Flush, SendFull};
pub use self::write::lease::ChainReport;
pub use self::write::losses::{ErrorCursor, KeptLosses, Syscall};
pub use self::write::packed::{PackedJob, SmallKind, SmallOutcome};
pub use self::write::punch::{PauseWrites, Punch};
pub use self::write::release::LeaseRelease;
#[doc(hidden)]
pub use self::write::small::{STORE_TRIES, SmallContent};
pub use self::write::truncate::Truncate;

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::compat::aliases::{
    Ask, At, Explained, GiveBack, Occasion, Pace, PartAnswer, PartRead, PartStep, Rules, Told, Wish,
};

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

/// The mount options that affect a file.
#[derive(Debug, Clone, Copy)]
pub struct FileOptions {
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
    options: FileOptions,
    timers: Timers,
    content: Content,
    /// The last map of the committed data, which may be outdated.
    data_map: Option<Arc<DataMap>>,
    /// The file size that local programs see.
    size: u64,
    /// The time of the last uncommitted local write.
    mtime: Option<TimeNs>,
    /// The highest end offset that chunkservers have acknowledged since the last commit.
    acked_end: u64,
    buffer: WriteBuffer,
    /// The dirty data that a truncation in progress has discarded. Reads see it until the length has changed.
    cut_off: Vec<Piece>,
    leases: BTreeMap<ChunkIndex, WriteLease>,
    lease_count: u64,
    /// Failure history of released leases, so that a prompt new request inherits the time already waited.
    past_failures: BTreeMap<ChunkIndex, FailureHistory>,
    /// The number of chunks abandoned because no copy was writable, and the latest of them.
    given_up: (u64, Option<(ChunkIndex, ChunkCause)>),
    losses: Losses,
    /// A content change (commit, inline write or resize) is in flight to the masters. Only one runs at a time.
    changing: bool,
    /// The change in flight is an inline or packed write, which the masters refuse while any client has a lease on
    /// chunk 0.
    writing_inline: bool,
    /// The change releases leases. Another client may change their chunks before its reply has arrived.
    releasing: bool,
    /// A resize is in progress; no new work starts.
    resizing: bool,
    /// Attributes received during a local change that may explain them, with their request and reply stamps.
    deferred_reply: Option<(Attributes, u64, u64)>,
    /// The number of the last append whose offset the masters choose; the key in `placed`.
    appends: u64,
    /// Offsets that the masters assigned to appends, until their callers collect them.
    placed: BTreeMap<u64, u64>,
    /// Until when the rest of the last append's record may follow.
    rest_due: Option<Duration>,
    /// Maximum number of chunks per commit; 1 while searching for a lost lease.
    commit_width: usize,
    /// How many sessions the client had lost when the file last checked.
    session: u64,
    /// Keeps dirty data from overwriting another client's later writes, after a close or a lapse of the session.
    fence: Fence,
    /// When each chunk received its oldest write that is not yet committed and synced.
    dirty_since: BTreeMap<ChunkIndex, Duration>,
    /// Whether every erasure-coded chunk has been filled completely since the file was empty.
    streams: bool,
    /// The first content of a small file is written only if no other client has written before.
    is_guarded: bool,
    /// See [`File::gather_writes`].
    gathers: bool,
    overwrites: Overwrites,
    /// No commit of a packed chunk has failed.
    may_pack: bool,
    /// Whether something has changed that other operations may wait for.
    wakeup: bool,
}

impl File {
    /// Creates a file with no cached state. `seed` identifies its content in the piece cache and must differ for each
    /// `File` of one inode; `session` counts the sessions that the client has lost.
    #[must_use]
    pub fn new(id: InodeId, options: FileOptions, seed: u32, session: u64) -> Self {
        Self {
            id,
            options,
            timers: Timers::default(),
            content: Content::new(seed),
            data_map: None,
            size: 0,
            mtime: None,
            acked_end: 0,
            buffer: WriteBuffer::default(),
            cut_off: Vec::new(),
            leases: BTreeMap::new(),
            lease_count: 0,
            past_failures: BTreeMap::new(),
            given_up: (0, None),
            losses: Losses::default(),
            changing: false,
            writing_inline: false,
            resizing: false,
            releasing: false,
            deferred_reply: None,
            appends: 0,
            placed: BTreeMap::new(),
            rest_due: None,
            commit_width: mooseng_protocol::limits::COMMIT_MAX,
            session,
            fence: Fence::default(),
            dirty_since: BTreeMap::new(),
            streams: true,
            is_guarded: false,
            gathers: false,
            overwrites: Overwrites::default(),
            may_pack: true,
            wakeup: false,
        }
    }

    /// Marks the file as new. The executor of [`Action::WriteInline`] must ensure that its first content overwrites no
    /// other client's, so it may be written under another session.
    pub fn guard(&mut self) {
        self.is_guarded = true;
    }

    /// Adapts to the cluster's round-trip time. Across regions, the executor must honour [`WriteJob::sync`].
    pub fn set_timers(&mut self, timers: Timers) {
        self.timers = timers;
        for lease in self.leases.values_mut() {
            lease.timers = timers;
        }
    }

    /// Sets the pool for write buffers.
    pub fn set_buffer_pool(&mut self, pool: Arc<BufferPool>) {
        self.buffer.set_buffer_pool(pool);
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

    /// Returns the number of separate ranges that wait in the write buffer.
    pub(crate) fn buffered_extents(&self) -> usize {
        self.buffer.extents()
    }

    /// Returns the content's key in the piece cache, or `None` while the file is dirty.
    #[must_use]
    pub fn cache_key(&self) -> Option<u64> {
        self.is_clean().then(|| self.content.cache_key())
    }

    /// Returns the key and the length of the file's prefix that may be cached: all of a clean file, and otherwise the
    /// part that local changes have left alone. Appends change neither that part nor its key.
    pub(crate) fn cacheable(&self) -> (u64, u64) {
        let (key, unchanged) = self.content.prefix();
        (key, if self.is_clean() && self.cut_off.is_empty() { self.size } else { unchanged.min(self.size) })
    }

    /// Whether all local changes are committed.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.buffer.is_empty()
            && self.mtime.is_none()
            && !self.leases.values().any(WriteLease::is_uncommitted)
    }

    /// Whether a flush has work: dirty data, or, for a handle that `wrote`, checking that data committed in the
    /// background is still there.
    #[must_use]
    pub fn owes_flush(&self, wrote: bool) -> bool {
        !self.is_clean() || (wrote && self.leases.values().any(WriteLease::is_unsynced))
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
    pub fn is_evictable(&self) -> bool {
        !self.holds_anything() && !self.changing && !self.resizing
    }

    /// Whether something that other operations may wait for has changed since the last call. A step that only waits is
    /// not a change; otherwise waiters would wake each other forever.
    pub fn take_wakeup(&mut self) -> bool {
        std::mem::take(&mut self.wakeup)
    }

    /// Whether a write-back error has not been reported by any sync or close.
    #[must_use]
    pub fn has_unreported_losses(&self) -> bool {
        self.losses.are_unreported()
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
        self.is_clean() && !(self.options.durable && self.leases.values().any(WriteLease::is_unsynced))
    }

    /// Whether the last request for some chunk failed and is waiting to be retried.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.leases.values().any(|lease| lease.failures.since.is_some())
    }

    /// Whether a full piece waits to be sent in the background.
    #[must_use]
    pub fn has_full_piece(&self) -> bool {
        !self.buffer.waiting_chunks(Take::Full).is_empty()
    }

    /// Whether background threads are sending data, or are about to, and nothing has failed.
    pub(crate) fn is_streaming(&self) -> bool {
        (self.buffer.is_sending() || self.has_full_piece()) && !self.is_stalled()
    }

    /// Returns the initial error cursor for a new open file.
    #[must_use]
    pub fn error_cursor(&self) -> ErrorCursor {
        self.losses.begin()
    }

    /// Returns a write-back error that `cursor` has not seen yet.
    pub fn report_error(&mut self, cursor: &mut ErrorCursor, syscall: Syscall) -> Result<(), ClientError> {
        self.losses.report_error(cursor, syscall)
    }

    /// Returns the last write-back error and the error count, at most once a second.
    pub fn take_log(&mut self, now: Duration) -> Option<(&ClientError, u64)> {
        self.losses.take_log(now)
    }

    /// Buffers a write. Returns whether a full piece is now ready to send.
    pub fn write(&mut self, offset: u64, data: &[u8], mtime: TimeNs) -> bool {
        self.accept(offset, data, mtime, false)
    }

    /// Buffers a write or an append. Returns whether a full piece is now ready to send.
    fn accept(&mut self, offset: u64, data: &[u8], mtime: TimeNs, is_append: bool) -> bool {
        // The fence later compares this count, to find out whether the data would overwrite another client's.
        if self.buffer.is_empty() {
            self.fence.dirtied(self.content.foreign_changes());
        }
        // Pieces cached for reading stay valid only if the write lies beyond the end.
        if offset >= self.size {
            self.content.appended(self.size, self.is_clean());
        } else {
            self.content.touch();
        }
        self.cut_off.clear();

        let has_full_piece = self.buffer.write(offset, data, is_append);
        self.size = self.size.max(offset + data.len() as u64);
        self.mtime = Some(mtime);
        has_full_piece
    }

    /// Sets the mtime that the pending commit will send, when a program sets it after writing. Does nothing without
    /// uncommitted writes.
    pub fn set_mtime(&mut self, mtime: TimeNs) {
        self.mtime = self.mtime.map(|_| mtime);
    }

    /// Whether other clients still see the file as created: no written data has left this client.
    #[must_use]
    pub fn is_unpublished(&self) -> bool {
        let is_new = self.content.attr().is_some_and(|attr| attr.content_version == 0);
        is_new && self.leases.is_empty() && !self.changing && !self.resizing && !self.buffer.is_sending()
    }

    /// Takes the dirty data as an [`Action::WriteInline`] job if it fits inline, to be saved in a batch with other
    /// files.
    pub fn begin_inline(&mut self) -> Option<InlineJob> {
        match send::inline_step(self, self.buffer.last_write()) {
            Progress::Do(Action::WriteInline(job)) => Some(job),
            _ => None,
        }
    }

    /// Whether all dirty data will be stored inline.
    #[must_use]
    pub fn fits_inline(&self) -> bool {
        !self.buffer.is_empty() && self.is_small()
    }

    /// Returns this lease, unless it has ended.
    fn lease(&mut self, key: LeaseKey) -> Option<&mut WriteLease> {
        self.leases.get_mut(&key.index).filter(|lease| lease.number == key.number)
    }

    /// Records the end of a request under a lease.
    fn end_request(&mut self, key: LeaseKey) -> Option<&mut WriteLease> {
        let lease = self.lease(key)?;
        lease.requests_in_flight = lease.requests_in_flight.saturating_sub(1);
        Some(lease)
    }

    /// Returns the lease of a chunk, which is created without a grant if there is none.
    fn lease_of(&mut self, index: ChunkIndex) -> &mut WriteLease {
        let number = &mut self.lease_count;
        let timers = self.timers;
        self.leases.entry(index).or_insert_with(|| {
            *number += 1;
            let mut lease = WriteLease::new(*number);
            lease.timers = timers;
            lease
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

impl Validate for File {
    fn validate(&self) -> Result<(), Violation> {
        invariant!(self.changing || !self.writing_inline, "an inline write does not exclude other changes");
        self.buffer.validate()?;
        for lease in self.leases.values() {
            invariant!(lease.number <= self.lease_count, "lease number {} will be used again", lease.number);
            lease.validate()?;
        }
        Ok(())
    }
}

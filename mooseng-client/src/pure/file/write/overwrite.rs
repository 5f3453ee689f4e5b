//! `fdatasync` without a commit (docs/design/small-files.md and synced-appends.md). Pure.
//!
//! A commit does three things for the data: it publishes the lease's version, it extends the file and its allocated
//! blocks, and it raises the content version, which invalidates other clients' caches. An overwrite under a committed
//! version needs only the last. One commit under a delegation does that for as long as the delegation lasts, because no
//! other client can learn the new content version without recalling it. An append also needs an *open tail*: the
//! masters then know that the last chunk may be longer than committed, and can recover its length from the copies.
//!
//! The commit is only deferred. The lease counts as uncommitted, so every other flush and its release include it.

use std::time::Duration;

use mooseng_types::ChunkIndex;

use super::flush::Flush;
use super::lease::WriteLease;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::{CommitJob, File, LeaseKey};
use crate::pure::lease::DelegationId;

/// A delegation pays off only if overwrites are synced at least this often.
const SYNC_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The synced appends in a row after which a file counts as a log.
const APPENDS_MIN: u32 = 3;
/// A delegation is renewed when it expires within this time.
const RENEW_BEFORE: Duration = Duration::from_millis(600);
/// The shortest time between two requests for a delegation.
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);

/// Whether other clients can know the file's content version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Exposure {
    /// They can.
    #[default]
    Shared,
    /// They may have learned it before this delegation began.
    Delegated(DelegationId),
    /// A commit was sent under this delegation.
    Committing(DelegationId),
    /// They cannot while this delegation lasts.
    Hidden(DelegationId),
}

/// A file's state for deferring commits.
#[derive(Debug, Default)]
pub(crate) struct Overwrites {
    exposure: Exposure,
    last_sync: Option<Duration>,
    last_size: u64,
    next_request: Duration,
    /// The frequent `fdatasync` calls in a row that have extended the file.
    appends: u32,
    /// The next commit should open the tail.
    wants_tail: bool,
    /// The lease whose tail is open for as long as this delegation lasts.
    tail: Option<(LeaseKey, DelegationId)>,
    /// The lease whose tail may be open. Its writes are sent one at a time, so that its copies have no gaps.
    pub(super) ordered: Option<LeaseKey>,
}

impl Overwrites {
    /// Records the delegation that the client holds now. Returns whether the content version is hidden.
    fn observe(&mut self, held: Option<DelegationId>) -> bool {
        use Exposure::{Committing, Delegated, Hidden, Shared};
        self.exposure = match (self.exposure, held) {
            (_, None) => Shared,
            (Delegated(known) | Committing(known) | Hidden(known), Some(held)) if known == held => {
                self.exposure
            }
            (_, Some(held)) => Delegated(held),
        };
        matches!(self.exposure, Hidden(_))
    }

    /// Records that a commit of chunks is sent. No other commit is in flight. `last` is the lease of its last
    /// chunk, if that may become an open tail. Returns that lease and the delegation if the commit should open it.
    pub(crate) fn committing(&mut self, last: Option<LeaseKey>) -> Option<(LeaseKey, DelegationId)> {
        let wants_tail = std::mem::take(&mut self.wants_tail);
        self.tail = None;
        let held = match self.exposure {
            Exposure::Shared => return None,
            Exposure::Delegated(held) => {
                self.exposure = Exposure::Committing(held);
                held
            }
            Exposure::Committing(held) | Exposure::Hidden(held) => held,
        };
        if !wants_tail {
            return None;
        }
        let last = last?;
        self.ordered = Some(last);
        Some((last, held))
    }

    /// Records that the masters have applied the commit of a chunk.
    pub(crate) fn committed(&mut self, key: LeaseKey, job: &CommitJob) {
        self.tail = if job.is_tail_open { job.tail } else { None };
        if self.ordered == Some(key) && self.tail.is_none() {
            self.ordered = None;
        }
        if let Exposure::Committing(held) = self.exposure {
            self.exposure = Exposure::Hidden(held);
        }
    }
}

impl Flush {
    /// Begins an `fdatasync` by a client that holds `delegation` on the file. Returns a flush that only sends and syncs,
    /// which [`File::defer_commit`] must follow, or `None` if an ordinary durable flush is needed.
    pub fn of_data(file: &mut File, delegation: Option<DelegationId>, now: Duration) -> Option<Self> {
        let is_version_hidden = file.overwrites.observe(delegation);
        (is_version_hidden && file.options.durable).then(|| Self::without_commit(file, now))
    }
}

impl File {
    /// Ends an `fdatasync` without a commit, if all synced data already is part of the file. `delegation` must have been
    /// read after the sync, and with no change of the file since. After `false`, an ordinary durable flush must follow.
    pub fn defer_commit(&mut self, delegation: Option<DelegationId>) -> bool {
        let size = self.content.attr().map_or(0, |attr| attr.size);
        let has_holes = self.content.attr().is_none_or(|attr| attr.allocated().is_some());
        let tail = self.overwrites.tail.filter(|(_, held)| Some(*held) == delegation).map(|(key, _)| key);
        let is_tail =
            |index: ChunkIndex, lease: &WriteLease| tail == Some(LeaseKey { index, number: lease.number });
        let tail_end = tail.and_then(|key| self.lease(key)).map_or(0, |lease| lease.acked_end);
        let is_version_hidden = self.overwrites.observe(delegation);
        let may_defer = is_version_hidden
            && self.acked_end <= size.max(tail_end)
            && self
                .leases
                .iter()
                .all(|(index, lease)| lease.is_in_file(index.start(), has_holes, is_tail(*index, lease)));
        if may_defer {
            self.overwrites.wants_tail = false;
            for lease in self.leases.values_mut() {
                lease.defer_commit(size);
            }
            if self.acked_end <= size {
                // The commit must not restore the length if another client truncates the file first.
                self.acked_end = 0;
            }
        }
        may_defer
    }

    /// Whether some data is durable and part of the file, but the masters lack its modification time or length.
    #[must_use]
    pub fn has_deferred_commit(&self) -> bool {
        self.leases.values().any(WriteLease::has_deferred_commit)
    }

    /// Whether a flush would only send a deferred commit.
    #[must_use]
    pub fn owes_only_deferred_commit(&self) -> bool {
        self.has_deferred_commit()
            && self.buffer.is_empty()
            && !self.leases.values().any(WriteLease::is_at_risk)
    }

    /// Records that an `fdatasync` begins. Returns whether to request or renew the file's delegation, of which
    /// `remaining` is left.
    pub fn wants_delegation(&mut self, remaining: Duration, now: Duration) -> bool {
        let size = self.content.attr().map_or(0, |attr| attr.size);
        if self.is_clean() || !self.has_servers() || !self.options.durable {
            return false;
        }
        let has_no_holes = self.content.attr().is_some_and(|attr| attr.allocated().is_none());
        let state = &mut self.overwrites;
        let extends = self.size > size;
        let previous_size = std::mem::replace(&mut state.last_size, self.size).max(size);
        // A long write needs parallel requests more than it needs to save the commit.
        let is_short = self.size.saturating_sub(previous_size) <= PIECE_SIZE;
        let previous_sync = state.last_sync.replace(now);
        let is_frequent = previous_sync.is_some_and(|last| now < last + SYNC_INTERVAL_MAX);
        let earlier_appends = if is_frequent { state.appends } else { 0 };
        state.appends =
            if extends && has_no_holes && is_short { earlier_appends.saturating_add(1) } else { 0 };
        state.wants_tail = state.appends >= APPENDS_MIN;
        // A delegation pays off for frequent syncs of overwrites, or of appends to a log. It is requested if it is
        // missing or about to expire, and the last request is not too recent.
        let wants = is_frequent
            && (!extends || state.wants_tail)
            && remaining < RENEW_BEFORE
            && now >= state.next_request;
        if wants {
            state.next_request = now + REQUEST_INTERVAL;
        }
        wants
    }
}

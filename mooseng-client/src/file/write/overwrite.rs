//! `fdatasync` of overwritten data without a commit (docs/design/small-files.md). Pure.
//!
//! A commit does three things for the data: it publishes the lease's version, it extends the file and its allocated
//! blocks, and it raises the content version, which invalidates other clients' caches. An overwrite under a committed
//! version needs only the last. One commit under a delegation does that for as long as the delegation lasts, because no
//! other client can learn the new content version without recalling it.
//!
//! The commit is only deferred. The lease counts as uncommitted, so every other flush and its release include it.

use std::time::Duration;

use super::flush::Flush;
use super::lease::WriteLease;
use crate::file::File;
use crate::lease::DelegationId;

/// A delegation pays off only if overwrites are synced at least this often.
const SYNC_INTERVAL_MAX: Duration = Duration::from_secs(1);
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
    next_request: Duration,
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

    /// Records that a commit of chunks is sent. No other commit is in flight.
    pub(crate) fn committing(&mut self) {
        if let Exposure::Delegated(held) = self.exposure {
            self.exposure = Exposure::Committing(held);
        }
    }

    /// Records that the masters have applied a commit of chunks.
    pub(crate) fn committed(&mut self) {
        if let Exposure::Committing(held) = self.exposure {
            self.exposure = Exposure::Hidden(held);
        }
    }
}

impl Flush {
    /// Begins an `fdatasync` by a client that holds `delegation` on the file. Returns a flush that only sends and syncs,
    /// which [`File::defer_commit`] must follow, or `None` if an ordinary durable flush is needed.
    pub fn of_data(file: &mut File, delegation: Option<DelegationId>, now: Duration) -> Option<Self> {
        (file.overwrites.observe(delegation) && file.options.durable).then(|| Self::without_commit(file, now))
    }
}

impl File {
    /// Ends an `fdatasync` without a commit, if all synced data already is part of the file. `delegation` must have been
    /// read after the sync, and with no change of the file since. After `false`, an ordinary durable flush must follow.
    pub fn defer_commit(&mut self, delegation: Option<DelegationId>) -> bool {
        let size = self.content.attr().map_or(0, |attr| attr.size);
        let has_holes = self.content.attr().is_none_or(|attr| attr.allocated().is_some());
        let may_defer = self.overwrites.observe(delegation)
            && self.acked_end <= size
            && self.leases.iter().all(|(index, lease)| lease.only_overwrites(index.start(), has_holes));
        if may_defer {
            self.leases.values_mut().for_each(WriteLease::defer_commit);
            // The commit must not restore the length if another client truncates the file first.
            self.acked_end = 0;
        }
        may_defer
    }

    /// Whether some data is durable and part of the file, but the masters lack its modification time.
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
        let is_overwrite = !self.is_clean() && self.size <= size && self.has_servers();
        if !is_overwrite || !self.options.durable {
            return false;
        }
        let state = &mut self.overwrites;
        let is_frequent = state.last_sync.replace(now).is_some_and(|last| now < last + SYNC_INTERVAL_MAX);
        let wants = is_frequent && remaining < RENEW_BEFORE && now >= state.next_request;
        if wants {
            state.next_request = now + REQUEST_INTERVAL;
        }
        wants
    }
}

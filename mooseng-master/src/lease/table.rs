//! The lease table of a cell, and the lease epochs of its sessions.
//!
//! A client increments its *lease epoch* whenever it gives up all its leases, which voids their entries here at once.
//! It renews the leases of an epoch with a *resume* request. Epoch 0 stands for a session that takes no leases.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Duration;

use mooseng_types::{FormatVersion, InodeId, SessionId};

use super::backoff::Backoff;
use super::delegations::Delegations;
use super::holder::Holder;
use super::pushes::Pushes;
use super::tails::Tails;
use super::term::FENCE;

/// The maximum number of read leases per session. A session that exceeds it must start a new epoch.
pub(super) const LEASES_MAX: usize = 1 << 18;
/// The read leases of all sessions beyond which those with the most must start a new epoch.
pub(super) const TOTAL_MAX: usize = 1 << 21;
/// The interval for checking that total.
const TOTAL_CHECK_EVERY: Duration = Duration::from_secs(1);
/// The objects that one step of a sweep visits.
const SWEPT_MAX: usize = 4096;
/// The fewest stale entries for which a sweep begins.
const STALE_MIN: usize = 1024;
/// The initial time for which a directory is not leased after a read lease on it was recalled.
const RECALL_BACKOFF_MS: u64 = 200;
/// How long a directory is not delegated after another client accessed it, since that client may return soon.
const ACCESS_BACKOFF_MS: u64 = 1500;

/// Returns the lease epoch of a session that requests epoch `requested` at this cluster format version. Below the
/// version that introduced leases it is 0, which allows none: a later leader of an earlier release would not wait for
/// them to expire.
pub(crate) fn epoch_at(level: FormatVersion, requested: u64) -> u64 {
    if level >= FormatVersion::LEASES { requested } else { 0 }
}

/// The leases that a leader has granted on the inodes of a cell.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    /// The longest round-trip time to a client, by which an acknowledgement may be delayed.
    pub(crate) rtt: Duration,
    pub(super) clients: BTreeMap<SessionId, Holder>,
    /// The holders of read leases on each object, with their epochs.
    pub(super) holders: BTreeMap<InodeId, Vec<(SessionId, u64)>>,
    /// An upper bound on the stale entries in `holders`: those of ended sessions or of past epochs.
    stale: usize,
    /// The object at which the sweep for stale entries goes on.
    sweep_from: Option<InodeId>,
    /// While the total is too high: the number of read leases that a session may keep.
    share: Option<usize>,
    total_checked: Duration,
    /// The unacknowledged invalidations by object and session, with the latest invalidation number.
    pub(super) unacknowledged: BTreeMap<(InodeId, SessionId), u64>,
    pub(super) pushes: Pushes,
    pub(crate) tails: Tails,
    /// The buffer rights.
    pub(super) delegations: Delegations,
    /// Objects on which a read lease was recalled.
    pub(super) cache_backoff: Backoff<RECALL_BACKOFF_MS>,
    /// Directories that other clients accessed. Their kernels may cache the results for a while.
    pub(super) directory_backoff: Backoff<ACCESS_BACKOFF_MS>,
    /// Files that other clients accessed. They are far more numerous, and must not displace directories.
    pub(super) file_backoff: Backoff<ACCESS_BACKOFF_MS>,
    /// Sessions that may hold read leases from an earlier leader, and when those expire.
    inherited: BTreeSet<SessionId>,
    inherited_until: Duration,
    /// Sessions that did not respond to an invalidation in time.
    pub(super) unresponsive: Vec<SessionId>,
    /// The number of invalidations since the process started.
    pub(super) invalidations: u64,
}

impl LeaseTable {
    /// Resets the table when this master starts leading a cell with these sessions.
    pub(crate) fn begin(&mut self, sessions: impl IntoIterator<Item = SessionId>, now: Duration) {
        *self = Self {
            inherited: sessions.into_iter().collect(),
            inherited_until: now + FENCE,
            directory_backoff: Backoff::begin(now),
            file_backoff: Backoff::begin(now),
            invalidations: self.invalidations,
            ..Self::default()
        };
    }

    /// Registers a session opened by this leader, which holds nothing from an earlier one.
    pub(crate) fn opened(&mut self, session: SessionId, epoch: u64, now: Duration) {
        if epoch > 0 {
            self.clients.insert(session, Holder::new(epoch, false, now));
        }
    }

    /// Handles the resume of a session whose read leases are all of this epoch; 0 means that it takes none. Returns
    /// whether the leases are valid.
    pub(crate) fn resumed(&mut self, session: SessionId, epoch: u64, now: Duration) -> bool {
        let client = self.clients.get_mut(&session);
        let Some(client) = client.filter(|client| client.epoch >= epoch && epoch > 0) else {
            return self.begin_epoch(session, epoch, now);
        };
        if client.epoch > epoch {
            // This is a delayed resume of an old epoch.
            return false;
        }
        if client.leases > self.share.unwrap_or(LEASES_MAX) {
            // The client may use its leases until it starts the next epoch and gives them up.
            return false;
        }
        if !client.is_over {
            client.until = now + FENCE;
        }
        !client.is_over
    }

    /// Whether a resume with this epoch would give up the session's leases.
    pub(crate) fn is_new_epoch(&self, session: SessionId, epoch: u64) -> bool {
        self.clients.get(&session).is_some_and(|client| client.epoch < epoch || epoch == 0)
    }

    /// Handles the first resume of an epoch, and returns whether its leases are valid. An unknown session may hold
    /// leases from an earlier leader, so it must start another epoch.
    fn begin_epoch(&mut self, session: SessionId, epoch: u64, now: Duration) -> bool {
        let old = self.clients.remove(&session);
        self.unacknowledged.retain(|(_, other), _| *other != session);
        self.delegations.remove_session(session);
        self.stale += old.as_ref().map_or(0, |old| old.leases);
        self.sweep();
        // Only now has the session given up what an earlier leader granted, or it takes no leases at all.
        if old.is_some() || epoch == 0 {
            self.inherited.remove(&session);
        }
        if epoch > 0 {
            let is_over = old.is_none();
            self.clients.insert(session, Holder::new(epoch, is_over, now));
        }
        old.is_some()
    }

    /// Registers a session that an earlier leader opened.
    pub(crate) fn inherit(&mut self, session: SessionId) {
        self.inherited.insert(session);
    }

    /// Removes an ended session.
    pub(crate) fn closed(&mut self, session: SessionId) {
        self.stale += self.clients.remove(&session).map_or(0, |client| client.leases);
        self.unacknowledged.retain(|(_, other), _| *other != session);
        self.delegations.remove_session(session);
        self.inherited.remove(&session);
        self.sweep();
    }

    /// Returns the number of valid read leases of a session.
    pub(crate) fn read_leases(&self, session: SessionId, now: Duration) -> usize {
        self.clients.get(&session).filter(|client| client.is_live(now)).map_or(0, |client| client.leases)
    }

    /// Returns the objects that may be delegated.
    pub(crate) fn delegated(&self) -> impl Iterator<Item = InodeId> {
        self.delegations.inodes()
    }

    /// Returns the number of objects that are delegated to each session.
    pub(crate) fn delegations_by_session(&self, now: Duration) -> BTreeMap<SessionId, u64> {
        self.delegations.count_by_session(now)
    }

    /// Whether some session may hold leases from an earlier leader.
    pub(crate) fn awaits_inherited(&self, now: Duration) -> bool {
        now < self.inherited_until && !self.inherited.is_empty()
    }

    /// Whether a session other than `except` may hold leases from an earlier leader.
    pub(super) fn has_inherited(&self, except: SessionId, now: Duration) -> bool {
        self.earlier_holders(except, now).next().is_some()
    }

    /// Iterates over the other sessions that may hold leases from an earlier leader.
    pub(super) fn earlier_holders(
        &self,
        except: SessionId,
        now: Duration,
    ) -> impl Iterator<Item = SessionId> {
        let unexpired = (now < self.inherited_until).then_some(&self.inherited);
        unexpired.into_iter().flatten().copied().filter(move |session| *session != except)
    }

    /// Continues a sweep, and keeps the total of read leases within its limit.
    pub(crate) fn tick(&mut self, now: Duration) {
        self.sweep();
        if now.saturating_sub(self.total_checked) >= TOTAL_CHECK_EVERY {
            self.total_checked = now;
            self.limit_total(TOTAL_MAX);
        }
    }

    /// Sets the share so that the sessions that stay within it have at most `total_max` read leases.
    pub(super) fn limit_total(&mut self, total_max: usize) {
        let mut counts: Vec<usize> = self.clients.values().map(|client| client.leases).collect();
        counts.sort_unstable();
        let mut total = 0;
        self.share = None;
        for count in counts {
            total += count;
            if total > total_max {
                // The sessions with fewer leases than this one fit within the total. All others must start a new epoch.
                self.share = Some((count - 1).min(LEASES_MAX));
                break;
            }
        }
    }

    /// Forgets the read leases at the end of a term. Returns an iterator that frees their entries one by one.
    pub(crate) fn discard_holders(&mut self) -> impl Iterator<Item = ()> + use<> {
        std::mem::take(&mut self.holders).into_values().map(drop)
    }

    /// Drops some stale entries. A sweep begins once they make up half of the table.
    fn sweep(&mut self) {
        let is_due = self.stale >= STALE_MIN && self.stale >= self.holders.len() / 2;
        if is_due && self.sweep_from.is_none() {
            self.stale = 0;
            self.sweep_from = Some(InodeId::from_raw(0));
        }
        let Some(from) = self.sweep_from else { return };
        self.sweep_from = self.holders.range(from..).nth(SWEPT_MAX).map(|(inode, _)| *inode);
        let clients = &self.clients;
        let range = (Included(from), self.sweep_from.map_or(Unbounded, Excluded));
        // Removes the stale entries of an object, and returns whether it has no holder left.
        let prune = |_: &InodeId, holders: &mut Vec<(SessionId, u64)>| {
            holders
                .retain(|(session, epoch)| clients.get(session).is_some_and(|client| client.epoch == *epoch));
            holders.is_empty()
        };
        self.holders.extract_if(range, prune).for_each(drop);
    }
}

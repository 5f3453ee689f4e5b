//! The state machine: applies entries, returns replies, and hands changed rows to the store when the caller requests
//! it.
//!
//! The masters' log is the only write-ahead log. [`MetaState::apply`] changes rows in memory. The caller periodically
//! takes them with [`MetaState::freeze`], writes them to the store on another thread, and calls [`MetaState::flushed`].
//! The batch includes the applied index, so a restart resumes there.

mod cells;
mod exports;
mod open;
mod probe;
mod security;
pub(crate) mod step;
mod stored;
mod trees;
mod usage;
mod views;

use std::sync::Arc;

use mooseng_types::{CellId, FormatVersion, FsError, UNACKED_MAX};

use self::step::Step;
pub use self::stored::FormatError;
use self::stored::{needed, stored};
use crate::codec::v1;
use crate::codec::v1::row::{Base, Digest, Number};
use crate::command::{ClusterCommand, Command, Entry, LockCommand, Request};
use crate::history::Users;
use crate::journal::EntryContext;
use crate::key;
use crate::membership::Membership;
use crate::op::{self, lock, timeline};
use crate::reply::Reply;
use crate::response::Response;
use crate::session::Window;
use crate::store::{Batch, MetaStore, StoreView, ViewStore};
use crate::tables::{ChangeSet, Tables};

/// If a request acknowledges more numbers than this, the stored replies are scanned instead of deleted by number.
const DELETE_BY_SEQ_MAX: u64 = 64;

/// The namespace.
#[derive(Debug)]
pub struct MetaState {
    pub(crate) tables: Tables,
    applied_index: u64,
    /// The applied index of the last freeze.
    frozen_index: u64,
    membership: Membership,
}

impl MetaState {
    /// Returns the cell that owns this part of the namespace.
    #[must_use]
    pub fn cell(&self) -> CellId {
        self.tables.cell
    }

    /// The last entry applied; 0: none.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Returns the changes made by entries applied since the last call.
    pub fn take_touched(&mut self) -> ChangeSet {
        std::mem::take(&mut self.tables.touched)
    }

    /// Applies the entry with this index, which must be above [`MetaState::applied_index`]. Never fails: a command
    /// that cannot be done is [refused](Response::Refused) and changes nothing.
    pub fn apply(&mut self, index: u64, entry: &Entry) -> Response {
        self.apply_entry(index, entry).into()
    }

    /// Like [`MetaState::apply`], with all attributes in the reply.
    #[doc(hidden)]
    pub fn apply_entry(&mut self, index: u64, entry: &Entry) -> Reply {
        self.apply_for(index, entry, &Users::default())
    }

    /// Like [`MetaState::apply_entry`], for an entry that names its users.
    pub(crate) fn apply_for(&mut self, index: u64, entry: &Entry, users: &Users) -> Reply {
        self.advance(index);
        self.tables.begin_history(users, entry.stamp);

        let session = entry.request.map(|request| request.id.session);
        let confined = session.and_then(|session| Some((session, self.tables.confined.of(session)?)));
        self.tables.context = EntryContext {
            stamp: entry.stamp,
            index,
            epoch: self.membership.epoch,
            confined,
            session,
            is_write_back: false,
        };

        let response = match entry.request {
            None => self.run(entry),
            Some(request) => self.run_once(request, entry),
        };

        self.tables.flush_history();
        self.tables.context.confined = None;
        op::end_entry(&mut self.tables);
        if self.tables.format_version >= FormatVersion::REGIONS {
            self.tables.clock.observe(entry.stamp);
        }
        // The masters compare this digest, so that one whose rows differ is found and stops.
        self.tables.rows.digest.entry(index, &self.tables.counters);
        response
    }

    /// Whether a command adds rows, and may be refused because a program still waits for its result. That excludes what
    /// a mount has already accepted from a program: file contents, delegated operations, and what it saves in
    /// `lost+found`. Mounts refuse further contents themselves.
    #[doc(hidden)]
    #[must_use]
    pub fn is_refusable_growth(&self, command: &Command) -> bool {
        command.is_refusable_growth(&self.tables)
    }

    /// Skips an entry without a command, such as a new leader's empty entry.
    pub fn skip(&mut self, index: u64) {
        self.advance(index);
        self.tables.rows.digest.entry(index, &self.tables.counters);
    }

    fn advance(&mut self, index: u64) {
        assert!(index > self.applied_index, "entry {index} comes after entry {}", self.applied_index);
        self.applied_index = index;
    }

    /// Returns the rolling hash of all changes up to the applied index. It is equal on all replicas that have applied
    /// the same entries, regardless of flushes and restarts. Returns 0 if the store comes from a release that did not
    /// keep it.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.tables.rows.digest.known().unwrap_or(0)
    }

    /// The group of masters as of the applied index.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Applies a membership entry: like [`MetaState::skip`], and sets the group to `membership`.
    pub fn set_membership(&mut self, index: u64, membership: Membership) {
        self.advance(index);
        self.put_membership(membership);
        self.tables.rows.digest.entry(index, &self.tables.counters);
    }

    /// Initializes an empty state for a newly bootstrapped group whose log continues after this entry.
    pub fn bootstrap(&mut self, index: u64, term: u64, membership: Membership) {
        assert_eq!(self.applied_index, 0, "only an empty state can be bootstrapped");
        self.advance(index);
        self.tables.rows.put_local(&key::BASE, Base { index, term }.encode().into());
        self.put_membership(membership);
        self.tables.rows.digest.entry(index, &self.tables.counters);
    }

    /// Converts this state for a group that is force-recovered after a permanent loss of its majority; its log
    /// continues after this entry. Entries after the applied one may be lost with the other masters, so the id counters
    /// jump far ahead to avoid reissuing ids, and deletion waits for an operator.
    pub fn force_recover(&mut self, index: u64, term: u64, membership: Membership) {
        self.begin_epoch(index, term, membership, timeline::force_recover);
    }

    /// Like [`Self::force_recover`], for a backup of a cluster that has lost all masters.
    #[doc(hidden)]
    pub fn restore_backup(&mut self, term: u64, membership: Membership) {
        self.begin_epoch(self.applied_index + 1, term, membership, timeline::restore_backup);
    }

    fn begin_epoch(&mut self, index: u64, term: u64, membership: Membership, recover: fn(&mut Tables, u64)) {
        assert!(membership.epoch > self.membership.epoch, "forced recovery requires a later epoch");
        let first_lost = self.applied_index + 1;
        self.advance(index);
        self.tables.rows.put_local(&key::BASE, Base { index, term }.encode().into());
        self.put_membership(membership);
        recover(&mut self.tables, first_lost);
        op::end_entry(&mut self.tables);
        self.tables.rows.digest.entry(index, &self.tables.counters);
    }

    /// Returns the index and term of the store's base entry, after which the log begins. It is set by bootstrap, forced
    /// recovery or a snapshot, and is (0, 0) if the store began empty.
    #[must_use]
    pub fn base(&self) -> (u64, u64) {
        self.tables.row(&key::BASE).map_or((0, 0), |Base { index, term }| (index, term))
    }

    /// Opens the state in a view of a store, for reading.
    #[doc(hidden)]
    pub fn of_view(view: Arc<dyn StoreView>, cell: CellId) -> Result<Self, FormatError> {
        Self::open(Arc::new(ViewStore(view)), cell)
    }

    /// Returns the underlying store, which lacks changes since the last flush.
    #[must_use]
    pub fn store(&self) -> &Arc<dyn MetaStore> {
        self.tables.rows.store()
    }

    /// Returns the approximate bytes of rows changed since the last freeze.
    #[must_use]
    pub fn unflushed_bytes(&self) -> usize {
        self.tables.rows.active_bytes()
    }

    /// Takes the rows changed since the last freeze for writing to the store; they stay readable. Returns `None` if the
    /// previous batch is not yet [flushed](MetaState::flushed) or nothing was applied. Freeing a large batch is slow,
    /// so the writing thread should keep its reference until after `flushed` and bear that cost.
    pub fn freeze(&mut self) -> Option<Arc<Batch>> {
        if self.tables.rows.is_frozen() || self.applied_index == self.frozen_index {
            return None;
        }
        let Tables { rows, counters, windows, clock, format_version, .. } = &mut self.tables;
        for (&session, window) in windows.iter_mut().filter(|(_, window)| window.dirty) {
            rows.put_local(&key::window(session), window.encode().into());
            window.dirty = false;
        }
        rows.put_local(&key::FORMAT, Number(v1::FORMAT.into()).encode().into());
        rows.put_local(&key::APPLIED, Number(self.applied_index).encode().into());
        rows.put_local(&key::COUNTERS, counters.encode().into());
        if *format_version >= FormatVersion::REGIONS {
            rows.put_local(&key::CLOCK, clock.encode().into());
        }
        if let Some(hash) = rows.digest.known() {
            rows.put_local(&key::DIGEST, Digest(hash).encode().into());
        }
        self.frozen_index = self.applied_index;
        rows.freeze(self.applied_index)
    }

    /// Records that the frozen rows are durable in the store.
    pub fn flushed(&mut self) {
        self.tables.rows.flushed();
    }

    fn put_membership(&mut self, membership: Membership) {
        self.tables.rows.put(&key::MEMBERSHIP, membership.encode().into());
        self.membership = membership;
    }

    fn run(&mut self, entry: &Entry) -> Reply {
        let step = cfg!(debug_assertions).then(|| Step::begin(&mut self.tables));
        let result = entry.command.run(&mut self.tables, entry.stamp);
        if let Some(step) = step {
            assert_eq!(step.validate(&mut self.tables, result.is_err()), Ok(()), "after {entry:?}");
        }
        result.unwrap_or_else(Reply::Refused)
    }

    /// Returns a request's stored reply, or runs the request and stores its reply.
    fn run_once(&mut self, request: Request, entry: &Entry) -> Reply {
        let Request { id, acked_below } = request;
        let Some(&window) = self.tables.windows.get(&id.session) else {
            // Closing a session that is already gone succeeds.
            return match entry.command {
                Command::Cluster(ClusterCommand::CloseSession { session }) if session == id.session => {
                    Reply::Done
                }
                _ => Reply::Refused(FsError::SessionExpired),
            };
        };
        // The refusal is not stored: the client reclaims the session and repeats the request under the same number.
        if self.tables.lapsed.contains_key(&id.session) {
            return Reply::Refused(FsError::SessionExpired);
        }
        // A session may have only `UNACKED_MAX` requests whose replies its client has not acknowledged. The leader
        // proposes none beyond that; it waits for the client to acknowledge more.
        let is_beyond_window = id.seq.saturating_sub(acked_below.max(window.acked_below)) >= UNACKED_MAX;
        if id.seq < window.acked_below || acked_below > id.seq || is_beyond_window {
            return Reply::Refused(FsError::Invalid);
        }
        // After a failover the client sends the request again. Running it twice would, for example, fail a create with
        // `EEXIST` for the file that it has just made.
        if let Some(response) = self.session_table().stored_reply(id) {
            self.tables.touched.again = true;
            return response;
        }

        // A session whose file locks were revoked must not change files as if it still had them locked. It may only
        // acknowledge the revocation, close or restart.
        let passes_fence = matches!(
            entry.command,
            Command::Lock(LockCommand::Acknowledge { .. })
                | Command::Cluster(
                    ClusterCommand::CloseSession { .. } | ClusterCommand::RestartSession { .. }
                )
        );
        let response = if !passes_fence && lock::is_fenced(&self.tables, id) {
            Reply::Refused(FsError::LocksRevoked)
        } else {
            self.run(entry)
        };
        // After `LeaseHeld`, the client retries with the same number, so this reply must not be stored.
        if response == Reply::Refused(FsError::LeaseHeld) {
            return response;
        }
        self.store_reply(request, &response);
        response
    }

    fn store_reply(&mut self, request: Request, response: &Reply) {
        let Request { id, acked_below } = request;
        // The command may have closed the session.
        let Some(window) = self.tables.windows.get_mut(&id.session) else { return };

        // The client has the replies below `acked_below`. Keeping them would grow the store with every request.
        let acknowledged = window.acked_below..acked_below.max(window.acked_below);
        *window = Window { acked_below: acknowledged.end, highest: window.highest.max(id.seq), dirty: true };
        let rows = &mut self.tables.rows;
        if acknowledged.end - acknowledged.start <= DELETE_BY_SEQ_MAX {
            for seq in acknowledged {
                rows.delete_written_once(&key::response(id.session, seq));
            }
        } else {
            let from = key::response(id.session, acknowledged.start);
            let stored = rows.collect(&key::responses(id.session), &from, usize::MAX, |key, _| key.to_vec());
            for key in stored.iter().filter(|key| key::number_at(key, 9) < acknowledged.end) {
                rows.delete_written_once(key);
            }
        }

        // A master of an earlier release could not decode a reply with classes.
        let stored = if self.tables.format_version < FormatVersion::PACKED {
            response.clone().without_classes().encode()
        } else {
            response.encode()
        };
        rows.put(&key::response(id.session, id.seq), stored.into());
    }
}

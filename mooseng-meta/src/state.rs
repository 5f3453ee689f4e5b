//! The state machine: applies entries, returns replies, and hands changed rows to the store when the caller requests
//! it.
//!
//! The masters' log is the only write-ahead log. [`MetaState::apply`] changes rows in memory. The caller periodically
//! takes them with [`MetaState::freeze`], writes them to the store on another thread, and calls [`MetaState::flushed`].
//! The batch includes the applied index, so a restart resumes there.

mod cells;
mod exports;
mod probe;
mod security;
pub(crate) mod step;
mod trees;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;

use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{CellId, FormatVersion, FsError, InodeId, SessionId, TimeNs, UNACKED_MAX};

use self::step::Step;
use crate::cells::{CellMap, CellState};
use crate::clock::LogClock;
use crate::codec::CodecError;
use crate::codec::v1;
use crate::codec::v1::row::{Base, Digest, Number, RowValue};
use crate::command::{ClusterCommand, Command, Entry, LockCommand, Request};
use crate::confinement::ConfinedSessions;
use crate::counters::Counters;
use crate::digest::RollingHash;
use crate::inheritance::Home;
use crate::journal::{EntryContext, Journal};
use crate::key;
use crate::locks::Locks;
use crate::membership::Membership;
use crate::op::{self, lock, timeline};
use crate::overlay::Overlay;
use crate::quota::Quotas;
use crate::regions::Regions;
use crate::reply::Reply;
use crate::response::Response;
use crate::security::Security;
use crate::session::Window;
use crate::store::{Batch, MetaStore, StoreView, ViewStore};
use crate::tables::{ChangeSet, Tables};
use crate::usage::Accounting;

/// If a request acknowledges more numbers than this, the stored replies are scanned instead of deleted by number.
const DELETE_BY_SEQ_MAX: u64 = 64;

/// Why a store cannot be opened.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FormatError {
    /// The store has rows but no format row.
    #[error("the store does not contain MooseNG metadata")]
    Foreign,
    /// A later release wrote the store.
    #[error("the store has format {found}, this release supports {}", v1::FORMAT)]
    Unknown {
        /// The store's format.
        found: u64,
    },
    /// The store has a later format version.
    #[error("the store has format version {found}, this release supports {SUPPORTED}: upgrade it")]
    Level {
        /// The store's format version.
        found: u64,
    },
    /// The store belongs to another cell.
    #[error("the store belongs to {found}, not to {wanted}")]
    Cell {
        /// The store's cell.
        found: CellId,
        /// The expected cell.
        wanted: CellId,
    },
    /// A required row is missing.
    #[error("the store has no row {0}")]
    Missing(String),
    /// A row cannot be read.
    #[error("cannot decode row {key} of the store")]
    Damaged {
        /// The row.
        key: String,
        /// The decoding error.
        source: CodecError,
    },
}

/// The namespace.
#[derive(Debug)]
pub struct MetaState {
    pub(crate) tables: Tables,
    applied_index: u64,
    /// The applied index of the last freeze.
    frozen_index: u64,
    membership: Membership,
}

fn stored<T: RowValue>(rows: &Overlay, key: &[u8]) -> Result<Option<T>, FormatError> {
    rows.read(key, T::decode)
        .transpose()
        .map_err(|source| FormatError::Damaged { key: key.escape_ascii().to_string(), source })
}

fn needed<T: RowValue>(rows: &Overlay, key: &[u8]) -> Result<T, FormatError> {
    stored(rows, key)?.ok_or_else(|| FormatError::Missing(key.escape_ascii().to_string()))
}

/// Loads a table whose keys are sessions.
fn by_session<T: RowValue, V>(
    rows: &Overlay,
    table: &[u8],
    convert: impl Fn(T) -> V,
) -> Result<BTreeMap<SessionId, V>, FormatError> {
    let decoded = rows.collect(table, &[], usize::MAX, |key, value| {
        T::decode(value)
            .map(|row| (Number(key::number_at(key, 1)).session(), convert(row)))
            .map_err(|source| FormatError::Damaged { key: key.escape_ascii().to_string(), source })
    });
    decoded.into_iter().collect()
}

/// Returns a store's format version; the first format version if the row is absent.
fn format_version_of(row: Option<Number>) -> Result<FormatVersion, FormatError> {
    let Some(Number(found)) = row else { return Ok(FormatVersion::FIRST) };
    let format_version = u16::try_from(found)
        .map(FormatVersion::from_raw)
        .ok()
        .filter(|format_version| SUPPORTED.has(*format_version));
    format_version.ok_or(FormatError::Level { found })
}

/// Rejects another cell's store, whose use would issue ids twice.
fn check_cell(rows: &Overlay, wanted: CellId) -> Result<(), FormatError> {
    let first = rows.collect(b"i", &[], 1, |key, _| InodeId::from_raw(key::number_at(key, 1)).cell());
    match first.first() {
        Some(&found) if found != wanted => Err(FormatError::Cell { found, wanted }),
        _ => Ok(()),
    }
}

impl MetaState {
    /// Opens this cell's part of the namespace. An empty store is an empty namespace.
    #[expect(clippy::too_many_lines, reason = "one line for each table")]
    pub fn open(store: Arc<dyn MetaStore>, cell: CellId) -> Result<Self, FormatError> {
        let mut empty = true;
        store.scan(&[], &[], &mut |_, _| {
            empty = false;
            false
        });
        let mut rows = Overlay::new(store);
        if empty {
            rows.digest = RollingHash::START;
            let tables = Tables {
                rows,
                counters: Counters::default(),
                windows: BTreeMap::new(),
                lapsed: BTreeMap::new(),
                accounting: Accounting::default(),
                quotas: Quotas::default(),
                locks: Locks::default(),
                settings: None,
                regions: Regions::default(),
                security: Security::default(),
                nodes: BTreeMap::new(),
                home: Home::default(),
                timeline: crate::timeline::Timeline::default(),
                cell_map: CellMap::default(),
                cell_state: CellState::default(),
                role: crate::role::RoleState::default(),
                members: None,
                confined: ConfinedSessions::default(),
                exports: BTreeMap::new(),
                journal: Journal::Off,
                prior_chunks: None,
                context: EntryContext::default(),
                moved_paths_max: crate::shared::MOVED_PATHS_MAX,
                clock: LogClock::default(),
                cell,
                format_version: FormatVersion::FIRST,
                touched: ChangeSet::default(),
            };
            let membership = Membership::default();
            return Ok(Self { tables, applied_index: 0, frozen_index: 0, membership });
        }
        let Number(found) = stored(&rows, &key::FORMAT)?.ok_or(FormatError::Foreign)?;
        if found != u64::from(v1::FORMAT) {
            return Err(FormatError::Unknown { found });
        }
        let Number(applied_index) = needed(&rows, &key::APPLIED)?;
        let counters = needed(&rows, &key::COUNTERS)?;
        let settings = stored(&rows, &key::SETTINGS)?;
        let format_version = format_version_of(stored(&rows, &key::FORMAT_VERSION)?)?;
        let membership = stored(&rows, &key::MEMBERSHIP)?.unwrap_or_default();
        rows.digest = stored(&rows, &key::DIGEST)?
            .map_or(RollingHash::UNKNOWN, |Digest(hash)| RollingHash::from_raw(hash));
        check_cell(&rows, cell)?;
        rows.load_snapshots(stored(&rows, key::SNAPSHOTS)?.unwrap_or_default());
        rows.trees = trees::load(&rows)?;
        // The base row is read on demand and only validated here.
        stored::<Base>(&rows, &key::BASE)?;
        let windows = by_session(&rows, b"a", |window: Window| window)?;
        let lapsed = by_session(&rows, b"q", |Number(at)| TimeNs::from_raw(at.cast_signed()))?;
        let tables = Tables {
            accounting: usage::load_accounting(&rows)?,
            quotas: usage::load_quotas(&rows)?,
            locks: Locks::load(&rows).map_err(|(key, source)| FormatError::Damaged { key, source })?,
            regions: stored(&rows, &key::REGIONS)?.unwrap_or_default(),
            security: stored(&rows, key::SECURITY)?.unwrap_or_default(),
            nodes: security::load_nodes(&rows)?,
            cell_map: cells::load_map(&rows)?,
            cell_state: stored(&rows, key::CELL_STATE)?.unwrap_or_default(),
            role: stored(&rows, key::ROLE)?.unwrap_or_default(),
            members: stored(&rows, key::MEMBERS)?,
            confined: ConfinedSessions::load(&rows)
                .map_err(|(key, source)| FormatError::Damaged { key, source })?,
            exports: exports::load(&rows)?,
            journal: Journal::Off,
            prior_chunks: None,
            context: EntryContext::default(),
            moved_paths_max: crate::shared::MOVED_PATHS_MAX,
            timeline: stored(&rows, &key::TIMELINE)?.unwrap_or_default(),
            home: stored(&rows, &key::HOME)?.unwrap_or_default(),
            clock: stored(&rows, &key::CLOCK)?.unwrap_or_default(),
            rows,
            counters,
            windows,
            lapsed,
            settings,
            cell,
            format_version,
            touched: ChangeSet::default(),
        };
        Ok(Self { tables, applied_index, frozen_index: applied_index, membership })
    }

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
        self.advance(index);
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
        self.tables.context.confined = None;
        op::end_entry(&mut self.tables);
        if self.tables.format_version >= FormatVersion::REGIONS {
            self.tables.clock.observe(entry.stamp);
        }
        self.tables.rows.digest.entry(index, &self.tables.counters);
        response
    }

    /// Whether a command adds rows, and a program still waits for its result. Contents and delegated operations have been
    /// accepted by a mount, and so has what it saves in `lost+found`. Mounts refuse further contents themselves.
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
        // The leader does not propose what is beyond the bound; it waits for the client to acknowledge more.
        let beyond = id.seq.saturating_sub(acked_below.max(window.acked_below)) >= UNACKED_MAX;
        if id.seq < window.acked_below || acked_below > id.seq || beyond {
            return Reply::Refused(FsError::Invalid);
        }
        if let Some(response) = self.stored_reply(id) {
            self.tables.touched.again = true;
            return response;
        }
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
        // The client retries with the same number, so this reply must not be stored.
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
        let stored = if self.tables.format_version < FormatVersion::PACKED {
            response.clone().without_classes().encode()
        } else {
            response.encode()
        };
        rows.put(&key::response(id.session, id.seq), stored.into());
    }
}

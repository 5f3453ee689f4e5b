//! Loads the state from a store, and checks its format.

use std::collections::BTreeMap;
use std::sync::Arc;

use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{CellId, FormatVersion, InodeId, SessionId, TimeNs};

use super::stored::{FormatError, needed, stored};
use super::{MetaState, cells, exports, security, trees, usage};
use crate::cells::{CellMap, CellState};
use crate::clock::LogClock;
use crate::codec::v1;
use crate::codec::v1::row::{Base, Digest, Number, RowValue};
use crate::confinement::ConfinedSessions;
use crate::counters::Counters;
use crate::digest::RollingHash;
use crate::history::{PendingHistory, Ring};
use crate::inheritance::Home;
use crate::journal::{EntryContext, Journal};
use crate::key;
use crate::locks::Locks;
use crate::membership::Membership;
use crate::overlay::Overlay;
use crate::quota::Quotas;
use crate::regions::Regions;
use crate::security::Security;
use crate::session::Window;
use crate::store::MetaStore;
use crate::tables::{ChangeSet, Tables};
use crate::usage::Accounting;

/// Loads a table whose keys are ids.
fn by_id<K: Ord, T: RowValue, V>(
    rows: &Overlay,
    table: &[u8],
    id: fn(u64) -> K,
    convert: impl Fn(T) -> V,
) -> Result<BTreeMap<K, V>, FormatError> {
    let decoded = rows.collect(table, &[], usize::MAX, |key, value| {
        T::decode(value)
            .map(|row| (id(key::number_at(key, 1)), convert(row)))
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
                tails: BTreeMap::new(),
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
                history: Ring::whole(),
                pending_history: PendingHistory::default(),
                prior_chunks: None,
                context: EntryContext::default(),
                moved_paths_max: crate::shared::MOVED_PATHS_MAX,
                removed_chunks: Vec::new(),
                spared_chunk: None,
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
        let windows = by_id(&rows, b"a", SessionId::from_raw, |window: Window| window)?;
        let tails = by_id(&rows, b"W", InodeId::from_raw, |tail| tail)?;
        let lapsed =
            by_id(&rows, b"q", SessionId::from_raw, |Number(at)| TimeNs::from_raw(at.cast_signed()))?;
        let clock: LogClock = stored(&rows, &key::CLOCK)?.unwrap_or_default();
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
            removed_chunks: Vec::new(),
            spared_chunk: None,
            timeline: stored(&rows, &key::TIMELINE)?.unwrap_or_default(),
            home: stored(&rows, &key::HOME)?.unwrap_or_default(),
            history: Ring::after(applied_index, clock.last),
            pending_history: PendingHistory::default(),
            clock,
            rows,
            counters,
            windows,
            lapsed,
            tails,
            settings,
            cell,
            format_version,
            touched: ChangeSet::default(),
        };
        Ok(Self { tables, applied_index, frozen_index: applied_index, membership })
    }
}

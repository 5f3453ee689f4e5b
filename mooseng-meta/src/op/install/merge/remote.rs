//! Reads the staged side of a merge.

use mooseng_types::{CellId, InodeId};

use crate::codec::v1::row::Number;
use crate::crdt::{Entry, PathKey, VersionVector};
use crate::key::install as keys;
use crate::mirror::InboundRound;
use crate::snapshot::{EntryRecord, ObjectId, Record};
use crate::tables::Tables;

/// The source of a round, as of its cut.
pub(super) struct Remote {
    pub(super) source: CellId,
    /// Its known vector, which covers the changes that its map reflects.
    pub(super) known: VersionVector,
    /// Whether the round has all entries of the source. A path that it omits then has no entry there, whereas in
    /// another round it is merely unchanged.
    pub(super) is_full: bool,
    /// The other members whose rounds are in progress.
    pub(super) rivals: Vec<CellId>,
}

impl Remote {
    /// Returns `None` until the first record is staged.
    pub(super) fn of(tables: &Tables, source: CellId, round: &InboundRound) -> Option<Self> {
        let Record::Known(known) = tables.row(&keys::known(source))? else { return None };
        let rivals = tables
            .imports()
            .sources()
            .into_iter()
            .filter(|(other, state)| *other != source && state.round.is_some());
        Some(Self {
            source,
            known,
            is_full: round.is_full(),
            rivals: rivals.map(|(other, _)| other).collect(),
        })
    }

    pub(super) fn entry(&self, tables: &Tables, key: &PathKey) -> Option<Box<EntryRecord>> {
        let Record::Entry(record) = tables.row(&keys::entry(self.source, key))? else { return None };
        Some(record)
    }

    /// Returns what the round makes of a path's local entry.
    pub(super) fn merged(&self, tables: &Tables, key: &PathKey, local: &Entry) -> Entry {
        let mut merged = local.clone();
        let theirs = self.entry(tables, key).map(|record| record.entry);
        if let Some(theirs) = theirs.or_else(|| self.is_full.then(Entry::default)) {
            merged.merge_round(&tables.path_table().known_vector(), &theirs, &self.known);
        }
        merged
    }

    /// Returns the path of a path's directory, if the local map or the round has it.
    pub(super) fn parent(&self, tables: &Tables, key: &PathKey) -> Option<PathKey> {
        tables
            .path_table()
            .path_by_hash(key.parent)
            .or_else(|| tables.row(&keys::directory(self.source, key.parent)))
    }

    /// Returns the local inode that had an object's content when it was staged.
    pub(super) fn reusable(&self, tables: &Tables, object: ObjectId) -> Option<InodeId> {
        tables.row(&keys::reusable(self.source, object.count())).map(|Number(raw)| InodeId::from_raw(raw))
    }
}

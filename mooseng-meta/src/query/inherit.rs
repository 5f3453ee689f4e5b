//! Queries about what a cell [inherits](crate::inheritance), and about its home region.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::{AclKind, ClassId, InodeId, ServerId};

use crate::inheritance::{InheritedRow, RootDirectory, RootPosition};
use crate::key;
use crate::op::{acl, class};
use crate::server::{ServerMode, ServerRow};
use crate::state::MetaState;
use crate::tables::Cells;

/// The key prefixes of the inherited rows: chunkservers, storage classes, settings and the topology.
const PREFIXES: [&[u8]; 4] = [b"v", b"y", &key::VALUES, &key::TOPOLOGY];
/// An entry takes no further row once it has this many bytes.
const ENTRY_BYTES_MAX: usize = 128 << 10;

impl<'a> Cells<'a> {
    /// Returns the region that holds this cell's chunks; empty if any may.
    #[must_use]
    pub fn home_region(self) -> &'a str {
        &self.tables.home.region
    }

    /// Whether this cell may store chunks in a region.
    #[must_use]
    pub fn stores_in(self, region: &str) -> bool {
        self.home_region().is_empty() || self.home_region() == region
    }

    /// Returns the position of the root cell from which rows were last copied; `None` if none ever were.
    #[must_use]
    pub fn inherited(self) -> Option<RootPosition> {
        Some(self.tables.home.inherited).filter(|position| *position != RootPosition::default())
    }

    /// Whether this cell's own copy of a server's row allows new chunks on it. It may be newer than the root cell's
    /// state on the same master.
    #[must_use]
    pub fn admits(self, server: ServerId) -> bool {
        let row = || self.tables.row::<ServerRow>(&key::server(server));
        self.inherited().is_none() || row().is_some_and(|row| row.mode != ServerMode::Draining)
    }

    /// Returns the changes that bring the inherited rows up to date with `root`, as many as fit in one entry.
    #[must_use]
    pub fn rows_to_inherit(self, root: &MetaState) -> Vec<InheritedRow> {
        let own = self.inherited_rows();
        let theirs = root.tables.cells().inherited_rows();
        let deleted = own.keys().filter(|key| !theirs.contains_key(*key));
        // A deleted row that this cell still uses is not removed, but reduced to what `retained` returns. Once it has
        // that value, it needs no further change.
        let deleted = deleted.filter(|key| self.retained(key).as_ref() != own.get(*key));
        let changed = theirs.iter().filter(|(key, value)| own.get(*key) != Some(value));
        let rows = deleted.map(|key| (key, None)).chain(changed.map(|(key, value)| (key, Some(value))));
        let mut bytes = 0;
        let mut entry = Vec::new();
        for (key, value) in rows {
            if bytes >= ENTRY_BYTES_MAX {
                break;
            }
            let row = InheritedRow { key: key.clone(), value: value.cloned() };
            bytes += row.size();
            entry.push(row);
        }
        entry
    }

    /// Whether this cell has yet to inherit a class. `root` may be an outdated copy of the root cell.
    #[must_use]
    pub fn awaits_class(self, root: &MetaState, id: ClassId) -> bool {
        !self.tables.rows.contains(&key::class(id)) && !class::is_removed(&root.tables, id)
    }

    /// Returns the attributes of a junction, for the root directory of its cell.
    #[must_use]
    pub fn root_directory_from(self, junction: InodeId) -> Option<RootDirectory> {
        let row = self.tables.inode(junction)?;
        let acl = |kind| acl::get(self.tables, (junction, &row), kind).map(|acl| acl.encode());
        Some(RootDirectory {
            mode: row.mode,
            uid: row.uid,
            gid: row.gid,
            class: row.class,
            access_acl: acl(AclKind::Access).unwrap_or_default(),
            default_acl: acl(AclKind::Default).unwrap_or_default(),
        })
    }

    fn inherited_rows(self) -> BTreeMap<Vec<u8>, Bytes> {
        let copy = |key: &[u8], value: &[u8]| (key.to_vec(), Bytes::copy_from_slice(value));
        PREFIXES
            .into_iter()
            .flat_map(|prefix| self.tables.rows.collect(prefix, &[], usize::MAX, copy))
            .collect()
    }
}

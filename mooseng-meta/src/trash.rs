//! Queries on the trash, which holds deleted objects that can be restored.

use std::sync::Arc;

use mooseng_types::{Attr, CellId, InodeId, TimeNs};

use crate::codec::v1::row::decode;
use crate::history::Author;
use crate::key;
use crate::names::{directories_above, path};
use crate::state::{FormatError, MetaState};
use crate::store::StoreView;
use crate::tables::Namespace;
use crate::trash_row::TrashRow;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::Trashed;

impl Namespace<'_> {
    /// Returns up to `limit` deleted objects that expire by this steady time, earliest first.
    #[must_use]
    pub fn trash_ending_by(self, time: TimeNs, limit: usize) -> Vec<InodeId> {
        // Table `e` is keyed by expiry time and inode.
        let mut ending = Vec::new();
        self.tables.rows.scan(b"e", &[], &mut |key, _| {
            let is_due = key < &key::trash_end(time, InodeId::from_raw(u64::MAX))[..];
            if is_due && ending.len() < limit {
                ending.push(InodeId::from_raw(key::number_at(key, 9)));
            }
            is_due && ending.len() < limit
        });
        ending
    }

    /// Returns up to `limit` deleted objects in the order of their expiry, from the one at `first` on.
    #[must_use]
    #[doc(hidden)]
    pub fn trash_from(self, first: TrashPosition, limit: usize) -> Vec<TrashPosition> {
        let from = key::trash_end(first.due, first.inode);
        self.tables.rows.collect(b"e", &from, limit, |key, _| TrashPosition {
            due: TimeNs::from_raw(key::number_at(key, 1).cast_signed()),
            inode: InodeId::from_raw(key::number_at(key, 9)),
        })
    }
}

/// A place in the order in which deleted objects expire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct TrashPosition {
    due: TimeNs,
    /// The object.
    pub inode: InodeId,
}

impl TrashPosition {
    /// The place before all objects.
    pub const FIRST: Self = Self { due: TimeNs::from_raw(0), inode: InodeId::from_raw(0) };

    /// Returns the place just behind this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self { inode: InodeId::from_raw(self.inode.raw().saturating_add(1)), ..self }
    }
}

/// A deleted object that can be restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TrashEntry {
    /// Its attributes.
    pub attr: Attr,
    /// Its last full path. Permanently deleted directories appear as `...`.
    pub path: Vec<u8>,
    /// Its last parent directory.
    pub parent: InodeId,
    /// Whether that directory is also in the trash, or permanently deleted.
    pub is_parent_deleted: bool,
    /// When it was deleted.
    pub deleted: TimeNs,
    /// When it expires.
    pub end: TimeNs,
}

/// Returns up to `limit` objects in a cell's trash, in inode order starting at `from`, from a point-in-time view of its
/// store.
pub fn trash_in_view(
    view: Arc<dyn StoreView>,
    cell: CellId,
    from: InodeId,
    limit: usize,
) -> Result<Vec<TrashEntry>, FormatError> {
    Ok(deletions_in_view(view, cell, from, limit)?.into_iter().map(|(entry, _)| entry).collect())
}

/// Like [`trash_in_view`], with the deleters.
#[doc(hidden)]
pub fn deletions_in_view(
    view: Arc<dyn StoreView>,
    cell: CellId,
    from: InodeId,
    limit: usize,
) -> Result<Vec<(TrashEntry, Author)>, FormatError> {
    let state = MetaState::of_view(view, cell)?;
    let rows = state.tables.rows.collect(b"w", &key::trashed(from), limit, |key, value| {
        (InodeId::from_raw(key::number_at(key, 1)), decode::<TrashRow>(key, value))
    });
    let above = directories_above(&state, rows.iter().map(|(_, row)| row.parent));
    let trashed = |(inode, row): (InodeId, TrashRow)| {
        let attr = state.tables.inode(inode)?.attr(inode).into();
        let end = state.clock().stamp(row.due());
        let TrashRow { deleted, parent, name, deleter, .. } = row;
        let path = path(&above, cell.root(), &(parent, name.as_bytes().to_vec()));
        let is_parent_deleted = state.tables.need_live_dir(parent).is_err();
        Some((TrashEntry { attr, path, parent, is_parent_deleted, deleted, end }, deleter))
    };
    Ok(rows.into_iter().filter_map(trashed).collect())
}

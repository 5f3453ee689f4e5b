//! Derives the [content tag](ContentTag) of a chunk.
//!
//! A chunk's bytes change only under a new version, so its id and version serve as its tag, and a write stores nothing.
//! A row records an exception: a tag that came with the data from another cell, or that was kept when repair changed
//! the version. The row names the version that it applies to, so any later grant voids it.

use mooseng_types::{ChunkId, FormatVersion};

use crate::chunk::ChunkRow;
use crate::codec::v1::row::Number;
use crate::codec::v1::row::pin::TagRow;
use crate::key::pin as key;
use crate::snapshot::{ContentTag, SnapshotId};
use crate::tables::{Cuts, CutsMut};

/// The layout of a tag's `change`: bit 0 is set if the chunk is settled, the next 32 bits are its granted version, and
/// the number of forced recoveries begins at this bit.
const RECOVERIES_SHIFT: u32 = 33;

impl ContentTag {
    /// Whether the chunk that it names gets a new version before its bytes change. A suspended or dead writer needs none.
    #[must_use]
    #[doc(hidden)]
    pub fn is_settled(self) -> bool {
        self.change & super::suspension::SUSPENDED == 0 && self.change & 1 == 1
    }
}

/// Returns the stored tag if it was recorded for this `change`, and otherwise the chunk's own tag.
fn tag(chunk: ChunkId, change: u64, stored: Option<TagRow>) -> ContentTag {
    stored
        .filter(|stored| stored.valid_at == change)
        .map_or(ContentTag { chunk, change }, |stored| stored.tag)
}

impl Cuts<'_> {
    /// Returns the tag of a committed chunk. It identifies the bytes only while no session holds the lease.
    #[must_use]
    pub fn content_tag(self, chunk: ChunkId, row: &ChunkRow) -> ContentTag {
        tag(chunk, self.content_version(row), self.tables.row(&key::content_tag(chunk)))
    }

    /// Returns the tag under which other cells have a chunk's committed bytes. A recovery of this cell voids a stored
    /// tag only because the local copies may have changed.
    pub(crate) fn original_tag(self, chunk: ChunkId, row: &ChunkRow) -> ContentTag {
        let change = self.content_version(row);
        // This compares all bits below the number of recoveries.
        let is_same_version = |row: &TagRow| (row.valid_at ^ change).trailing_zeros() >= RECOVERIES_SHIFT;
        let stored = self.tables.row::<TagRow>(&key::content_tag(chunk)).filter(is_same_version);
        stored.map_or(ContentTag { chunk, change }, |stored| stored.tag)
    }

    /// Returns the tag that a chunk had at an open snapshot, given its row at that time.
    pub(crate) fn content_tag_as_of(
        self,
        snapshot: SnapshotId,
        chunk: ChunkId,
        row: &ChunkRow,
    ) -> ContentTag {
        tag(chunk, self.content_version(row), self.row_as_of(snapshot, &key::content_tag(chunk)))
    }

    /// Returns the newest snapshot at the chunk's last change. Changes without any snapshot are not recorded, so
    /// the result may be too old, but only if it precedes every snapshot that is still kept.
    pub(crate) fn birth(self, chunk: ChunkId) -> Option<SnapshotId> {
        self.tables.row(&key::birth(chunk)).map(|Number(id)| SnapshotId::from_raw(id))
    }

    /// Returns the tag that a repair step must give back to the chunk, or `None` if no other cell can know it.
    pub(crate) fn tag_to_keep(self, chunk: ChunkId, row: &ChunkRow) -> Option<ContentTag> {
        let is_known = self.tables.format_version >= FormatVersion::CELLS
            && (!self.tables.rows.snapshots().subscribers.is_empty()
                || self.tables.rows.contains(&key::content_tag(chunk)));
        is_known.then(|| self.content_tag(chunk, row))
    }

    fn recoveries(self) -> u64 {
        self.tables.row(key::RECOVERIES).map_or(0, |Number(count)| count)
    }

    /// Returns the `change` of a chunk's own tag. A chunk is *settled* if its last version is committed and its copies
    /// do not differ. Reconciliation may change the bytes that readers get, but ends under the version that it began
    /// with. The settled bit makes the tag differ nevertheless.
    fn content_version(self, row: &ChunkRow) -> u64 {
        let is_settled = row.committed == row.granted && !row.differs;
        (self.recoveries() << RECOVERIES_SHIFT) | (u64::from(row.granted.raw()) << 1) | u64::from(is_settled)
    }
}

impl CutsMut<'_> {
    /// Records that a file's chunk changes after the newest snapshot, which is called its birth.
    pub(crate) fn mark_chunk_changed(&mut self, chunk: ChunkId, row: &ChunkRow) {
        let Some(&newest) = self.tables.rows.snapshots().snapshots.keys().next_back() else { return };
        if row.inode != crate::detached::NO_FILE {
            self.tables.rows.mark_changed(&crate::key::inode(row.inode));
            self.set_birth(chunk, newest);
        }
    }

    pub(crate) fn set_birth(&mut self, chunk: ChunkId, birth: SnapshotId) {
        if self.tables.cuts().birth(chunk) != Some(birth) {
            self.tables.rows.put(&key::birth(chunk), Number(birth.raw()).encode().into());
        }
    }

    /// Gives a chunk this tag until its version changes.
    pub(crate) fn set_content_tag(&mut self, chunk: ChunkId, row: &ChunkRow, tag: ContentTag) {
        let row = TagRow { valid_at: self.tables.cuts().content_version(row), tag };
        self.tables.rows.put(&key::content_tag(chunk), row.encode().into());
    }

    /// Removes a chunk's stored tag and birth, if any.
    pub(crate) fn drop_content_tag(&mut self, chunk: ChunkId) {
        if self.tables.format_version < FormatVersion::CELLS {
            return;
        }
        for key in [key::content_tag(chunk), key::birth(chunk)] {
            if self.tables.rows.contains(&key) {
                self.tables.rows.delete(&key);
            }
        }
    }

    /// Changes every tag after a forced recovery: the lost entries may have issued versions that will be issued again.
    /// Open rounds end, because their records hold the old tags.
    pub(crate) fn void_content_tags(&mut self) {
        if self.tables.format_version >= FormatVersion::CELLS {
            for snapshot in self.tables.rows.snapshots().open().collect::<Vec<_>>() {
                super::snapshot::abandon(self.tables, None, snapshot);
            }
            self.tables
                .rows
                .put(key::RECOVERIES, Number(self.tables.cuts().recoveries() + 1).encode().into());
        }
    }
}

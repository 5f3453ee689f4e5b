//! Copy-on-write for chunks: makes them [shared](crate::sharing), and keeps their references.
//!
//! Commands see a shared chunk as the row that it would have as their file's own. Storing or killing that *view* changes
//! only the file's reference.
//!
//! A *holder* is a position that refers to a shared chunk: in a live file, a snapshot, a pin, a stand-in or a staged
//! round. Its *reference* row has the length and the holes with which it sees the chunk.

use bytes::Bytes;
use mooseng_types::{ChunkId, ChunkIndex, ClassId, FormatVersion, InodeId};

use super::allocation;
use crate::chunk::{ChunkRow, bytes};
use crate::codec::v1::row::tree::Fields as _;
use crate::codec::v1::row::{Number, decode};
use crate::detached::{NO_FILE, SHARED};
use crate::key::{self, tree};
use crate::pin::ExtentId;
use crate::sharing::{Holder, Reference};
use crate::tables::{SharedChunks, SharedChunksMut};
use crate::timeline;
use crate::tree_snapshot::{Cover, TreeImage};

impl ChunkRow {
    /// Returns the bytes of data in the chunk itself.
    pub(crate) fn own_bytes(&self) -> u64 {
        match &self.below {
            Some(below) => bytes(&below.patched),
            None => bytes(&allocation::outside_holes(self, self.valid_length)),
        }
    }
}

impl SharedChunks<'_> {
    /// Whether this format version has shared chunks.
    pub(crate) fn shares_chunks(self) -> bool {
        self.tables.format_version >= FormatVersion::RESILIENCE
    }

    pub(crate) fn is_shared_chunk(self, chunk: ChunkId) -> bool {
        self.shares_chunks() && self.tables.chunk(chunk).is_some_and(|row| row.is_shared())
    }

    /// Returns a chunk as a position sees it, which may be in a snapshot.
    pub(crate) fn chunk_in(self, chunk: ChunkId, at: ExtentId) -> Option<ChunkRow> {
        let row = self.tables.chunk(chunk)?;
        // `original` is `None` for a position in a live file, and `Some` for one in a snapshot.
        let holder = match self.tables.rows.trees.original(at.0) {
            None if !row.is_shared() || at.0 == NO_FILE => return Some(row),
            Some(_) if !row.is_shared() => return Some(ChunkRow { inode: at.0, ..row }),
            None => Holder::file(at),
            Some((number, original)) => {
                let image = self.tables.rows.head(&key::file_chunk(original, at.1)).as_of(number);
                Holder { table: image.map_or(Holder::LIVE_FILE, |(table, _)| table), at: (original, at.1) }
            }
        };
        Some(self.tables.row::<Reference>(&holder.key(chunk))?.view(row, at))
    }

    /// Returns up to `limit` chunks of a file from `first` on, however far apart they lie.
    #[must_use]
    #[doc(hidden)]
    pub fn extents_from(self, inode: InodeId, first: ChunkIndex, limit: usize) -> Vec<(ChunkId, ChunkRow)> {
        let placed = self.tables.chunks_from(inode, first, limit).into_iter();
        placed.filter_map(|(index, chunk)| Some((chunk, self.chunk_in(chunk, (inode, index))?))).collect()
    }

    /// Returns the first references to a chunk: those of files, then of the oldest snapshots, then of pins.
    pub(crate) fn references(self, chunk: ChunkId, limit: usize) -> Vec<(Holder, Reference)> {
        self.tables.rows.collect(&tree::numbered(tree::REFERENCES, chunk.raw()), &[], limit, |key, value| {
            (Holder::in_key(key), decode(key, value))
        })
    }

    /// Returns the reference that gives this view.
    pub(crate) fn reference_to(self, view: &ChunkRow) -> Reference {
        let class = self.tables.inode(view.inode).map_or(ClassId::from_raw(0), |file| file.class);
        Reference { valid_length: view.valid_length, holes: view.holes.clone(), class }
    }

    /// Whether the next lease at a position is that of a new patch, because the chunk must keep its bytes. That holds
    /// for an idle, committed chunk that is shared, that a snapshot of a tree still needs, or that a mirror has pinned.
    #[must_use]
    #[doc(hidden)]
    pub fn is_immutable(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.shares_chunks()
            && row.lease.is_none()
            && !row.is_uncommitted()
            && (self.is_shared_chunk(chunk)
                || self.tables.rows.image_due(&key::file_chunk(row.inode, row.index), row.inode).is_some()
                || !self.tables.cuts().pins_on(chunk, row).is_empty())
    }

    /// Returns the table of the snapshot in whose held bytes a chunk counts: the oldest that holds it, unless a file
    /// does.
    fn paying_table(self, chunk: ChunkId) -> Option<u64> {
        let (first, _) = self.references(chunk, 1).pop()?;
        first.image_table()
    }

    /// Returns the data that files have dropped while this was their newest snapshot, and that none has now.
    #[must_use]
    #[doc(hidden)]
    pub fn held_bytes(self, table: u64) -> u64 {
        self.tables.row(&tree::numbered(tree::HELD_BYTES, table)).map_or(0, |Number(bytes)| bytes)
    }
}

impl SharedChunksMut<'_> {
    /// Must precede every change of the content at a position. Gives its chunk to the snapshots and pins that need it.
    pub(crate) fn preserve_extent(&mut self, at: ExtentId) {
        let key = key::file_chunk(at.0, at.1);
        let due = self.tables.rows.image_due(&key, at.0);
        let may_be_needed = due.is_some() || self.tables.rows.snapshots().open().next().is_some();
        if !self.tables.shared_chunks().shares_chunks() || !may_be_needed {
            return;
        }
        // Only an idle chunk is kept here. A chunk that was leased at a cut got its image then, and every later grant
        // has called this function first.
        let idle = self.tables.chunk_at(at.0, at.1).filter(|(chunk, row)| {
            row.lease.is_none() && !row.is_uncommitted() && !self.tables.session_table().is_tail(*chunk, row)
        });
        if let Some(due) = due {
            self.put_extent_image(at, due, idle.as_ref());
        }
        if let Some((chunk, row)) = idle {
            let pins = self.tables.cuts().pins_on(chunk, &row);
            self.tables.cuts_mut().hold_for_pins(chunk, &row, pins);
        }
    }

    /// Records in a snapshot's table which chunk a position has, if any.
    pub(super) fn put_extent_image(
        &mut self,
        at: ExtentId,
        (table, cover): (u64, Cover),
        extent: Option<&(ChunkId, ChunkRow)>,
    ) {
        if let Some((chunk, row)) = extent {
            self.hold_extent(*chunk, row, Holder { table, at });
        }
        let value = extent.map(|(chunk, _)| Number(chunk.raw()).encode().into());
        self.tables.rows.put_tree_image(table, &key::file_chunk(at.0, at.1), &TreeImage { cover, value });
    }

    /// Adds a holder to an idle chunk, and to all chunks underneath it.
    pub(crate) fn hold_extent(&mut self, chunk: ChunkId, view: &ChunkRow, holder: Holder) {
        for (chunk, view) in
            self.tables.shared_chunks().bases_of(view).into_iter().rev().chain([(chunk, view.clone())])
        {
            self.freeze(chunk);
            self.set_reference(chunk, holder, Some(&self.tables.shared_chunks().reference_to(&view)));
        }
    }

    /// Removes a holder from a shared chunk, and from all chunks underneath it.
    pub(crate) fn release_extent(&mut self, chunk: ChunkId, holder: Holder) {
        for chunk in self.tables.shared_chunks().stack_ids(chunk) {
            self.release(chunk, holder);
        }
    }

    /// Makes a file's own chunk a shared one.
    pub(super) fn freeze(&mut self, chunk: ChunkId) {
        let Some(mut row) = self.tables.chunk(chunk).filter(|row| !row.is_shared()) else { return };
        if row.granted.raw() < u32::MAX && self.tables.patch_over(chunk, &row).is_some() {
            // A merge in progress would put the patch's bytes into the chunk, so a new version voids it. From format
            // version 21, that version also tells a restore that no merge has happened.
            let next = self.tables.timelines().next_version(chunk, row.granted);
            if self.tables.shared_chunks().supports_integrity() {
                self.tables.chunk_table_mut().reserve_exactly(chunk, &mut row, timeline::next_unmerged(next));
            } else if row.committed < row.granted {
                self.tables.chunk_table_mut().reserve_exactly(chunk, &mut row, next);
            }
        }
        self.drop_successor(chunk);
        self.tables.rows.put(
            &Holder::file(row.position()).key(chunk),
            self.tables.shared_chunks().reference_to(&row).to_row(),
        );
        self.tables.store_chunk(chunk, &ChunkRow { inode: NO_FILE, index: SHARED, ..row });
    }

    /// Sets or deletes a reference. A chunk that no file has counts for the oldest snapshot that holds it.
    pub(crate) fn set_reference(&mut self, chunk: ChunkId, holder: Holder, reference: Option<&Reference>) {
        let old_payer = self.tables.shared_chunks().paying_table(chunk);
        match reference {
            Some(reference) => self.tables.rows.put(&holder.key(chunk), reference.to_row()),
            None => self.tables.rows.delete(&holder.key(chunk)),
        }
        // Its goal depends on its holders.
        self.tables.touched.chunks.push(chunk);
        let new_payer = self.tables.shared_chunks().paying_table(chunk);
        if new_payer == old_payer {
            return;
        }
        let bytes = self.tables.chunk(chunk).map_or(0, |row| row.own_bytes().cast_signed());
        if let Some(table) = old_payer {
            self.add_held_bytes(table, -bytes);
        }
        if let Some(table) = new_payer {
            self.add_held_bytes(table, bytes);
        }
    }

    fn add_held_bytes(&mut self, table: u64, change: i64) {
        let held = self.tables.shared_chunks().held_bytes(table).saturating_add_signed(change);
        self.tables.rows.put(&tree::numbered(tree::HELD_BYTES, table), Number(held).encode().into());
    }

    /// Deletes a reference, and with the last one the chunk.
    pub(crate) fn release(&mut self, chunk: ChunkId, holder: Holder) {
        let Some(row) = self.tables.chunk(chunk) else { return };
        self.set_reference(chunk, holder, None);
        if holder.is_live_file() && row.below.is_none() {
            self.tables.rows.discard(&tree::of_extent(tree::MERGEABLE, holder.at));
        }
        if self.tables.shared_chunks().references(chunk, 1).is_empty() {
            self.tables.kill_row(chunk, row)
        } else {
            self.thaw(chunk)
        }
    }

    /// Handles a shared chunk that may have only a file left as its holder. Underneath a patch, it waits to be merged.
    /// Before format version 21, it otherwise becomes the file's own again, although a backup may give it to others.
    pub(crate) fn thaw(&mut self, chunk: ChunkId) {
        let Some(row) = self.tables.chunk(chunk).filter(ChunkRow::is_shared) else { return };
        // Reading two references tells whether there is exactly one.
        let mut references = self.tables.shared_chunks().references(chunk, 2);
        let Some((holder, reference)) = references.pop() else { return };
        if !references.is_empty() || !holder.is_live_file() {
            return;
        }
        let at = holder.at;
        let mergeable = tree::of_extent(tree::MERGEABLE, at);
        // If the file's row names another chunk, this one lies underneath a patch.
        if self.tables.row(&key::file_chunk(at.0, at.1)).map(Number::chunk) != Some(chunk) {
            return self.tables.rows.put(&mergeable, Bytes::from_static(&[1]));
        }
        if row.below.is_none() {
            self.tables.rows.discard(&mergeable);
        }
        if self.tables.shared_chunks().supports_integrity() {
            return;
        }
        self.tables.rows.delete(&Holder::file(at).key(chunk));
        self.tables.store_chunk(chunk, &reference.view(row, at));
    }
}

//! Before-images: the old values of rows, which are read to see the rows as of a snapshot. The overlay stores them
//! whenever a row is written, so no command can miss one. Each snapshot has a *table* of them, with the first change of
//! each row after its cut. A snapshot is *open* while a round sends it to another cell (docs/design/mirrors.md).
//!
//! They are ordinary rows, so the rolling hash covers them, and restarts and Raft snapshots keep them.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::FormatVersion;

use super::Overlay;
use crate::codec::v1::row::{Number, decode};
use crate::key::{self, Versioned};
use crate::snapshot::{Image, SnapshotId, SnapshotPhase, Snapshots};

/// Consecutive rows. `None` stands for a key that did not exist at the snapshot.
pub(crate) struct RowPage {
    pub(crate) rows: BTreeMap<Vec<u8>, Option<Bytes>>,
    /// The key at which the scan continues; `None` at its end.
    pub(crate) next: Option<Vec<u8>>,
}

impl RowPage {
    /// Returns an empty page that ends before this key at the latest.
    pub(super) fn before(end: Option<Vec<u8>>) -> Self {
        Self { rows: BTreeMap::new(), next: end }
    }

    /// Adds up to `limit` rows that were read from one source; earlier sources take precedence. A source with `limit`
    /// rows may have more, so the page ends after its last row at the latest.
    pub(super) fn add(&mut self, source: Vec<(Vec<u8>, Option<Bytes>)>, limit: usize) {
        if let Some((last, _)) = source.get(limit - 1) {
            self.next = self.next.take().into_iter().chain([key::after(last)]).min();
        }
        for (key, value) in source {
            self.rows.entry(key).or_insert(value);
        }
        if let Some(end) = &self.next {
            self.rows.split_off(end);
        }
    }
}

/// Returns the value in an image that an open snapshot reads. Stops the process if it was not kept.
fn value_of(image: Image, key: &[u8]) -> Option<Bytes> {
    match image {
        Image::Absent => None,
        Image::Value(value) => Some(value),
        Image::KeyOnly => panic!("an open snapshot lacks the value of row {}", key.escape_ascii()),
    }
}

impl Overlay {
    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    /// Returns the snapshots for a change, which [`Overlay::save_snapshots`] stores.
    pub(crate) fn snapshots_mut(&mut self) -> &mut Snapshots {
        self.snapshots_changed = true;
        &mut self.snapshots
    }

    /// Sets the snapshots from their stored row.
    pub(crate) fn load_snapshots(&mut self, snapshots: Snapshots) {
        self.snapshots = snapshots;
    }

    pub(crate) fn has_unsaved_snapshots(&self) -> bool {
        self.snapshots_changed
    }

    pub(crate) fn save_snapshots(&mut self) {
        self.snapshots_changed = false;
        self.put(key::SNAPSHOTS, self.snapshots.encode().into());
    }

    /// Stores what the snapshots need of a row that is about to be written or deleted.
    #[inline]
    pub(super) fn before_change(&mut self, key: &[u8], deletes: bool) {
        if self.snapshots.snapshots.is_empty() {
            return;
        }
        let Some(kind) = key::versioned(key).filter(|kind| *kind != Versioned::OnRequest) else { return };
        if let Versioned::PartOf(inode) = kind {
            self.mark_changed(&key::inode(inode));
        }
        self.capture(key, kind == Versioned::Listed, deletes);
    }

    /// Makes the next round list an inode or a directory entry as changed, even if its row stays the same.
    pub(crate) fn mark_changed(&mut self, key: &[u8]) {
        self.capture(key, true, false);
    }

    /// Keeps a row that is [versioned on request](Versioned::OnRequest) for the open snapshots.
    pub(crate) fn keep_image(&mut self, key: &[u8]) {
        self.capture(key, false, false);
    }

    /// Stores the image of a row in the newest table that is not released, unless the row has one since that snapshot.
    /// Rounds find their changes by the keys of *listed* rows, so those always get an image. Values and other rows are
    /// needed only while a snapshot is open.
    fn capture(&mut self, key: &[u8], is_listed: bool, deletes: bool) {
        let keeps_value = self.snapshots.open().next().is_some();
        let kept = self
            .snapshots
            .snapshots
            .iter()
            .rev()
            .find(|(_, snapshot)| snapshot.phase != SnapshotPhase::Released);
        let Some((&table, _)) = kept else { return };
        if !is_listed && !keeps_value {
            return;
        }
        // Later tables are released, and will be merged into this one.
        match self.first_image(table, key) {
            // The row was created after the snapshot and is deleted again, so a temporary file leaves no image behind.
            Some((found, Image::Absent)) if deletes && found == table && self.is_last_cut(table) => {
                self.delete_image(table, key);
            }
            Some(_) => {}
            None => match self.get(key) {
                None if deletes => {}
                None => self.put_image(table, key, &Image::Absent),
                Some(value) if keeps_value => self.put_image(table, key, &Image::Value(value)),
                Some(_) => self.put_image(table, key, &Image::KeyOnly),
            },
        }
    }

    /// Whether no subscriber can have a row that was created after this snapshot. That requires that no later snapshot
    /// exists. From format version 20, none may even have been taken: a subscriber may have installed most of a round
    /// that omitted files, and whose snapshot was then abandoned.
    fn is_last_cut(&self, table: SnapshotId) -> bool {
        let may_omit = || {
            let stored =
                self.get(&key::FORMAT_VERSION).map(|value| decode::<Number>(&key::FORMAT_VERSION, &value));
            stored.is_some_and(|Number(version)| version >= u64::from(FormatVersion::RESILIENCE.raw()))
        };
        self.snapshots.tables_from(table).eq([table]) && (table.raw() == self.snapshots.last || !may_omit())
    }

    /// Adds an image that the table does not have.
    pub(crate) fn put_image(&mut self, table: SnapshotId, key: &[u8], image: &Image) {
        self.put(&key::image(table.raw(), key), image.encode());
        self.count_image(table, key, 1);
    }

    /// Deletes an image that the table has.
    pub(crate) fn delete_image(&mut self, table: SnapshotId, key: &[u8]) {
        self.delete(&key::image(table.raw(), key));
        self.count_image(table, key, -1);
    }

    fn count_image(&mut self, table: SnapshotId, key: &[u8], change: i64) {
        if key::versioned(key) == Some(Versioned::Listed)
            && let Some(snapshot) = self.snapshots_mut().snapshots.get_mut(&table)
        {
            snapshot.changes = snapshot.changes.saturating_add_signed(change);
        }
    }

    pub(crate) fn image(&self, table: SnapshotId, key: &[u8]) -> Option<Image> {
        let key = key::image(table.raw(), key);
        self.read(&key, |value| decode(&key, value))
    }

    /// Returns the image of a row's first change since a snapshot, and the table that has it.
    pub(crate) fn first_image(&self, since: SnapshotId, key: &[u8]) -> Option<(SnapshotId, Image)> {
        self.snapshots.tables_from(since).find_map(|table| Some((table, self.image(table, key)?)))
    }

    /// Returns up to `limit` images of a table whose keys have this prefix, starting at `from`.
    pub(crate) fn images(
        &self,
        table: SnapshotId,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Vec<(Vec<u8>, Image)> {
        let prefix = key::image(table.raw(), prefix);
        let from = key::image(table.raw(), from);
        self.collect(&prefix, &from, limit, |key, value| (key::imaged(key).to_vec(), decode(key, value)))
    }

    /// Returns a row as of an open snapshot.
    pub(crate) fn get_as_of(&self, snapshot: SnapshotId, key: &[u8]) -> Option<Bytes> {
        match self.first_image(snapshot, key) {
            Some((_, image)) => value_of(image, key),
            None => self.get(key),
        }
    }

    /// Scans the rows with this prefix as of an open snapshot. It reads up to `limit` rows of each table.
    pub(crate) fn page_as_of(
        &self,
        snapshot: SnapshotId,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> RowPage {
        let mut page = RowPage::before(None);
        for (&table, _) in self.snapshots.snapshots.range(snapshot..) {
            let images = self.images(table, prefix, from, limit).into_iter();
            page.add(images.map(|(key, image)| (key.clone(), value_of(image, &key))).collect(), limit);
        }
        self.add_live_rows(&mut page, prefix, from, limit);
        page
    }

    /// Completes a page that has its images. It reads no further than the page's end, because every page would otherwise
    /// pass all rows that were deleted since the snapshot.
    pub(super) fn add_live_rows(&self, page: &mut RowPage, prefix: &[u8], from: &[u8], limit: usize) {
        let live = self.collect_before(prefix, from, page.next.as_deref(), limit, |key, value| {
            (key.to_vec(), Some(Bytes::copy_from_slice(value)))
        });
        page.add(live, limit);
    }

    /// Scans the keys with this prefix that changed after snapshot `since` and before `until`, or up to now. The page has
    /// no values.
    pub(crate) fn changed_page(
        &self,
        since: SnapshotId,
        until: Option<SnapshotId>,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> RowPage {
        let tables =
            self.snapshots.tables_from(since).take_while(|&table| until.is_none_or(|end| table < end));
        let mut page = RowPage::before(None);
        for table in tables {
            let images = self.images(table, prefix, from, limit).into_iter();
            page.add(images.map(|(key, _)| (key, None)).collect(), limit);
        }
        page
    }
}

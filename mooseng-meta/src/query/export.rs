//! Exports a round: the difference between two snapshots, or all of one.
//!
//! A cursor is `1 inode part key` within the objects and `2 key` within the names. It names rows, not before-images, so
//! it stays valid across merges and on every replica. A shared directory has `0 key` within its entries, and no names.
//!
//! A *round* brings a *subscriber* (a mirror, or another member of a shared directory) from the snapshot that it has,
//! the *base*, to a newer one. A *full* round has no base, and ships everything.

mod shared;

use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use mooseng_types::{AclKind, CellId, FileKind, FileName, FsError, InodeId};

use crate::codec::v1::row::{Number, decode};
use crate::inode::{Dentry, InodeRow};
use crate::key;
use crate::overlay::RowPage;
use crate::snapshot::{
    EXPORT_BYTES_MAX, ExportCursor, ExportPage, Extent, ObjectId, ObjectRecord, Record, SnapshotId,
};
use crate::tables::{Cuts, Tables};

const ENTRIES: u8 = 0;
const OBJECTS: u8 = 1;
const NAMES: u8 = 2;

/// The parts of an object, in the order of export.
const HEAD: u8 = 0;
const XATTRS: u8 = 1;
const EXTENTS: u8 = 2;

/// Rows read from each table at a time. Extended attributes can be large.
const SCAN_ROWS: usize = 128;
const SCAN_XATTRS: usize = 8;
/// A list of extended attributes or extents that has reached this size continues in a new record.
const LIST_BYTES: usize = 16 << 10;
/// The budget that a key without a record uses, so that a page's work is bounded too.
const SKIP_BYTES: usize = 32;
/// Upper bounds of encoded sizes: a list's header, an extent or attribute without its contents, and a hole.
const ITEM_BYTES: usize = 40;
const HOLE_BYTES: usize = 8;

impl Cuts<'_> {
    /// Returns the records of a subscriber's open round from `cursor` on. The page ends once it has `budget` bytes, at
    /// most [`EXPORT_BYTES_MAX`], and always advances. Returns `NotFound` if no round is open, and `Invalid` for a
    /// malformed cursor.
    pub fn export(
        self,
        subscriber: CellId,
        cursor: &ExportCursor,
        budget: usize,
    ) -> Result<ExportPage, FsError> {
        let cell = subscriber;
        let is_shared = self.tables.is_shared();
        let subscriber = self.snapshots().subscriber(cell).ok_or(FsError::NotFound)?;
        let mut export = Export {
            tables: self.tables,
            snapshot: subscriber.open.ok_or(FsError::NotFound)?,
            base: subscriber.base,
            member: is_shared.then_some(cell),
            records: Vec::new(),
            bytes_left: budget.clamp(1, EXPORT_BYTES_MAX),
            list_bytes: 0,
        };
        let flow = match cursor.as_bytes() {
            [] if is_shared => export.member(),
            [ENTRIES, from @ ..] if is_shared => export.entries(from),
            [] => export.all(InodeId::from_raw(0), (HEAD, &[])),
            // The eight bytes after `OBJECTS` are the inode.
            bytes @ [OBJECTS, _, _, _, _, _, _, _, _, part @ HEAD..=EXTENTS, from @ ..] => {
                export.all(InodeId::from_raw(key::number_at(bytes, 1)), (*part, from))
            }
            [NAMES, from @ ..] if !is_shared => export.names(from),
            _ => return Err(FsError::Invalid),
        };
        Ok(ExportPage { records: export.records, next: flow.break_value() })
    }
}

/// Ends a page, with the position of the next.
type Flow = ControlFlow<ExportCursor>;

/// Returns the cursor for a position within an object.
fn within(inode: InodeId, part: u8, from: &[u8]) -> ExportCursor {
    ExportCursor([&[OBJECTS], &inode.raw().to_be_bytes()[..], &[part], from].concat())
}

/// Calls `visit` for each row of consecutive pages.
fn each_row(
    from: &[u8],
    page: impl Fn(&[u8]) -> RowPage,
    mut visit: impl FnMut(&[u8], Option<Bytes>) -> Flow,
) -> Flow {
    let mut next = Some(from.to_vec());
    while let Some(from) = next {
        let page = page(&from);
        for (key, value) in page.rows {
            visit(&key, value)?;
        }
        next = page.next;
    }
    Continue(())
}

struct Export<'a> {
    tables: &'a Tables,
    snapshot: SnapshotId,
    /// `None` in a full round.
    base: Option<SnapshotId>,
    /// The subscriber, in a shared directory.
    member: Option<CellId>,
    records: Vec<Record>,
    bytes_left: usize,
    /// The size of the last record's list; 0 if the next item must begin a new record.
    list_bytes: usize,
}

impl Export<'_> {
    fn stop_if_full(&self, at: impl FnOnce() -> ExportCursor) -> Flow {
        if self.bytes_left == 0 { Break(at()) } else { Continue(()) }
    }

    fn spend(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
    }

    fn push(&mut self, record: Record) {
        self.spend(record.encode().len());
        self.records.push(record);
        self.list_bytes = 0;
    }

    /// Visits the keys of a table that belong to the round: all keys in a full round, and otherwise the changed ones.
    /// Each comes with its value at the snapshot, which is `None` if the row did not exist then.
    fn each_listed(
        &mut self,
        table: &[u8],
        from: &[u8],
        visit: impl Fn(&mut Self, &[u8], Option<Bytes>) -> Flow,
    ) -> Flow {
        let rows = &self.tables.rows;
        let snapshot = self.snapshot;
        match self.base {
            None => each_row(
                from,
                |from| rows.page_as_of(snapshot, table, from, SCAN_ROWS),
                |key, value| visit(self, key, value),
            ),
            Some(base) => each_row(
                from,
                |from| rows.changed_page(base, Some(snapshot), table, from, SCAN_ROWS),
                |key, _| visit(self, key, rows.get_as_of(snapshot, key)),
            ),
        }
    }

    /// Exports the objects from this part of `first` on, and then the names.
    fn all(&mut self, first: InodeId, resume: (u8, &[u8])) -> Flow {
        self.each_listed(b"i", &key::inode(first), |export, key, value| {
            let inode = InodeId::from_raw(key::number_at(key, 1));
            let row = value.map(|value| decode::<InodeRow>(key, &value));
            // An object without a name is shipped only if it was in the trash. A member of a shared directory gets only
            // the objects that `ships_to_member` selects.
            let row = row.filter(|row| {
                row.nlink > 0 || export.tables.cuts().trashed_as_of(export.snapshot, inode).is_some()
            });
            let is_shipped = |member| export.tables.cuts().ships_to_member(member, inode);
            let row = if row.is_some() && export.member.is_none_or(is_shipped) { row } else { None };
            export.object(inode, row, if inode == first { resume } else { (HEAD, &[]) })
        })?;
        if self.member.is_some() { Continue(()) } else { self.names(&[]) }
    }

    /// Exports one object, from the key `from` of its `part` on. `row` is `None` if the round does not ship the object.
    fn object(&mut self, inode: InodeId, row: Option<InodeRow>, (part, from): (u8, &[u8])) -> Flow {
        if part == HEAD {
            self.stop_if_full(|| within(inode, HEAD, &[]))?;
            if row.is_some_and(|row| row.nlink == 0)
                && let Some(trashed) = self.tables.cuts().trashed_as_of(self.snapshot, inode)
            {
                self.push(Record::Trashed(Box::new(trashed)));
            }
            match &row {
                Some(row) => self.push(Record::Object(Box::new(self.head(inode, row)))),
                None if self.base.is_some() && self.member.is_none() => {
                    self.push(Record::Gone { object: ObjectId::of(inode) })
                }
                None => self.spend(SKIP_BYTES),
            }
        }
        let Some(row) = row else { return Continue(()) };
        // A directory's quotas are shipped as extended attributes, and their keys sort before those of the real ones.
        // Generation 0 means that the cell has never had a quota.
        if part <= XATTRS
            && row.is_dir()
            && self.tables.quotas.generation > 0
            && from < &key::xattrs(inode)[..]
        {
            self.xattrs(inode, key::usage::quotas(inode), from)?;
        }
        if part <= XATTRS && row.xattr_names > 0 && self.member.is_none() {
            self.xattrs(inode, key::xattrs(inode), from)?;
        }
        if row.is_file() {
            self.extents(inode, if part == EXTENTS { from } else { &[] })?;
        }
        Continue(())
    }

    fn head(&self, inode: InodeId, row: &InodeRow) -> ObjectRecord {
        let get =
            |has: bool, key: &[u8]| has.then(|| self.tables.rows.get_as_of(self.snapshot, key)).flatten();
        let acl = |kind: AclKind| get(row.flags.has(kind.flag()), &key::acl(inode, kind));
        ObjectRecord {
            inline: get(row.is_file(), &key::inline(inode)),
            target: get(row.kind == FileKind::Symlink, &key::target(inode)),
            access_acl: acl(AclKind::Access),
            default_acl: acl(AclKind::Default),
            ..ObjectRecord::of(ObjectId::of(inode), row)
        }
    }

    /// Accounts for an item of a list, and returns whether the last record has room for it.
    fn add_item(&mut self, bytes: usize) -> bool {
        let has_room = self.list_bytes > 0 && self.list_bytes < LIST_BYTES;
        self.list_bytes = if has_room { self.list_bytes + bytes } else { bytes };
        self.spend(if has_room { bytes } else { bytes + ITEM_BYTES });
        has_room
    }

    fn xattrs(&mut self, inode: InodeId, prefix: [u8; 9], from: &[u8]) -> Flow {
        let rows = &self.tables.rows;
        let snapshot = self.snapshot;
        let page = |from: &[u8]| rows.page_as_of(snapshot, &prefix, from, SCAN_XATTRS);
        each_row(from, page, |key, value| {
            self.stop_if_full(|| within(inode, XATTRS, key))?;
            let Some(value) = value else {
                self.spend(SKIP_BYTES);
                return Continue(());
            };
            let name = Bytes::copy_from_slice(&key[prefix.len()..]);
            let has_room = self.add_item(ITEM_BYTES + name.len() + value.len());
            match (has_room, self.records.last_mut()) {
                (true, Some(Record::Xattrs { xattrs, .. })) => xattrs.push((name, value)),
                _ => self
                    .records
                    .push(Record::Xattrs { object: ObjectId::of(inode), xattrs: vec![(name, value)] }),
            }
            Continue(())
        })
    }

    fn extents(&mut self, inode: InodeId, from: &[u8]) -> Flow {
        let tables = self.tables;
        let snapshot = self.snapshot;
        let prefix = key::file_chunks(inode);
        let page = |from: &[u8]| tables.rows.page_as_of(snapshot, &prefix, from, SCAN_ROWS);
        self.list_bytes = 0;
        each_row(from, page, |key, value| {
            self.stop_if_full(|| within(inode, EXTENTS, key))?;
            let placed = value.map(|value| decode::<Number>(key, &value).chunk());
            let Some((chunk, row)) = placed
                .and_then(|placed| tables.cuts().committed_as_of(snapshot, placed, key::pin::extent(key)))
            else {
                self.spend(SKIP_BYTES);
                return Continue(());
            };
            let mut extent = Extent::of(tables.cuts().content_tag_as_of(snapshot, chunk, &row), &row);
            if tables.cuts().had_doubtful_holes(snapshot, &row, extent.tag) {
                extent.holes.clear();
            }
            let has_room = self.add_item(ITEM_BYTES + HOLE_BYTES * extent.holes.len());
            match (has_room, self.records.last_mut()) {
                (true, Some(Record::Extents { extents, .. })) => extents.push(extent),
                _ => {
                    self.records.push(Record::Extents { object: ObjectId::of(inode), extents: vec![extent] })
                }
            }
            Continue(())
        })
    }

    fn names(&mut self, from: &[u8]) -> Flow {
        self.each_listed(b"d", from, |export, key, value| {
            export.stop_if_full(|| ExportCursor([&[NAMES], key].concat()))?;
            // A full round has nothing to say about a name that does not exist. Any other round ships it without a
            // target, as a removal.
            if value.is_none() && export.base.is_none() {
                export.spend(SKIP_BYTES);
                return Continue(());
            }
            let Ok(name) = FileName::parse(key::dentry_name(key)) else {
                crate::damage::stop(key, None, "invalid name")
            };
            let dentry = value.map(|value| decode::<Dentry>(key, &value));
            let target = dentry.map(|dentry| (ObjectId::of(dentry.inode), dentry.kind));
            let parent = ObjectId::of(InodeId::from_raw(key::number_at(key, 1)));
            export.push(Record::Name { parent, name, target });
            Continue(())
        })
    }
}

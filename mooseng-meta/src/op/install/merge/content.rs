//! The content of a staged version, and the local inode that gets it.

use bytes::Bytes;
use mooseng_types::{CellId, ChunkIndex, InodeFlags, InodeId};
use xxhash_rust::xxh3::Xxh3;

use crate::codec::v1::row::decode;
use crate::inode::InodeRow;
use crate::key;
use crate::op::install::staging::{chunk_with, wanted};
use crate::op::{allocation, class, links};
use crate::snapshot::{ContentTag, Extent, ObjectId, ObjectRecord, Record};
use crate::staged_chunks::WantedExtent;
use crate::tables::Tables;

/// The value of a needed object's row once extents of it are staged.
pub(super) const HAS_EXTENTS: Bytes = Bytes::from_static(&[2]);

/// An object of the source.
pub(super) struct Content {
    pub(super) record: Box<ObjectRecord>,
    extents: Vec<Extent>,
}

impl Content {
    pub(super) fn staged(tables: &Tables, source: CellId, object: ObjectId) -> Option<Self> {
        let count = object.count();
        // An object's own record has the number 0, and the records of its extents have higher ones.
        let Record::Object(record) = tables.row(&key::install::object_record(source, count, 0))? else {
            return None;
        };
        // A scan costs many times as much as a read, and most files are small. So a row tells whether there are
        // extents, and without any the scan gets the limit 0.
        let has_extents = tables.rows.get(&key::install::needed(source, count)) == Some(HAS_EXTENTS);
        let prefix = key::install::object(source, count);
        let first = key::install::object_record(source, count, 1);
        let records = tables.rows.collect(&prefix, &first, if has_extents { usize::MAX } else { 0 }, decode);
        let extents = records.into_iter().flat_map(|record| match record {
            Record::Extents { extents, .. } => extents,
            _ => Vec::new(),
        });
        Some(Self { record, extents: extents.collect() })
    }

    /// Returns the extents, at the positions by which the source locates them.
    pub(super) fn wanted(&self, cell: CellId) -> impl Iterator<Item = WantedExtent> {
        let inode = self.record.object.in_cell(cell);
        self.extents.iter().map(move |extent| wanted(inode, self.record.class, extent))
    }

    /// Returns a hash by which a local inode with this content is found. A match must be confirmed with `is_held_by`.
    pub(super) fn fingerprint(&self, cell: CellId) -> u64 {
        let data = self.record.inline.as_ref().or(self.record.target.as_ref());
        fingerprint(&self.record.row(cell), data, self.extents.first().map(|extent| extent.tag))
    }

    /// Whether an inode has exactly this content, and no writer may be changing it. It must have the same type and
    /// size, the same inline data or link target, as many chunks as there are extents, and an idle chunk with the bytes
    /// of each.
    pub(super) fn is_held_by(&self, tables: &Tables, inode: InodeId) -> bool {
        let staged = &self.record;
        let has = |extent: &Extent| {
            chunk_with(tables, inode, extent).is_some_and(|(_, row)| row.valid_length == extent.valid_length)
        };
        tables
            .inode(inode)
            .is_some_and(|row| (row.kind, row.size, row.rdev) == (staged.kind, staged.size, staged.rdev))
            && (tables.inline(inode), tables.rows.get(&key::target(inode)))
                == (staged.inline.clone(), staged.target.clone())
            && tables.chunks_from(inode, ChunkIndex::from_raw(0), self.extents.len() + 1).len()
                == self.extents.len()
            && self.extents.iter().all(has)
    }

    /// Fills a new inode, which awaits its attributes and its name. All extents must be staged.
    pub(super) fn create(&self, tables: &mut Tables, source: CellId, inode: InodeId) {
        let mut row = InodeRow {
            nlink: 0,
            parent: InodeId::from_raw(0),
            xattr_names: 0,
            class: class::DEFAULT,
            flags: InodeFlags::NONE,
            ..self.record.row(tables.cell)
        };
        tables.goals_mut().join_class(row.class);
        if row.is_file() {
            tables.counters.totals.used_bytes = tables.counters.totals.used_bytes.saturating_add(row.size);
        }
        links::mark_unnamed(tables, inode, &mut row);
        tables.put_inode(inode, &row);
        for (key, value) in
            [(key::inline(inode), &self.record.inline), (key::target(inode), &self.record.target)]
        {
            if let Some(value) = value {
                tables.rows.put(&key, value.clone());
            }
        }
        for (wanted, extent) in self.wanted(tables.cell).zip(&self.extents) {
            tables.imports_mut().attach_staged_to(inode, source, &wanted, extent.holes.clone());
        }
        let shipped = row.allocated;
        allocation::count_shipped_data(tables, inode, &mut row);
        if row.allocated != shipped {
            tables.put_inode(inode, &row);
        }
    }
}

/// Returns the value that [`Content::fingerprint`] has for this object in any member, under any name.
pub(super) fn fingerprint_of(tables: &Tables, inode: InodeId) -> Option<u64> {
    let data = tables.inline(inode).or_else(|| tables.rows.get(&key::target(inode)));
    let first = tables.chunks_from(inode, ChunkIndex::from_raw(0), 1).pop();
    let tag = first.and_then(|(_, chunk)| Some(tables.cuts().content_tag(chunk, &tables.chunk(chunk)?)));
    Some(fingerprint(&tables.inode(inode)?, data.as_ref(), tag))
}

/// The creation time tells apart the objects that have equal content.
fn fingerprint(row: &InodeRow, data: Option<&Bytes>, first: Option<ContentTag>) -> u64 {
    let (chunk, change) = first.map_or((0, 0), |tag| (tag.chunk.raw(), tag.change));
    let mut hash = Xxh3::new();
    for number in [row.kind.raw().into(), row.btime.raw().cast_unsigned(), row.size, chunk, change] {
        hash.update(&number.to_be_bytes());
    }
    hash.update(data.map_or(&[], |data| data));
    hash.digest()
}

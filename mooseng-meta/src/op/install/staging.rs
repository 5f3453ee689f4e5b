//! Stores the records of a round, tracks the extents that they need, and checks them before publication.

use std::collections::BTreeMap;

use mooseng_types::{CellId, ChunkId, ChunkIndex, ClassId, FileKind, FsError, InodeId};

use super::pass::{Progress, Run};
use crate::chunk::ChunkRow;
use crate::codec::v1::row::{RowValue, decode};
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Writer};
use crate::key;
use crate::snapshot::{Extent, ObjectId, Record};
use crate::staged_chunks::WantedExtent;
use crate::tables::Tables;

/// The row of an extent whose data the file did not have when it was staged.
struct Want(WantedExtent);

impl Want {
    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 32);
        w.inode(self.0.inode);
        w.index(self.0.index);
        w.content_tag(self.0.tag);
        w.var(self.0.valid_length.into());
        w.var(self.0.class.raw().into());
        w.finish()
    }
}

impl RowValue for Want {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let inode = r.inode()?;
        let index = r.index()?;
        let tag = r.content_tag()?;
        let valid_length = r.narrow()?;
        let class = ClassId::from_raw(r.narrow()?);
        r.finish(Self(WantedExtent { inode, index, tag, valid_length, class }))
    }
}

pub(super) fn put_want(tables: &mut Tables, source: CellId, wanted: WantedExtent) {
    tables
        .rows
        .put(&key::install::want(source, wanted.inode.count(), wanted.index), Want(wanted).encode().into());
}

pub(super) fn wanted(inode: InodeId, class: ClassId, extent: &Extent) -> WantedExtent {
    WantedExtent { inode, index: extent.index, tag: extent.tag, valid_length: extent.valid_length, class }
}

/// Returns the file's chunk, if it already holds the extent's bytes.
pub(super) fn chunk_with(tables: &Tables, inode: InodeId, extent: &Extent) -> Option<(ChunkId, ChunkRow)> {
    tables.chunk_at(inode, extent.index).filter(|(chunk, row)| {
        let is_stable = !row.is_uncommitted() && row.lease.is_none();
        is_stable
            && row.valid_length >= extent.valid_length
            && tables.cuts().content_tag(*chunk, row) == extent.tag
    })
}

/// Returns the key of an object's record or of one of its parts. The object has the number 0, so that it is found
/// without a scan; its parts follow it in the round, so their numbers are higher.
pub(super) fn record_key(source: CellId, record: &Record, number: u64) -> Vec<u8> {
    let number = if matches!(record, Record::Object(_)) { 0 } else { number };
    key::install::object_record(source, record.object().count(), number)
}

/// Returns the type and class of a staged object.
fn staged_object(tables: &Tables, source: CellId, object: ObjectId) -> Option<(FileKind, ClassId)> {
    match tables.row(&key::install::object_record(source, object.count(), 0))? {
        Record::Object(record) => Some((record.kind, record.class)),
        _ => None,
    }
}

/// Whether a round has staged this object. If it is an orphan, the round may rely on its chunks.
pub(crate) fn is_expected(tables: &Tables, inode: InodeId) -> bool {
    let is_staged = |source: CellId| {
        if tables.is_shared() {
            tables.rows.contains(&key::install::reserved(source, inode))
        } else {
            staged_object(tables, source, ObjectId::of(inode)).is_some()
        }
    };
    tables.cell != CellId::ROOT && tables.imports().sources().iter().any(|(source, _)| is_staged(*source))
}

/// Checks a page, and returns the type and class of the objects that it describes.
fn validate(
    tables: &Tables,
    source: CellId,
    records: &[Record],
) -> Result<BTreeMap<ObjectId, (FileKind, ClassId)>, FsError> {
    let mut objects = BTreeMap::new();
    for record in records {
        let object = record.object();
        let known = || objects.get(&object).copied().or_else(|| staged_object(tables, source, object));
        // `None` means that the record is invalid. `Known` and `Entry` belong only to rounds of shared directories.
        let found = match record {
            Record::Object(staged) => {
                let is_same_kind =
                    tables.inode(object.in_cell(tables.cell)).is_none_or(|row| row.kind == staged.kind);
                (object.count() > 0 && is_same_kind && known().is_none())
                    .then_some((staged.kind, staged.class))
            }
            Record::Xattrs { .. } => known(),
            Record::Extents { .. } => known().filter(|(kind, _)| *kind == FileKind::File),
            // The page comes again once this cell has inherited the format version.
            Record::Trashed(_) if !tables.namespace().is_trash_mirrored() => {
                return Err(FsError::NotSupported);
            }
            Record::Name { .. } | Record::Gone { .. } | Record::Trashed(_) => continue,
            Record::Known(_) | Record::Entry(_) => None,
        };
        objects.insert(object, found.ok_or(FsError::Invalid)?);
    }
    Ok(objects)
}

/// Stores a page whose first record has the number `first`.
pub(super) fn store(
    tables: &mut Tables,
    source: CellId,
    first: u64,
    records: &[Record],
) -> Result<(), FsError> {
    let objects = validate(tables, source, records)?;
    for (number, record) in (first..).zip(records) {
        let object = record.object();
        let count = record.object().count();
        let key = match record {
            // An object goes with its last name, which has a record of its own. So this record is needed only for an
            // object in a mirrored trash.
            Record::Gone { .. }
                if !tables.namespace().is_trash_mirrored()
                    || tables.trashed(object.in_cell(tables.cell)).is_none() =>
            {
                continue;
            }
            Record::Gone { .. } | Record::Trashed(_) => key::install::trashed(source, count),
            Record::Name { name, .. } => key::install::name(source, count, name),
            _ => record_key(source, record, number),
        };
        tables.rows.put(&key, record.encode().into());
        if let (Record::Extents { extents, .. }, Some(&(_, class))) = (record, objects.get(&object)) {
            let inode = object.in_cell(tables.cell);
            for extent in extents {
                if chunk_with(tables, inode, extent).is_none() {
                    put_want(tables, source, wanted(inode, class, extent));
                }
            }
        }
    }
    Ok(())
}

/// Returns up to `limit` staged extents that follow `after` and whose files lack their data.
pub(crate) fn wanted_extents(
    tables: &Tables,
    source: CellId,
    after: Option<(InodeId, ChunkIndex)>,
    limit: usize,
) -> Vec<WantedExtent> {
    // The appended zero gives the lowest key after that of `after`.
    let from =
        after.map(|(inode, index)| [key::install::want(source, inode.count(), index), vec![0]].concat());
    let read = |key: &[u8], value: &[u8]| decode::<Want>(key, value).0;
    tables.rows.collect(&key::install::wants(source), &from.unwrap_or_default(), limit, read)
}

/// Continues to check that each wanted extent is staged or omitted. Gives `WouldBlock` at one that is neither.
pub(super) fn check_extents(run: &mut Run<'_>) -> Progress {
    run.each(&key::install::wants(run.source), |run, key, value| {
        let Want(wanted) = decode(key, value);
        let is_ready = run.tables.imports().is_staged(run.source, &wanted) || run.omits(wanted.inode);
        if is_ready { Ok(()) } else { Err(FsError::WouldBlock) }
    })
}

/// Continues to check that each name lies in a directory and leads to an object of its type. Both must be staged, or,
/// unless the round is full, exist already.
pub(super) fn check_names(run: &mut Run<'_>) -> Progress {
    // An empty full round would delete everything.
    if run.round.is_full() && staged_object(run.tables, run.source, ObjectId::ROOT).is_none() {
        return Err(FsError::Invalid);
    }
    run.each(&key::install::names(run.source), |run, key, value| {
        let Record::Name { parent, target: Some((target, kind)), .. } = decode(key, value) else {
            return Ok(());
        };
        let kind_of = |object: ObjectId| {
            let live = || {
                run.tables
                    .inode(object.in_cell(run.tables.cell))
                    .filter(|row| row.nlink > 0 && !run.round.is_full())
            };
            staged_object(run.tables, run.source, object).map(|(kind, _)| kind).or_else(|| Some(live()?.kind))
        };
        let fits = kind_of(parent) == Some(FileKind::Directory) && kind_of(target) == Some(kind);
        if fits { Ok(()) } else { Err(FsError::Invalid) }
    })
}

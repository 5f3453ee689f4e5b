//! Stages the records of a member, and decides which content must be fetched.
//!
//! The entries arrive first. They show which versions are new, and which local inodes the round will release. An object
//! that equals such an inode has been renamed, and needs no chunk.

use bytes::Bytes;
use mooseng_types::{CellId, FileKind, FormatVersion, FsError, InodeId};

use super::content::{Content, HAS_EXTENTS, fingerprint_of};
use super::remote::Remote;
use crate::codec::v1::row::Number;
use crate::crdt::{PathKey, is_conflict_name};
use crate::key::{self, install as keys};
use crate::mirror::InboundRound;
use crate::op::install::staging::put_want;
use crate::shared;
use crate::snapshot::{EntryRecord, ObjectId, Record};
use crate::tables::Tables;

/// The value of a row that matters only by its existence.
const PRESENT: Bytes = Bytes::from_static(&[1]);
/// Stands for several released inodes with one fingerprint. None is reused: an open file could get another's name.
const AMBIGUOUS: u64 = 0;

/// The object whose records are arriving. It is kept in the round's `resume`.
#[derive(Clone, Copy, Default)]
struct Current {
    /// Its count, which is its number within the source cell; 0 before the first object.
    count: u64,
    /// The lowest index that its next extent may have; `u64::MAX` if it is not a file.
    next_index: u64,
}

impl Current {
    fn of(round: &InboundRound) -> Self {
        Self { count: key::number_at(&round.resume, 0), next_index: key::number_at(&round.resume, 8) }
    }

    /// Returns the state after a record that is not the first, or `None` if it cannot come here. All entries must
    /// precede the objects. These must ascend by number, and each file is followed by its extents in ascending order.
    fn after(self, record: &Record) -> Option<Self> {
        match record {
            Record::Entry(entry) => (self.count == 0 && is_valid(entry)).then_some(self),
            Record::Object(object) => {
                (object.object.count() > self.count && object.kind != FileKind::Directory).then(|| Self {
                    count: object.object.count(),
                    next_index: if object.kind == FileKind::File { 0 } else { u64::MAX },
                })
            }
            Record::Extents { object, extents } if self.count > 0 && object.count() == self.count => {
                extents.iter().try_fold(self, |at, extent| {
                    let index = u64::from(extent.index.raw());
                    (index >= at.next_index).then_some(Self { next_index: index + 1, ..at })
                })
            }
            _ => None,
        }
    }
}

/// Whether an entry has a permitted path, and lists exactly one object for each version that is not a directory.
fn is_valid(EntryRecord { key, entry, objects }: &EntryRecord) -> bool {
    let files = entry.versions().iter().filter(|version| !version.is_directory());
    let is_placed = !shared::is_root(key) || (*key == shared::root_key() && objects.is_empty());
    is_placed
        && !is_conflict_name(key.name.as_bytes())
        && files.map(|version| version.dot).eq(objects.iter().map(|(dot, _)| *dot))
}

/// Stores a page that continues the round. Gives `Invalid`, and changes nothing, if its records are out of order.
pub(in crate::op::install) fn store(
    tables: &mut Tables,
    source: CellId,
    round: &mut InboundRound,
    records: &[Record],
    is_last: bool,
) -> Result<(), FsError> {
    let first = round.position.records;
    // The first record of a round must be the source's known vector.
    let (known, rest) = match records {
        [known @ Record::Known(_), rest @ ..] if first == 0 => (Some(known), rest),
        [_, ..] if first == 0 => return Err(FsError::Invalid),
        _ => (None, records),
    };
    let end = rest.iter().try_fold(Current::of(round), Current::after).ok_or(FsError::Invalid)?;

    if let Some(known) = known {
        tables.rows.put(&keys::known(source), known.encode().into());
    }
    let Some(remote) = Remote::of(tables, source, round) else { return Ok(()) };
    let mut current = Current::of(round).count;
    for (number, record) in (first..).zip(records) {
        let count = record.object().count();
        match record {
            Record::Known(_) => {}
            Record::Entry(entry) => {
                tables.rows.put(&keys::entry(source, &entry.key), record.encode().into());
                note_entry(tables, &remote, entry);
            }
            _ => {
                if count != current {
                    end_object(tables, source, current);
                    current = count;
                }
                if tables.rows.contains(&keys::needed(source, count)) {
                    tables.rows.put(
                        &crate::op::install::staging::record_key(source, record, number),
                        record.encode().into(),
                    );
                    if matches!(record, Record::Extents { .. }) {
                        tables.rows.put(&keys::needed(source, count), HAS_EXTENTS);
                    }
                }
            }
        }
    }
    round.resume = [end.count.to_be_bytes(), end.next_index.to_be_bytes()].concat().into();
    if is_last {
        end_object(tables, source, current);
        round.resume = Bytes::new();
    }
    Ok(())
}

/// Queues a staged entry, and records the objects that it needs and the inodes that it releases.
fn note_entry(tables: &mut Tables, remote: &Remote, EntryRecord { key, entry, objects }: &EntryRecord) {
    let source = remote.source;
    let row = tables.path_table().path_row(key);
    let merged = remote.merged(tables, key, &row.entry);
    let is_new = |dot| merged.version(dot).is_some() && row.entry.version(dot).is_none();
    let is_addition = merged.versions().iter().any(|version| is_new(version.dot));
    tables.rows.put(&keys::queued(source, is_addition, key), PRESENT);
    if entry.directory_attributes().is_some() && !shared::is_root(key) {
        tables.rows.put(&keys::directory(source, key.path_hash()), key.encode_row().into());
    }
    // A new version most resembles the one that it supersedes. `false` sorts first, so this prefers a file that the
    // merge drops.
    let base = row.files.iter().min_by_key(|file| merged.version(file.dot).is_some());
    let base = if tables.format_version >= FormatVersion::RESILIENCE { base } else { None };
    for (_, object) in objects.iter().filter(|(dot, _)| is_new(*dot)) {
        tables.rows.put(&keys::needed(source, object.count()), PRESENT);
        if let Some(base) = base {
            tables.rows.put(
                &keys::base(source, object.in_cell(tables.cell)),
                Number(base.inode.raw()).encode().into(),
            );
        }
    }
    for file in row.files.iter().filter(|file| merged.version(file.dot).is_none()) {
        if let Some(fingerprint) = fingerprint_of(tables, file.inode) {
            let key = keys::released(source, fingerprint);
            let inode = if tables.rows.contains(&key) { AMBIGUOUS } else { file.inode.raw() };
            tables.rows.put(&key, Number(inode).encode().into());
        }
    }
}

/// Makes a file that was just installed the base of what other rounds bring for its path. They often bring the same
/// version, and then share its chunks instead of copying them.
pub(super) fn rebase_rivals(tables: &mut Tables, remote: &Remote, key: &PathKey, installed: InodeId) {
    if !tables.shared_chunks().supports_integrity() {
        return;
    }
    for &rival in &remote.rivals {
        let Some(Record::Entry(record)) = tables.row(&keys::entry(rival, key)) else { continue };
        for (_, object) in &record.objects {
            if tables.rows.contains(&keys::needed(rival, object.count())) {
                tables.rows.put(
                    &keys::base(rival, object.in_cell(tables.cell)),
                    Number(installed.raw()).encode().into(),
                );
            }
        }
    }
}

/// Assigns a released inode to an object whose records are complete, or else asks for all its extents. The importer
/// clones those that this cell has.
fn end_object(tables: &mut Tables, source: CellId, count: u64) {
    let Some(content) = ObjectId::new(count).and_then(|object| Content::staged(tables, source, object))
    else {
        return;
    };
    let key = keys::released(source, content.fingerprint(tables.cell));
    let released = tables.row(&key).map(|Number(raw)| InodeId::from_raw(raw));
    if let Some(inode) = released.filter(|inode| content.is_held_by(tables, *inode)) {
        tables.rows.delete(&key);
        tables.rows.put(&keys::reusable(source, count), Number(inode.raw()).encode().into());
        tables.rows.put(&keys::reserved(source, inode), PRESENT);
    } else {
        for wanted in content.wanted(tables.cell) {
            put_want(tables, source, wanted);
        }
    }
}

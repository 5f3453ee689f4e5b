//! Exports the round of a shared directory's member: its known vector, its changed entries, and then their objects.
//!
//! An *entry* is the replicated state of one path, and the *known vector* covers every change that the member's entries
//! reflect (docs/design/shared-directories.md).

use std::ops::ControlFlow::Continue;

use mooseng_types::InodeId;

use super::{ENTRIES, Export, Flow, HEAD, SKIP_BYTES};
use crate::codec::v1::row::decode;
use crate::key::shared as keys;
use crate::shared::PathRow;
use crate::snapshot::{EntryRecord, ExportCursor, ObjectId, Record};

impl Export<'_> {
    pub(super) fn member(&mut self) -> Flow {
        self.push(Record::Known(
            self.tables.cuts().row_as_of(self.snapshot, keys::KNOWN).unwrap_or_default(),
        ));
        self.entries(&[])
    }

    /// Exports the entries from this key on, and then the objects.
    pub(super) fn entries(&mut self, from: &[u8]) -> Flow {
        self.each_listed(keys::PATHS, from, |export, key, value| {
            export.stop_if_full(|| ExportCursor([&[ENTRIES], key].concat()))?;
            // A changed key without a value is a deleted row. That happens only once all members know what it said, so
            // the round skips it.
            let Some((path, value)) = keys::parse_path(key).zip(value) else {
                export.spend(SKIP_BYTES);
                return Continue(());
            };
            let row: PathRow = decode(key, &value);
            let files = row.entry.versions().iter().filter_map(|version| row.placed(version.dot));
            let objects = files.map(|file| (file.dot, ObjectId::of(file.inode))).collect();
            export.push(Record::Entry(Box::new(EntryRecord { key: path, entry: row.entry, objects })));
            Continue(())
        })?;
        // The objects follow, from the first part of the first one.
        self.all(InodeId::from_raw(0), (HEAD, &[]))
    }
}

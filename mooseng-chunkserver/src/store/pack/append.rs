//! Appends records to the active container, and creates and seals containers.
//!
//! A *record* is one packed copy. Its *receipt* is a short entry that is written after the record's sync, and so proves
//! to the next start that the record was complete. A full container is *sealed* with an index of its records.

use std::io;

use mooseng_env::disk::OpenMode;
use mooseng_protocol::limits::PACKED_BYTES_MAX;
use mooseng_types::BLOCK_SIZE;

use super::format::{
    Bitmap, Entry, Head, Kind, Name, RECORDS_OFFSET, SECTOR, SLOTS_MAX, encode_index, encode_receipts,
};
use super::writer::{ActiveContainer, Writer};
use super::{NewCopy, Packs};
use crate::store::sidecar::encode_table;

static PADDING: [u8; SECTOR] = [0; SECTOR];

impl Packs {
    /// Durably stores copies, replacing those of the same chunks. Concurrent calls share one write and one sync. After
    /// an error, any of the copies may exist.
    pub(crate) fn append(&self, copies: Vec<NewCopy>) -> io::Result<()> {
        let is_valid = |copy: &NewCopy| {
            copy.data.len() <= PACKED_BYTES_MAX
                && copy.checksums.len() == copy.data.len().div_ceil(BLOCK_SIZE as usize)
        };
        if !copies.iter().all(is_valid) {
            let why = "a packed copy is too long, or does not have one checksum per block";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        self.appends.commit(copies, |copies| self.store(&mut *self.writer()?, &copies, false))
    }

    /// Appends `copies` and then deletes the records that they replace. With `sync_receipts`, the receipts are durable
    /// too, so that after a power cut a copy with a wrong checksum counts as damaged instead of being discarded as
    /// torn.
    pub(super) fn store(
        &self,
        writer: &mut Writer,
        mut copies: &[NewCopy],
        sync_receipts: bool,
    ) -> io::Result<()> {
        while !copies.is_empty() {
            let active = match writer.active.clone() {
                Some(active) => active,
                None => self.create(writer)?,
            };
            let entries = self.lay_out(&active, copies);
            if entries.is_empty() {
                self.seal(writer)?;
                continue;
            }
            let (batch, rest) = copies.split_at(entries.len());
            if let Err(error) = self.write_batch(writer, &active, batch, &entries, sync_receipts) {
                if active.slots == 0 {
                    self.discard(writer, active.name);
                }
                return Err(error);
            }
            self.save_deletions(writer)?;
            copies = rest;
        }
        Ok(())
    }

    /// Places as many of the first `copies` as fit into the active container.
    fn lay_out(&self, active: &ActiveContainer, copies: &[NewCopy]) -> Vec<Entry> {
        let mut end = active.end;
        let place = |(copy, slot): (&NewCopy, u16)| {
            let offset = u32::try_from(end).ok()?;
            let length = copy.data.len() as u32;
            let entry = Entry { chunk: copy.chunk, version: copy.version, length, offset, slot };
            end = entry.end();
            // An empty container takes one record of any size, or `store` would never end.
            (slot == 0 || end <= self.limits.container_bytes).then_some(entry)
        };
        copies.iter().zip(active.slots..SLOTS_MAX).map_while(place).collect()
    }

    /// Writes and syncs records, follows them with their receipts, and makes them visible.
    fn write_batch(
        &self,
        writer: &mut Writer,
        active: &ActiveContainer,
        copies: &[NewCopy],
        entries: &[Entry],
        sync_receipts: bool,
    ) -> io::Result<()> {
        let name = active.name;
        let file = &*active.file;
        let prefix = |(copy, entry): (&NewCopy, &Entry)| {
            [&entry.encode(Kind::Header, name, entry.offset.into())[..], &encode_table(&copy.checksums)]
                .concat()
        };
        let prefixes: Vec<_> = copies.iter().zip(entries).map(prefix).collect();
        let mut parts = Vec::with_capacity(3 * copies.len() + 1);
        for ((copy, entry), prefix) in copies.iter().zip(entries).zip(&prefixes) {
            let padding = entry.end() - entry.data_offset() - u64::from(entry.length);
            parts.extend([prefix, &copy.data[..], &PADDING[..padding as usize]]);
        }
        // No later write may touch a sector with an acknowledged record.
        let end = entries.last().map_or(active.end, |entry| entry.end());
        parts.push(&PADDING[..(end.next_multiple_of(SECTOR as u64) - end) as usize]);
        let end = writer.extend(file, active.end, &parts)?;
        writer.synced(file.sync_data())?;

        let receipts = encode_receipts(entries, name, end);
        let with_receipts = writer.extend_if_space(file, end, &[&receipts]);
        // The records are durable whatever became of the receipts, so they must be tracked.
        let end = *with_receipts.as_ref().unwrap_or(&end);
        if let Some(active) = &mut writer.active {
            active.end = end;
            active.slots += entries.len() as u16;
        }
        let mut table = self.table.lock();
        table.set_length(name.number, end);
        writer.unsaved.extend(table.insert(name.number, entries));
        drop(table);
        with_receipts?;
        if sync_receipts { writer.synced(file.sync_data()) } else { Ok(()) }
    }

    /// Creates the active container, with a durable name. The sync of its first records covers its head.
    fn create(&self, writer: &mut Writer) -> io::Result<ActiveContainer> {
        if !writer.has_directory {
            self.io.create_dir_all(&self.directory)?;
            writer.synced(self.io.sync_dir(self.directory.parent().unwrap_or(&self.directory)))?;
            writer.has_directory = true;
        }
        let number = writer.last_number.checked_add(1);
        writer.last_number =
            number.ok_or_else(|| io::Error::other("no container number is left; drain the disk"))?;
        let name = Name::new(writer.last_number, self.seed);
        let file = self.io.open(&self.path(name), OpenMode::CreateNew)?;
        self.table.lock().add_container(name, RECORDS_OFFSET, Bitmap::default());
        let head = Head::encode(name, self.cluster, &Bitmap::default());
        let written = file.write_vectored_at(&[&head, &head], 0);
        if let Err(error) = written.and_then(|()| writer.synced(self.io.sync_dir(&self.directory))) {
            self.discard(writer, name);
            return Err(error);
        }
        self.table.lock().cache_file(name.number, &file);
        Ok(writer.active.insert(ActiveContainer { name, file, end: RECORDS_OFFSET, slots: 0 }).clone())
    }

    /// Removes a new container if its first write has left it empty.
    fn discard(&self, writer: &mut Writer, name: Name) {
        writer.unsaved.insert(name.number);
        if let Err(error) = self.save_deletions(writer) {
            tracing::debug!(%error, path = %self.path(name).display(), "failed to remove an empty container");
        }
    }

    /// Ends the active container with its index. This needs no sync: startup rebuilds an incomplete index.
    pub(super) fn seal(&self, writer: &mut Writer) -> io::Result<()> {
        let Some(ActiveContainer { name, file, end, .. }) = writer.active.take() else { return Ok(()) };
        let entries = self.table.lock().entries_in(name.number);
        let end = writer.extend_if_space(&*file, end, &[&encode_index(&entries, name, end)])?;
        self.table.lock().set_length(name.number, end);
        Ok(())
    }
}

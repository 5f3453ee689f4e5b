//! Loads the containers at startup, from their indexes or by scanning them; `format.rs` defines their parts. Whether a
//! copy is loaded or left out, the outcome is made durable, even if the last process was killed before a sync.

use std::collections::BTreeMap;
use std::io;

use mooseng_env::DiskFile;
use mooseng_env::disk::OpenMode;

use super::Packs;
use super::format::{
    Bitmap, ENTRY_SIZE, Entry, HEAD_SIZE, Head, Kind, Name, RECORDS_OFFSET, Unusable, encode_index,
};
use super::writer::Writer;

/// How much a scan reads at once.
const SCAN_BYTES: u64 = 1 << 20;
/// A disk with more unreadable containers is failing, and does not load.
pub(super) const UNREADABLE_MAX: usize = 16;

/// Why a container was not loaded.
enum LoadError {
    /// A read has failed. The error may pass, so the container must stay as it is.
    Unreadable(io::Error),
    /// The container does not belong on this disk.
    Foreign(String),
    /// The error concerns the whole disk or the process.
    Fatal(io::Error),
}

impl From<io::Error> for LoadError {
    fn from(error: io::Error) -> Self {
        Self::Fatal(error)
    }
}

impl LoadError {
    /// Classifies the error of an open or a read. File systems report their own corruption with the last two codes.
    fn of_read(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN) => Self::Unreadable(error),
            _ => Self::Fatal(error),
        }
    }
}

impl Packs {
    pub(super) fn recover(&self) -> io::Result<()> {
        let paths = match self.io.list(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other?,
        };
        let mut names: Vec<_> =
            paths.iter().filter_map(|path| Name::parse(path.file_name()?.to_str()?)).collect();
        // The oldest container is loaded first, so that the later of two records of a chunk replaces the earlier. Of
        // two containers with one number, the one that this disk has created sorts first, and only that is loaded.
        names.sort_unstable_by_key(|name| {
            (name.number, *name != Name::new(name.number, self.seed), name.salt)
        });
        let mut writer = self.writer()?;
        writer.synced(self.io.sync_dir(&self.directory))?;
        let mut unreadable = 0;
        for name in names {
            let path = self.path(name);
            match self.load(&mut writer, name) {
                Ok(()) => {}
                Err(LoadError::Foreign(why)) => {
                    tracing::error!(path = %path.display(), why, "ignoring a container");
                    self.skipped.lock().push(path);
                    continue;
                }
                Err(LoadError::Unreadable(error)) if unreadable < UNREADABLE_MAX => {
                    unreadable += 1;
                    tracing::error!(%error, path = %path.display(), "a container is unreadable and its copies are missing; drain and replace the disk");
                    self.skipped.lock().push(path);
                }
                // The caller recognizes a lack of descriptors by its code.
                Err(LoadError::Fatal(error))
                    if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) =>
                {
                    return Err(error);
                }
                Err(LoadError::Unreadable(error) | LoadError::Fatal(error)) => {
                    return Err(io::Error::new(
                        error.kind(),
                        format!("cannot load {}: {error}", path.display()),
                    ));
                }
            }
            // New records must win over those of an unreadable container, which a later start may load.
            writer.last_number = name.number;
        }
        self.save_deletions(&mut writer)
    }

    /// Returns the number of containers that were not loaded.
    pub(crate) fn skipped(&self) -> usize {
        self.skipped.lock().len()
    }

    /// Stops counting the skipped containers that an operator has removed.
    pub(crate) fn recount_skipped(&self) {
        let mut skipped = self.skipped.lock().clone();
        skipped.retain(|path| {
            !self.io.open(path, OpenMode::Read).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        });
        *self.skipped.lock() = skipped;
    }

    fn load(&self, writer: &mut Writer, name: Name) -> Result<(), LoadError> {
        if self.table.lock().container(name.number).is_some() {
            let why =
                "another container has the same number; move the one from another disk out of the directory";
            return Err(LoadError::Foreign(why.to_owned()));
        }
        let file = self.io.open(&self.path(name), OpenMode::Write).map_err(LoadError::of_read)?;
        let mut length = file.len()?;
        let mut heads = vec![0; length.min(RECORDS_OFFSET) as usize];
        file.read_exact_at(&mut heads, 0).map_err(LoadError::of_read)?;
        let Head { mut deleted, incomplete } =
            Head::decode(name, self.cluster, &heads).map_err(|why| match why {
                Unusable::Cluster => LoadError::Foreign(why.to_string()),
                Unusable::Format(_) => LoadError::Fatal(io::Error::new(io::ErrorKind::InvalidData, why)),
            })?;

        let index = read_index(&*file, name, length).map_err(LoadError::of_read)?;
        let is_sealed = index.is_some();
        let mut entries = match index {
            Some(entries) => entries,
            None => self.rebuild(writer, &*file, name, length, &mut deleted)?,
        };
        entries.retain(|entry| !deleted.contains(entry.slot));
        // A container without live records is left to `save_deletions`, which removes it.
        if entries.is_empty() {
            writer.unsaved.insert(name.number);
        } else {
            if incomplete {
                let path = self.path(name);
                tracing::warn!(path = %path.display(), "a container's bitmap is invalid; deleted copies may reappear");
            }
            let head = Head::encode(name, self.cluster, &deleted);
            if heads.chunks(HEAD_SIZE).any(|copy| copy != head) {
                writer.write_head(&*file, &head)?;
            }
            if !is_sealed {
                let start = length.next_multiple_of(ENTRY_SIZE as u64);
                let parts =
                    [&[0; ENTRY_SIZE][..(start - length) as usize], &encode_index(&entries, name, start)];
                length = writer.extend_if_space(&*file, length, &parts)?;
            }
        }
        let mut table = self.table.lock();
        table.add_container(name, length, deleted);
        writer.unsaved.extend(table.insert(name.number, &entries));
        Ok(())
    }

    /// Returns the records of a container without a valid index, and adds the torn ones to `deleted`.
    fn rebuild(
        &self,
        writer: &mut Writer,
        file: &dyn DiskFile,
        name: Name,
        length: u64,
        deleted: &mut Bitmap,
    ) -> Result<Vec<Entry>, LoadError> {
        let (entries, synced_end) = scan(file, name, length).map_err(LoadError::of_read)?;
        // Only the records after the last receipt can be torn.
        for entry in entries.iter().filter(|entry| entry.end() > synced_end) {
            let is_whole = entry.end() <= length && rewrite_if_intact(file, *entry)?;
            if !is_whole && !deleted.contains(entry.slot) {
                let path = self.path(name);
                tracing::info!(path = %path.display(), chunk = %entry.chunk, "discarding a partly written copy");
                deleted.insert(entry.slot);
            }
        }
        writer.synced(file.sync_data())?;
        Ok(entries)
    }
}

/// Verifies a record and writes it again: after a failed sync, the page cache may hold data that the disk lacks and
/// that no later sync would write. Returns whether the record is intact.
fn rewrite_if_intact(file: &dyn DiskFile, entry: Entry) -> Result<bool, LoadError> {
    let mut record = vec![0; ENTRY_SIZE + entry.body_length()];
    file.read_exact_at(&mut record, entry.offset.into()).map_err(LoadError::of_read)?;
    let is_intact = entry.verifies(&record[ENTRY_SIZE..]);
    if is_intact {
        file.write_all_at(&record, entry.offset.into())?;
    }
    Ok(is_intact)
}

/// Reads the bytes from `start` to `end`, and returns the valid entries among them with their positions.
fn read_entries(
    file: &dyn DiskFile,
    name: Name,
    start: u64,
    end: u64,
) -> io::Result<Vec<(u64, Kind, Entry)>> {
    let mut bytes = vec![0; (end - start) as usize];
    file.read_exact_at(&mut bytes, start)?;
    let cells = bytes.as_chunks().0.iter().zip((start..).step_by(ENTRY_SIZE));
    Ok(cells
        .filter_map(|(cell, at)| Entry::decode(cell, name, at).map(|(kind, entry)| (at, kind, entry)))
        .collect())
}

/// Returns the index at the end of a container; `None` if any part of it is missing or invalid.
fn read_index(file: &dyn DiskFile, name: Name, length: u64) -> io::Result<Option<Vec<Entry>>> {
    let Some(end) = length.checked_sub(ENTRY_SIZE as u64) else { return Ok(None) };
    let [(_, Kind::Trailer, trailer)] = read_entries(file, name, end, length)?[..] else { return Ok(None) };
    let count = usize::from(trailer.slot);
    let found = read_entries(file, name, end - (count * ENTRY_SIZE) as u64, end)?;
    let receipts = found.into_iter().filter(|(_, kind, _)| *kind == Kind::Receipt);
    let entries: Vec<_> = receipts.map(|(.., entry)| entry).collect();
    Ok((entries.len() == count && entries.is_sorted_by(|a, b| a.slot < b.slot)).then_some(entries))
}

/// Returns every record that a valid entry describes, in the order of their slots, and the position up to which the
/// container is known to have been synced.
pub(super) fn scan(file: &dyn DiskFile, name: Name, length: u64) -> io::Result<(Vec<Entry>, u64)> {
    let mut entries = BTreeMap::new();
    let mut synced_end = 0;
    let mut record_end = 0;
    for start in (RECORDS_OFFSET..length).step_by(SCAN_BYTES as usize) {
        for (at, kind, entry) in read_entries(file, name, start, length.min(start + SCAN_BYTES))? {
            match kind {
                // File content is not taken for an entry even if its author knew the salt.
                _ if at < record_end => continue,
                Kind::Trailer => continue,
                Kind::Header => record_end = entry.end(),
                Kind::Receipt => synced_end = at,
            }
            entries.entry(entry.slot).or_insert(entry);
        }
    }
    Ok((entries.into_values().collect(), synced_end))
}

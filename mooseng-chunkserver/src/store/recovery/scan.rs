//! Scans a disk at startup for copies with a valid sidecar, fetched copies that a crash left unpublished, and invalid
//! files.

use std::io;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;

use mooseng_env::disk::OpenMode;
use mooseng_types::ReplicaId;

use super::catalogue::Catalogue;
use super::records::{packed_version, resolve_pairs};
use super::scanned::ScannedCopy;
use crate::store::disk::ChunkDisk;
use crate::store::name::{DATA, DELETED, META, Stem};
use crate::store::sidecar::{HEADER_SIZE, Header, HeaderFlags};

/// Directories, and sidecars within each, per reader thread. Disks are faster with several requests in flight.
const DIRECTORIES_PER_READER: usize = 32;
const SIDECARS_PER_READER: usize = 256;
/// Maximum number of reader threads.
const READERS_MAX: usize = 16;

/// The staging files of a fetched copy.
struct StagedFiles {
    replica: ReplicaId,
    data: PathBuf,
    meta: PathBuf,
}

/// Completes operations interrupted by a crash and scans the directories. Returns the copies in files with a valid
/// header, in order, and moves the others aside.
pub(in crate::store) fn scan_disk(disk: &ChunkDisk) -> io::Result<Vec<ScannedCopy>> {
    let catalogue = Catalogue::read(disk);
    finish_publishing(disk)?;
    let incoming = disk.layout().list_incoming()?;
    let deleted: Vec<ReplicaId> = incoming.iter().filter_map(|path| deleted_copy(path)).collect();
    let is_needed = |path: &PathBuf| {
        catalogue.needs(disk, path) || disk.create_log.is_log_file(path) || deleted_copy(path).is_some()
    };
    for leftover in incoming.iter().filter(|leftover| !is_needed(leftover)) {
        disk.disk.remove(leftover)?;
    }
    disk.layout().sync_incoming()?;
    disk.recreate_logged_copies()?;
    disk.space().measure()?;
    let mut found = Vec::new();
    // The copies are spread over 256 directories by `low`, the lowest byte of their chunk id.
    let all: Vec<u8> = (0..=255).collect();
    for (low, names) in all.iter().zip(parallel_map(&all, DIRECTORIES_PER_READER, |low| names_in(disk, *low)))
    {
        let names = names?;
        if !names.is_empty() {
            // A killed process may have left unsynced directory entries.
            disk.disk.sync_dir(&directory(disk, *low))?;
        }
        let mut unlisted = Vec::new();
        for (replica, (has_data, has_sidecar)) in names {
            let listed = catalogue.find(disk, replica);
            match ((has_data, has_sidecar), listed) {
                // The catalogue vouches for this copy, so its sidecar need not be read.
                ((true, true), Some(version)) if disk.create_log.version(replica).is_none() => {
                    let flags = HeaderFlags { version, interrupted: false, in_doubt: false };
                    found.push(ScannedCopy { replica, flags, dirty: false, packed: false });
                }
                ((true, true), _) => unlisted.push(replica),
                // One of the two files is missing. A crash has interrupted a deletion, or else an unpacking or a fetch,
                // in which case the copy's record in a container is still valid.
                _ if deleted.contains(&replica) || packed_version(disk, replica).is_some() => {
                    remove_incomplete(disk, replica)?;
                    disk.disk.sync_dir(&disk.layout().directory(replica))?;
                }
                ((true, false), _) => discard_invalid(disk, replica, "the sidecar is missing")?,
                _ => discard_invalid(disk, replica, "the data file is missing")?,
            }
        }
        let headers = parallel_map(&unlisted, SIDECARS_PER_READER, |replica| load_header(disk, *replica));
        for (replica, header) in unlisted.iter().zip(headers) {
            match header? {
                Ok(header) => found.push(ScannedCopy::new(&header)),
                // The copy also has a record in a container, so the invalid files do not make it broken.
                Err(_) if packed_version(disk, *replica).is_some() => disk.move_duplicate_aside(*replica),
                Err(why) => discard_invalid(disk, *replica, &why)?,
            }
        }
    }
    for replica in &deleted {
        disk.disk.remove(&disk.layout().deletion_path(*replica))?;
    }
    resolve_pairs(disk, &mut found)?;
    found.sort_unstable_by_key(|copy| copy.replica);
    Ok(found)
}

/// Returns the copy whose deletion a file in `incoming/` marks.
fn deleted_copy(path: &Path) -> Option<ReplicaId> {
    let (replica, extension) = Stem::split(path.file_name()?.to_str()?)?;
    (extension == DELETED).then_some(replica)
}

/// Maps `read` over the items in order, using several threads for more than `each` items.
fn parallel_map<T: Sync, R: Send>(of: &[T], each: usize, read: impl Fn(&T) -> R + Sync) -> Vec<R> {
    if of.len() <= each {
        return of.iter().map(read).collect();
    }
    let read = &read;
    thread::scope(|scope| {
        let some = of.chunks(each.max(of.len().div_ceil(READERS_MAX)));
        let readers: Vec<_> =
            some.map(|some| scope.spawn(move || some.iter().map(read).collect::<Vec<R>>())).collect();
        let done =
            readers.into_iter().map(|reader| reader.join().unwrap_or_else(|panic| resume_unwind(panic)));
        done.flatten().collect()
    })
}

fn directory(disk: &ChunkDisk, low: u8) -> PathBuf {
    disk.root().join(format!("{low:02x}"))
}

/// Lists the copies in a directory, with whether each has a data file and a sidecar. Sorted, so that startup is
/// deterministic.
fn names_in(disk: &ChunkDisk, low: u8) -> io::Result<Vec<(ReplicaId, (bool, bool))>> {
    let mut names: Vec<(ReplicaId, (bool, bool))> = Vec::new();
    for path in disk.disk.list(&directory(disk, low))? {
        match name_of(&path, low) {
            Some((replica, is_data)) => names.push((replica, (is_data, !is_data))),
            None => tracing::warn!(path = %path.display(), "ignoring an unexpected file"),
        }
    }
    names.sort_unstable();
    // Each file has an item so far. This merges those of one copy.
    names.dedup_by(|(next, (is_data, is_sidecar)), (kept, (has_data, has_sidecar))| {
        let is_same = *next == *kept;
        if is_same {
            *has_data |= *is_data;
            *has_sidecar |= *is_sidecar;
        }
        is_same
    });
    Ok(names)
}

/// Removes the leftovers of an interrupted creation, and moves other invalid files aside.
fn discard_invalid(disk: &ChunkDisk, replica: ReplicaId, why: &str) -> io::Result<()> {
    if never_written(disk, replica)? {
        return remove_incomplete(disk, replica);
    }
    disk.move_aside(replica, why);
    Ok(())
}

/// Publishes fetched copies whose placement a crash interrupted: they are complete, and the sidecar of the copy they
/// replace is already gone.
fn finish_publishing(disk: &ChunkDisk) -> io::Result<()> {
    for fetched in incoming_sidecars(disk)? {
        let file = match disk.disk.open(&fetched.meta, OpenMode::Read) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            // Skipping it would delete a copy that may be complete.
            Err(error) => return Err(error),
        };
        let Ok(header) = disk.read_header(fetched.replica, &*file)? else { continue };
        let length = |path: &Path| match disk.disk.open(path, OpenMode::Read) {
            Ok(file) => file.len().map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        let data = disk.layout().data_path(fetched.replica);
        let meta = disk.layout().meta_path(fetched.replica);
        let has_sidecar_in_place = length(&meta)?.is_some();
        let is_record_as_new =
            || packed_version(disk, fetched.replica).is_some_and(|version| version >= header.version);
        if has_sidecar_in_place || is_record_as_new() {
            continue;
        }
        disk.change_log.record(fetched.replica)?;
        let expected = Some(u64::from(header.length));
        match length(&fetched.data)? {
            found if found.is_some() && found == expected => disk.disk.rename(&fetched.data, &data)?,
            // The crash came between the two renames, so the data file is already in place.
            None if length(&data)? == expected => {}
            _ => continue,
        }
        disk.disk.rename(&fetched.meta, &meta)?;
        disk.disk.sync_dir(&disk.layout().directory(fetched.replica))?;
        disk.damaged().unmark(fetched.replica);
        tracing::info!(copy = %fetched.replica, disk = %disk.root().display(), "finished publishing a fetched copy");
    }
    Ok(())
}

/// Fetched copies that had their sidecar when the process stopped.
fn incoming_sidecars(disk: &ChunkDisk) -> io::Result<Vec<StagedFiles>> {
    let fetched = |meta: &PathBuf| {
        let (replica, rest) = Stem::split(meta.file_name()?.to_str()?)?;
        let number = rest.strip_suffix(META)?.strip_suffix('.')?.parse().ok()?;
        let data = disk.layout().incoming_path(replica, number, DATA);
        Some(StagedFiles { replica, data, meta: meta.clone() })
    };
    Ok(disk.layout().list_incoming()?.iter().filter_map(fetched).collect())
}

/// Returns the header of a copy, or why it is invalid.
fn load_header(disk: &ChunkDisk, replica: ReplicaId) -> io::Result<Result<Header, String>> {
    let file = disk.disk.open(&disk.layout().meta_path(replica), OpenMode::Read)?;
    disk.read_header(replica, &*file)
}

/// Whether files without a valid sidecar are leftovers of an interrupted creation. Data is written only after the
/// creation is logged or both files are durable. A sidecar that was written and is damaged proves nothing, since a
/// power cut may have lost the data.
fn never_written(disk: &ChunkDisk, replica: ReplicaId) -> io::Result<bool> {
    let open = |path: &Path| match disk.disk.open(path, OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    };
    let mut sector = [0; HEADER_SIZE];
    if let Some(meta) = open(&disk.layout().meta_path(replica))? {
        meta.read_at(&mut sector, 0)?;
    }
    let is_empty = match open(&disk.layout().data_path(replica))? {
        Some(data) => data.is_empty()?,
        None => true,
    };
    Ok(sector == [0; HEADER_SIZE] && is_empty)
}

fn remove_incomplete(disk: &ChunkDisk, replica: ReplicaId) -> io::Result<()> {
    tracing::info!(copy = %replica, disk = %disk.root().display(), "removing an incomplete copy");
    disk.layout().remove_if_exists(&disk.layout().meta_path(replica))?;
    disk.layout().remove_if_exists(&disk.layout().data_path(replica))
}

/// Parses a file name in directory `low`. Returns its copy, and whether it is the data file rather than the sidecar.
fn name_of(path: &Path, low: u8) -> Option<(ReplicaId, bool)> {
    let (replica, extension) = Stem::split(path.file_name()?.to_str()?)?;
    let is_data = match extension {
        DATA => true,
        META => false,
        _ => return None,
    };
    (replica.chunk().raw() & 0xff == u64::from(low)).then_some((replica, is_data))
}

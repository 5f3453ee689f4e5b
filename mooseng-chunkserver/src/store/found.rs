//! Scans a disk at startup for copies with a valid sidecar, fetched copies that a crash left unpublished, and invalid
//! files.

use std::io;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;

use mooseng_env::disk::OpenMode;
use mooseng_types::Part;

use super::catalogue::Catalogue;
use super::disk::ChunkDisk;
use super::name::Stem;
use super::sidecar::{HEADER_SIZE, Header, Marks};

/// Directories, and sidecars within each, per reader thread. Disks are faster with several requests in flight.
const DIRECTORIES_PER_READER: usize = 32;
const SIDECARS_PER_READER: usize = 256;
/// Maximum number of reader threads.
const READERS_MAX: usize = 16;

/// The state of a copy, known without reading its data.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) part: Part,
    pub(super) marks: Marks,
    /// The copy may have changed since its sidecar was stored.
    pub(super) dirty: bool,
}

impl Found {
    /// Takes the state from a sidecar header.
    pub(super) fn new(header: &Header) -> Self {
        Self { part: header.part, marks: header.marks(), dirty: header.dirty }
    }
}

/// The staging files of a fetched copy.
struct Fetched {
    part: Part,
    data: PathBuf,
    meta: PathBuf,
}

/// Completes operations interrupted by a crash and scans the directories. Returns the copies with a valid header and
/// moves the others aside.
pub(super) fn look_through(disk: &ChunkDisk) -> io::Result<Vec<Found>> {
    let catalogue = Catalogue::read(disk);
    finish_placing(disk)?;
    let is_needed = |path: &PathBuf| catalogue.needs(disk, path) || disk.births.are_in(path);
    for left in disk.list_incoming()?.iter().filter(|left| !is_needed(left)) {
        disk.disk.remove(left)?;
    }
    disk.sync_incoming()?;
    disk.bring_back()?;
    disk.measure()?;
    let mut found = Vec::new();
    let all: Vec<u8> = (0..=255).collect();
    for (low, names) in all.iter().zip(side_by_side(&all, DIRECTORIES_PER_READER, |low| names_in(disk, *low)))
    {
        let names = names?;
        if !names.is_empty() {
            // A killed process may have left unsynced directory entries.
            disk.disk.sync_dir(&directory(disk, *low))?;
        }
        let mut unlisted = Vec::new();
        for (part, seen) in names {
            let listed = catalogue.find(disk, part).filter(|_| disk.births.version(part).is_none());
            match (seen, listed) {
                ((true, true), Some(version)) => {
                    let marks = Marks { version, interrupted: false, in_doubt: false };
                    found.push(Found { part, marks, dirty: false });
                }
                ((true, true), None) => unlisted.push(part),
                ((true, false), _) => not_believed(disk, part, "the sidecar is missing")?,
                _ => not_believed(disk, part, "the data file is missing")?,
            }
        }
        let headers = side_by_side(&unlisted, SIDECARS_PER_READER, |part| believe(disk, *part));
        for (part, header) in unlisted.iter().zip(headers) {
            match header? {
                Ok(header) => found.push(Found::new(&header)),
                Err(why) => not_believed(disk, *part, &why)?,
            }
        }
    }
    Ok(found)
}

/// Maps `read` over the items in order, using several threads for more than `each` items.
fn side_by_side<T: Sync, R: Send>(of: &[T], each: usize, read: impl Fn(&T) -> R + Sync) -> Vec<R> {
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
fn names_in(disk: &ChunkDisk, low: u8) -> io::Result<Vec<(Part, (bool, bool))>> {
    let mut names: Vec<(Part, (bool, bool))> = Vec::new();
    for path in disk.disk.list(&directory(disk, low))? {
        match name_of(&path, low) {
            Some((part, is_data)) => names.push((part, (is_data, !is_data))),
            None => tracing::warn!(path = %path.display(), "a file that does not belong here is left alone"),
        }
    }
    names.sort_unstable();
    names.dedup_by(|next, kept| {
        let is_same = next.0 == kept.0;
        if is_same {
            kept.1 = (kept.1.0 | next.1.0, kept.1.1 | next.1.1);
        }
        is_same
    });
    Ok(names)
}

/// Removes the leftovers of an interrupted creation, and moves other invalid files aside.
fn not_believed(disk: &ChunkDisk, part: Part, why: &str) -> io::Result<()> {
    if never_written(disk, part)? {
        return remove_unmade(disk, part);
    }
    disk.move_aside(part, why);
    Ok(())
}

/// Publishes fetched copies whose placement a crash interrupted: they are complete, and the sidecar of the copy they
/// replace is already gone.
fn finish_placing(disk: &ChunkDisk) -> io::Result<()> {
    for fetched in incoming_sidecars(disk)? {
        let file = match disk.disk.open(&fetched.meta, OpenMode::Read) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            // Skipping it would delete a copy that may be complete.
            Err(error) => return Err(error),
        };
        let Ok(header) = disk.read_header(fetched.part, &*file)? else { continue };
        let length = |path: &Path| match disk.disk.open(path, OpenMode::Read) {
            Ok(file) => file.len().map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        let (data, meta) = (disk.data_path(fetched.part), disk.meta_path(fetched.part));
        if length(&meta)?.is_some() {
            continue;
        }
        disk.changes.note(fetched.part)?;
        let whole = Some(u64::from(header.length));
        match length(&fetched.data)? {
            found if found.is_some() && found == whole => disk.disk.rename(&fetched.data, &data)?,
            None if length(&data)? == whole => {}
            _ => continue,
        }
        disk.disk.rename(&fetched.meta, &meta)?;
        disk.disk.sync_dir(&disk.directory(fetched.part))?;
        disk.damaged().forget(fetched.part);
        tracing::info!(copy = %fetched.part, disk = %disk.root().display(), "a fetched copy gets its place");
    }
    Ok(())
}

/// Fetched copies that had their sidecar when the process stopped.
fn incoming_sidecars(disk: &ChunkDisk) -> io::Result<Vec<Fetched>> {
    let fetched = |meta: &PathBuf| {
        let (part, rest) = Stem::split(meta.file_name()?.to_str()?)?;
        let number = rest.strip_suffix(".meta")?.parse().ok()?;
        let data = disk.incoming_path(part, number, "data");
        Some(Fetched { part, data, meta: meta.clone() })
    };
    Ok(disk.list_incoming()?.iter().filter_map(fetched).collect())
}

/// Returns the header of a copy, or why it is invalid.
fn believe(disk: &ChunkDisk, part: Part) -> io::Result<Result<Header, String>> {
    let file = disk.disk.open(&disk.meta_path(part), OpenMode::Read)?;
    disk.read_header(part, &*file)
}

/// Whether files without a valid sidecar are leftovers of an interrupted creation. Data is written only after the
/// creation is logged or both files are durable. A sidecar that was written and is damaged proves nothing, since a
/// power cut may have lost the data.
fn never_written(disk: &ChunkDisk, part: Part) -> io::Result<bool> {
    let open = |path: &Path| match disk.disk.open(path, OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    };
    let mut sector = [0; HEADER_SIZE];
    if let Some(meta) = open(&disk.meta_path(part))? {
        meta.read_at(&mut sector, 0)?;
    }
    let is_empty = match open(&disk.data_path(part))? {
        Some(data) => data.is_empty()?,
        None => true,
    };
    Ok(sector == [0; HEADER_SIZE] && is_empty)
}

fn remove_unmade(disk: &ChunkDisk, part: Part) -> io::Result<()> {
    tracing::info!(copy = %part, disk = %disk.root().display(), "a copy that was never made is removed");
    disk.remove_if_there(&disk.meta_path(part))?;
    disk.remove_if_there(&disk.data_path(part))
}

/// Parses a file name in directory `low`. Returns its copy, and whether it is the data file rather than the sidecar.
fn name_of(path: &Path, low: u8) -> Option<(Part, bool)> {
    let (part, extension) = Stem::split(path.file_name()?.to_str()?)?;
    let is_data = match extension {
        "data" => true,
        "meta" => false,
        _ => return None,
    };
    (part.chunk().raw() & 0xff == u64::from(low)).then_some((part, is_data))
}

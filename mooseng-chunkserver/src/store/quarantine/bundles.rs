//! Bundles: files in the quarantine that each hold a batch of packed copies with one expiry time.
//!
//! A bundle gets its name when it is complete and durable, and only then are its copies deleted from their containers.
//! A crash in between leaves a copy both in use and in quarantine. `docs/formats/chunk-file.md` gives the layout.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use mooseng_env::{Disk, DiskFile, disk::OpenMode};
use mooseng_types::{BLOCK_SIZE, ChunkId, ChunkVersion, ClusterId, ReplicaId};
use parking_lot::Mutex;

use super::QuarantineEntry;
use crate::store::pack::{NewCopy, PackedCopy};
use crate::store::sidecar::{decode_table, encode_table};

const MAGIC: &[u8; 8] = b"MNGBUNDL";
const FORMAT: u32 = 1;
const HEADER_SIZE: usize = 32;
const ENTRY_SIZE: usize = 16;
const EXTENSION: &str = "bundle";
/// The extension under which [`Disk::write_whole`] writes.
const UNFINISHED: &str = "tmp";

/// The most copies in a bundle.
pub(in crate::store) const COPIES_MAX: usize = 1024;

/// The expiry time of a bundle, and a number that makes its name unique.
type Name = (u64, u64);

/// The bundles of one disk.
#[derive(Debug)]
pub(in crate::store) struct Bundles {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    cluster: ClusterId,
    /// Held while an existing bundle is read, rewritten or deleted.
    files: Mutex<()>,
    /// Never held during I/O.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The copies of each bundle, sorted by chunk.
    bundles: BTreeMap<Name, Box<[PackedCopy]>>,
    bytes: u64,
    copies: u64,
    last_number: u64,
}

impl State {
    fn insert(&mut self, name: Name, copies: Box<[PackedCopy]>) {
        self.remove(name);
        self.bytes += data_bytes(&copies);
        self.copies += copies.len() as u64;
        let (_, number) = name;
        self.last_number = self.last_number.max(number);
        self.bundles.insert(name, copies);
    }

    /// Forgets a bundle, and returns the number of its copies.
    fn remove(&mut self, name: Name) -> usize {
        let copies = self.bundles.remove(&name).unwrap_or_default();
        self.bytes -= data_bytes(&copies);
        self.copies -= copies.len() as u64;
        copies.len()
    }
}

fn data_bytes(copies: &[PackedCopy]) -> u64 {
    copies.iter().map(|copy| u64::from(copy.length)).sum()
}

fn entry_of(until_unix_s: u64, copy: &PackedCopy) -> QuarantineEntry {
    QuarantineEntry { until_unix_s, replica: ReplicaId::full_copy(copy.chunk), version: copy.version }
}

impl Bundles {
    pub(super) fn new(disk: Arc<dyn Disk>, directory: PathBuf, cluster: ClusterId) -> Self {
        Self { disk, directory, cluster, files: Mutex::default(), state: Mutex::default() }
    }

    /// Returns the total bytes and copies.
    pub(super) fn totals(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.bytes, state.copies)
    }

    /// Returns the expiry times of the first `max` bundles.
    pub(super) fn first_expiries(&self, max: usize) -> Vec<u64> {
        self.state.lock().bundles.keys().take(max).map(|(until, _)| *until).collect()
    }

    pub(super) fn last_expiry(&self) -> Option<u64> {
        self.state.lock().bundles.last_key_value().map(|((until, _), _)| *until)
    }

    /// Passes the copies of each bundle to `visit`, with their lengths, starting at the chunk `from`. If `visit`
    /// returns `false`, the rest of that bundle is skipped, and the next bundle follows.
    pub(super) fn visit(&self, from: ChunkId, mut visit: impl FnMut(QuarantineEntry, u64) -> bool) {
        for ((until, _), copies) in &self.state.lock().bundles {
            let later = &copies[copies.partition_point(|copy| copy.chunk < from)..];
            for copy in later {
                if !visit(entry_of(*until, copy), copy.length.into()) {
                    break;
                }
            }
        }
    }

    /// Durably stores up to [`COPIES_MAX`] copies, which are sorted by chunk, as a new bundle.
    pub(in crate::store) fn add(&self, until_unix_s: u64, copies: &[NewCopy]) -> io::Result<()> {
        let mut state = self.state.lock();
        state.last_number = state.last_number.wrapping_add(1);
        let name = (until_unix_s, state.last_number);
        drop(state);
        self.write(name, copies)
    }

    /// Reads a copy with its stored checksums. Returns `None` if no bundle has it.
    pub(in crate::store) fn read(&self, entry: &QuarantineEntry) -> io::Result<Option<NewCopy>> {
        let _files = self.files.lock();
        let Some((name, at)) = self.locate(entry) else { return Ok(None) };
        Ok(Some(self.read_all(name)?.swap_remove(at)))
    }

    /// Durably removes a copy by rewriting its bundle.
    pub(in crate::store) fn remove(&self, entry: &QuarantineEntry) -> io::Result<()> {
        let _files = self.files.lock();
        let Some((name, at)) = self.locate(entry) else { return Ok(()) };
        let mut copies = self.read_all(name)?;
        copies.remove(at);
        if copies.is_empty() { self.delete(&[name]).map(drop) } else { self.write(name, &copies) }
    }

    /// Deletes up to `max` bundles that expire by `now_unix_s`, in expiry order. Returns the number of their copies.
    pub(super) fn delete_due(&self, now_unix_s: u64, max: usize) -> io::Result<usize> {
        let _files = self.files.lock();
        let state = self.state.lock();
        let names: Vec<_> =
            state.bundles.range(..=(now_unix_s, u64::MAX)).take(max).map(|(name, _)| *name).collect();
        drop(state);
        self.delete(&names)
    }

    /// Loads the bundles among `paths` and removes unfinished ones. Returns the other paths.
    pub(super) fn recover(&self, paths: Vec<PathBuf>) -> io::Result<Vec<PathBuf>> {
        let mut state = State::default();
        let mut others = Vec::new();
        for path in paths {
            match parse(&path) {
                Some(name) if path == self.path(name) => {
                    let file = self.disk.open(&path, OpenMode::Read)?;
                    let copies = self.read_list(&*file).unwrap_or_else(|error| {
                        tracing::warn!(path = %path.display(), %error, "the copies in a bundle cannot be restored; it stays until it expires");
                        Box::default()
                    });
                    state.insert(name, copies);
                }
                Some(name) if path == self.path(name).with_extension(UNFINISHED) => {
                    self.disk.remove(&path)?
                }
                _ => others.push(path),
            }
        }
        *self.state.lock() = state;
        Ok(others)
    }

    fn path(&self, (until, number): Name) -> PathBuf {
        self.directory.join(format!("{until}.{number}.{EXTENSION}"))
    }

    /// Returns the bundle that has a copy, and its position there.
    fn locate(&self, entry: &QuarantineEntry) -> Option<(Name, usize)> {
        let until = entry.until_unix_s;
        self.state.lock().bundles.range((until, 0)..=(until, u64::MAX)).find_map(|(name, copies)| {
            Some((*name, copies.iter().position(|copy| entry_of(until, copy) == *entry)?))
        })
    }

    /// Durably deletes bundles, and returns the number of their copies.
    fn delete(&self, names: &[Name]) -> io::Result<usize> {
        let mut deleted = 0;
        for name in names {
            match self.disk.remove(&self.path(*name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => deleted += self.state.lock().remove(*name),
            }
        }
        if !names.is_empty() {
            self.disk.sync_dir(&self.directory)?;
        }
        Ok(deleted)
    }

    fn header(&self, count: usize) -> Vec<u8> {
        [&MAGIC[..], &FORMAT.to_le_bytes(), &(count as u32).to_le_bytes(), &self.cluster.bytes()].concat()
    }

    fn write(&self, name: Name, copies: &[NewCopy]) -> io::Result<()> {
        let listed = |copy: &NewCopy| PackedCopy {
            chunk: copy.chunk,
            version: copy.version,
            length: copy.data.len() as u32,
        };
        let list: Box<[_]> = copies.iter().map(listed).collect();
        let mut bytes = self.header(list.len());
        for copy in &list {
            bytes.put_u64_le(copy.chunk.raw());
            bytes.put_u32_le(copy.version.raw());
            bytes.put_u32_le(copy.length);
        }
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        for copy in copies {
            bytes.extend_from_slice(&encode_table(&copy.checksums));
            bytes.extend_from_slice(&copy.data);
        }
        let path = self.path(name);
        if let Err(error) = self.disk.write_whole(&path, &bytes) {
            // Best effort: what is left over is found at the next start.
            drop(self.disk.remove(&path.with_extension(UNFINISHED)));
            return Err(error);
        }
        self.state.lock().insert(name, list);
        Ok(())
    }

    fn read_list(&self, file: &dyn DiskFile) -> io::Result<Box<[PackedCopy]>> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "its list of copies is invalid");
        let mut bytes = vec![0; HEADER_SIZE];
        file.read_exact_at(&mut bytes, 0)?;
        // The count follows the magic and the format. The comparison with a new header checks all other fields.
        let count = (&bytes[12..]).get_u32_le() as usize;
        if count > COPIES_MAX || bytes != self.header(count) {
            return Err(invalid());
        }
        bytes.resize(bodies_offset(count), 0);
        file.read_exact_at(&mut bytes[HEADER_SIZE..], HEADER_SIZE as u64)?;
        let (listed, mut crc) = bytes.split_at(bytes.len() - 4);
        if crc32c::crc32c(listed) != crc.get_u32_le() {
            return Err(invalid());
        }
        let decode = |mut entry: &[u8]| PackedCopy {
            chunk: ChunkId::from_raw(entry.get_u64_le()),
            version: ChunkVersion::from_raw(entry.get_u32_le()),
            length: entry.get_u32_le(),
        };
        Ok(listed[HEADER_SIZE..].chunks(ENTRY_SIZE).map(decode).collect())
    }

    /// Reads the copies of a bundle, which must be the listed ones.
    fn read_all(&self, name: Name) -> io::Result<Vec<NewCopy>> {
        let file = self.disk.open(&self.path(name), OpenMode::Read)?;
        let list = self.read_list(&*file)?;
        if self.state.lock().bundles.get(&name) != Some(&list) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the bundle has changed"));
        }
        let mut offset = bodies_offset(list.len()) as u64;
        let read = |copy: &PackedCopy| {
            let table_length = 4 * u64::from(copy.length).div_ceil(BLOCK_SIZE) as usize;
            let mut body = vec![0; table_length + copy.length as usize];
            file.read_exact_at(&mut body, offset)?;
            offset += body.len() as u64;
            let data = body.split_off(table_length).into();
            Ok(NewCopy { chunk: copy.chunk, version: copy.version, data, checksums: decode_table(&body) })
        };
        list.iter().map(read).collect()
    }
}

/// Where the first copy's checksums and data begin: after the header, the list of copies and the CRC of both.
fn bodies_offset(count: usize) -> usize {
    HEADER_SIZE + count * ENTRY_SIZE + 4
}

/// Reads the numbers in a file name of the form `UNTIL.NUMBER.EXTENSION`. It accepts any extension and spellings such
/// as `007`, so the caller must compare the whole path.
fn parse(path: &Path) -> Option<Name> {
    let (until, number) = path.file_stem()?.to_str()?.split_once('.')?;
    Some((until.parse().ok()?, number.parse().ok()?))
}

//! Verifies a store in steps: the checksums of its files, and then the encoding of its rows.
//!
//! Reading the rows alone would miss filters and cached blocks. No view is held between steps, so a pass pins no space.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::ops::Bound;
use std::path::Path;

use fjall::AbstractTree as _;
use mooseng_meta::MetaState;
use rustix::fs::{Advice, fadvise};
use xxhash_rust::xxh3::Xxh3Default;

use super::FjallStore;

/// The bytes of rows in one step.
const STEP_BYTES: u64 = 1 << 20;
const READ_BYTES: usize = 256 << 10;

/// The position of a pass.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ScrubCursor {
    /// The tables with a lower id remain. Descending order ends a pass however many tables are added.
    Tables(u64),
    /// The rows from this key on remain.
    Rows(Vec<u8>),
    Done,
}

impl ScrubCursor {
    pub(crate) const START: Self = Self::Tables(u64::MAX);
}

impl FjallStore {
    /// Verifies the next table or the next rows, and returns the bytes read.
    pub(crate) fn scrub(&self, cursor: &mut ScrubCursor) -> Result<u64, fjall::Error> {
        let bytes;
        (*cursor, bytes) = match cursor {
            ScrubCursor::Tables(below) => self.scrub_table(*below)?,
            ScrubCursor::Rows(from) => self.scrub_rows(from)?,
            ScrubCursor::Done => return Ok(0),
        };
        Ok(bytes)
    }

    fn scrub_table(&self, below: u64) -> Result<(ScrubCursor, u64), fjall::Error> {
        let engine = self.engine();
        // A version is the engine's list of tables at one moment. Holding it keeps their files, even if a compaction
        // replaces them.
        let version = engine.rows.tree.current_version();
        let Some(table) =
            version.iter_tables().filter(|table| table.id() < below).max_by_key(|table| table.id())
        else {
            verify_manifests(&self.dir)?;
            return Ok((ScrubCursor::Rows(Vec::new()), 0));
        };
        verify_file(&table.path, table.checksum().into_u128())?;
        Ok((ScrubCursor::Tables(table.id()), table.metadata.file_size))
    }

    fn scrub_rows(&self, from: &[u8]) -> Result<(ScrubCursor, u64), fjall::Error> {
        let mut next = ScrubCursor::Done;
        let mut bytes = 0;
        let mut decoded = Ok(());
        self.try_scan((Bound::Included(from.to_vec()), Bound::Unbounded), &mut |key, value| {
            if bytes >= STEP_BYTES {
                next = ScrubCursor::Rows(key.to_vec());
                return false;
            }
            bytes += (key.len() + value.len()) as u64;
            decoded = MetaState::verify_row(key, value);
            decoded.is_ok()
        })?;
        decoded.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
        Ok((next, bytes))
    }
}

/// Verifies the lists of tables. fjall stores their checksums but ignores them, and a wrong sequence number in a list
/// would revive old rows.
pub(super) fn verify_manifests(dir: &Path) -> io::Result<()> {
    // The file `current` starts with the id of the current list, which is the file `v<id>`, and that file's checksum.
    let verify = |keyspace: &Path| {
        let current = fs::read(keyspace.join("current"))?;
        let (id, rest) = current.split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
        let checksum = rest.first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
        verify_file(&keyspace.join(format!("v{}", u64::from_le_bytes(*id))), u128::from_le_bytes(*checksum))
    };
    for keyspace in fs::read_dir(dir.join("keyspaces")).into_iter().flatten() {
        match verify(&keyspace?.path()) {
            // The list is being created or was just replaced. If it is really lost, the engine itself reports that.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
            verified => verified?,
        }
    }
    Ok(())
}

fn verify_file(path: &Path, checksum: u128) -> io::Result<()> {
    let file = File::open(path)?;
    // Cached pages would hide what is on the disk.
    fadvise(&file, 0, None, Advice::DontNeed).ok();
    let mut reader = BufReader::with_capacity(READ_BYTES, file);
    let mut hash = Xxh3Default::new();
    while !reader.fill_buf()?.is_empty() {
        hash.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    if hash.digest128() == checksum {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} has a wrong checksum", path.display())))
}

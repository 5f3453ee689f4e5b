//! The quarantine of one disk: copies released by the leader, unused but kept until a wall-clock expiry time.
//!
//! A copy moves in sidecar first and moves out data first, each step durable before the next. File names therefore
//! reveal the state after a power cut: a sidecar here with its data at the regular path is half a move, which
//! [`Quarantine::recover`] completes. `docs/formats/chunk-file.md` lists the file names and all cases.
//!
//! Packed copies move in as [`Bundles`] instead: files that each hold many copies.

pub(super) mod bundles;
mod listing;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_env::{Disk, disk::OpenMode};
use mooseng_types::{ChunkVersion, ClusterId, ReplicaId};
use parking_lot::{Mutex, MutexGuard};

use self::bundles::Bundles;
pub(crate) use self::listing::ListKey;
use super::name::{DATA, META, Stem};
use super::sidecar::{HEADER_SIZE, Header};

/// The directory of copies in quarantine.
pub(super) const QUARANTINE: &str = "quarantine";
/// Bytes compared at once.
const COMPARE_BYTES: usize = 256 << 10;

/// A quarantined copy as its file names describe it, ordered by expiry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct QuarantineEntry {
    /// The expiry time in Unix seconds.
    pub(crate) until_unix_s: u64,
    /// The id of the copy or shard.
    pub(crate) replica: ReplicaId,
    /// The copy's version.
    pub(crate) version: ChunkVersion,
}

/// The regular paths of a copy's files.
#[derive(Debug)]
pub(super) struct CopyPaths {
    pub(super) directory: PathBuf,
    pub(super) data: PathBuf,
    pub(super) meta: PathBuf,
}

/// The copies in quarantine on one disk.
#[derive(Debug)]
pub(crate) struct Quarantine {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// The copies in files of their own.
    state: Mutex<State>,
    pub(super) bundles: Bundles,
}

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<QuarantineEntry, EntryState>,
    bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct EntryState {
    length: u64,
    /// Its files are being moved or deleted.
    claimed: bool,
}

/// A failed move.
#[derive(Debug)]
pub(super) struct MoveError {
    pub(super) source: io::Error,
    /// The location of the files is unknown, so the disk is unusable until the next start.
    pub(super) incomplete: bool,
}

impl QuarantineEntry {
    fn file_name(&self, extension: &str) -> String {
        format!("{}.v{}.{}.{extension}", Stem(self.replica), self.version.raw(), self.until_unix_s)
    }

    /// Parses a file name into its copy and whether it is the data file. Returns `None` for a non-canonical name.
    fn parse(path: &Path) -> Option<(Self, bool)> {
        let name = path.file_name()?.to_str()?;
        let (replica, rest) = Stem::split(name)?;
        let mut fields = rest.strip_prefix('v')?.splitn(3, '.');
        let version = ChunkVersion::from_raw(fields.next()?.parse().ok()?);
        let until_unix_s = fields.next()?.parse().ok()?;
        let extension = fields.next()?;
        let entry = Self { until_unix_s, replica, version };
        let canonical = [DATA, META].contains(&extension) && entry.file_name(extension) == name;
        canonical.then_some((entry, extension == DATA))
    }
}

impl Quarantine {
    /// Creates the quarantine of the disk at `root` without reading it.
    pub(super) fn new(disk: Arc<dyn Disk>, root: &Path, cluster: ClusterId) -> Self {
        let directory = root.join(QUARANTINE);
        let bundles = Bundles::new(Arc::clone(&disk), directory.clone(), cluster);
        Self { disk, directory, state: Mutex::default(), bundles }
    }

    /// Returns the sidecar path of a quarantined copy.
    pub(super) fn meta_path(&self, entry: &QuarantineEntry) -> PathBuf {
        self.path(entry, META)
    }

    fn path(&self, entry: &QuarantineEntry, extension: &str) -> PathBuf {
        self.directory.join(entry.file_name(extension))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Durably moves in a copy of `length` bytes, whose files must be durable and unused. If the name is taken, the
    /// expiry is extended by a second.
    pub(super) fn move_in(
        &self,
        paths: &CopyPaths,
        mut entry: QuarantineEntry,
        length: u64,
    ) -> Result<(), MoveError> {
        self.reserve(&mut entry, length);
        let meta = self.path(&entry, META);
        let data = self.path(&entry, DATA);
        let directories = (&*self.directory, &*paths.directory);
        let moved = self.move_files(directories, [(&paths.meta, &meta), (&paths.data, &data)]);
        // If the move has failed, the copy is not in quarantine, and its reserved entry is removed.
        self.end_claim(&entry, moved.is_err());
        moved
    }

    /// Adds a claimed entry for a copy that is about to move in. Raises its expiry until the entry is unique.
    fn reserve(&self, entry: &mut QuarantineEntry, length: u64) {
        let mut state = self.lock();
        loop {
            match state.entries.entry(*entry) {
                Entry::Vacant(free) => {
                    free.insert(EntryState { length, claimed: true });
                    state.bytes += length;
                    return;
                }
                // Some second is always free; the counter wraps at its maximum.
                Entry::Occupied(_) => entry.until_unix_s = entry.until_unix_s.wrapping_add(1),
            }
        }
    }

    /// Durably moves a copy back to its regular paths.
    pub(super) fn move_out(&self, paths: &CopyPaths, entry: &QuarantineEntry) -> Result<(), MoveError> {
        let unmoved = |source| MoveError { source, incomplete: false };
        if !self.claim(entry) {
            return Err(unmoved(io::ErrorKind::NotFound.into()));
        }
        let meta = self.path(entry, META);
        let data = self.path(entry, DATA);
        let directories = (&*paths.directory, &*self.directory);
        // A copy never replaces files at its regular paths.
        let taken = self.exists(&paths.data).and_then(|exists| Ok(exists || self.exists(&paths.meta)?));
        let moved = match taken {
            Ok(false) => self.move_files(directories, [(&data, &paths.data), (&meta, &paths.meta)]),
            Ok(true) => Err(unmoved(io::ErrorKind::AlreadyExists.into())),
            Err(source) => Err(unmoved(source)),
        };
        self.end_claim(entry, moved.is_ok());
        moved
    }

    /// Moves two files in turn from `from` to `to`. If the second move fails, for example for lack of space, the first
    /// is undone.
    fn move_files(
        &self,
        (to, from): (&Path, &Path),
        [(first_old, first_new), (second_old, second_new)]: [(&PathBuf, &PathBuf); 2],
    ) -> Result<(), MoveError> {
        let failed = |incomplete| move |source| MoveError { source, incomplete };
        self.disk.rename(first_old, first_new).map_err(failed(false))?;
        self.sync_both(to, from).map_err(failed(true))?;
        if let Err(source) = self.disk.rename(second_old, second_new) {
            let back = self.disk.rename(first_new, first_old).and_then(|()| self.sync_both(from, to));
            return Err(MoveError { source, incomplete: back.is_err() });
        }
        self.sync_both(to, from).map_err(failed(true))
    }

    /// Syncs the target directory first, so that a crash leaves the name in both, never in neither.
    fn sync_both(&self, to: &Path, from: &Path) -> io::Result<()> {
        self.disk.sync_dir(to).and_then(|()| self.disk.sync_dir(from))
    }

    /// Deletes up to `max` expired copies or bundles, in expiry order. Returns the number of copies.
    pub(super) fn delete_expired(&self, now_unix_s: u64, max: usize) -> io::Result<usize> {
        let file_expiries: Vec<_> =
            self.lock().entries.keys().take(max).map(|entry| entry.until_unix_s).collect();
        // Files and bundles share the limit. A bundle is deleted if it has expired, and fewer than `max` bundles and
        // files expire before it.
        let is_among_first = |(earlier_bundles, until): &(usize, u64)| {
            *until <= now_unix_s
                && earlier_bundles + file_expiries.partition_point(|other| other <= until) < max
        };
        let due_bundles =
            self.bundles.first_expiries(max).into_iter().enumerate().take_while(is_among_first).count();
        let in_files =
            self.delete(self.claim_first(max - due_bundles, |entry| entry.until_unix_s <= now_unix_s))?;
        Ok(in_files + self.bundles.delete_due(now_unix_s, due_bundles)?)
    }

    /// Deletes up to `max` copies or bundles in expiry order.
    pub(super) fn delete_first(&self, max: usize) -> io::Result<usize> {
        self.delete_expired(u64::MAX, max)
    }

    /// Claims up to `max` unclaimed entries in expiry order, and stops at the first entry that does not match.
    fn claim_first(
        &self,
        max: usize,
        mut matches_entry: impl FnMut(&QuarantineEntry) -> bool,
    ) -> Vec<QuarantineEntry> {
        let mut state = self.lock();
        let mut claimed = Vec::new();
        for (entry, slot) in &mut state.entries {
            if claimed.len() >= max || !matches_entry(entry) {
                break;
            }
            if !slot.claimed {
                slot.claimed = true;
                claimed.push(*entry);
            }
        }
        claimed
    }

    /// Deletes the data first, durably, so that a power cut leaves only a sidecar and no chunk data.
    fn delete(&self, victims: Vec<QuarantineEntry>) -> io::Result<usize> {
        if victims.is_empty() {
            return Ok(0);
        }
        let removed = self.remove_files(&victims);
        for entry in &victims {
            self.end_claim(entry, removed.is_ok());
        }
        removed.map(|()| victims.len())
    }

    fn remove_files(&self, victims: &[QuarantineEntry]) -> io::Result<()> {
        for entry in victims {
            self.remove_if_exists(&self.path(entry, DATA))?;
        }
        self.disk.sync_dir(&self.directory)?;
        victims.iter().try_for_each(|entry| self.remove_if_exists(&self.path(entry, META)))
    }

    /// Reserves an entry for a move. Returns `false` if it is missing or already claimed.
    fn claim(&self, entry: &QuarantineEntry) -> bool {
        let mut state = self.lock();
        let Some(slot) = state.entries.get_mut(entry).filter(|slot| !slot.claimed) else { return false };
        slot.claimed = true;
        true
    }

    /// Ends a claim: the copy is in quarantine, or `gone` from it.
    fn end_claim(&self, entry: &QuarantineEntry, gone: bool) {
        let mut state = self.lock();
        if !gone {
            if let Some(slot) = state.entries.get_mut(entry) {
                slot.claimed = false;
            }
        } else if let Some(slot) = state.entries.remove(entry) {
            state.bytes -= slot.length;
        }
    }

    /// Scans the quarantine and completes moves interrupted by a crash. `paths` gives a copy's regular paths. The
    /// directory must exist durably.
    pub(super) fn recover(&self, paths: impl Fn(ReplicaId) -> CopyPaths) -> io::Result<()> {
        *self.lock() = State::default();
        // For each copy, whether its data file and its sidecar are in the quarantine.
        let mut found: BTreeMap<QuarantineEntry, (bool, bool)> = BTreeMap::new();
        let listed = self.disk.list(&self.directory)?;
        if !listed.is_empty() {
            // A killed process may have left unsynced directory entries.
            self.disk.sync_dir(&self.directory)?;
        }
        // This loads the bundles, and returns the other files.
        for path in self.bundles.recover(listed)? {
            let Some((entry, is_data)) = QuarantineEntry::parse(&path) else {
                tracing::warn!(path = %path.display(), "ignoring an unexpected file");
                continue;
            };
            let (has_data, has_sidecar) = found.entry(entry).or_default();
            *has_data |= is_data;
            *has_sidecar |= !is_data;
        }
        for (entry, (has_data, has_sidecar)) in found {
            let paths = paths(entry.replica);
            let is_quarantined = match (has_data, has_sidecar) {
                (true, true) => self.remove_stale_name(&paths, &entry).map(|()| true)?,
                (false, true) => self.finish_partial_move(&paths, &entry)?,
                _ => {
                    let path = self.path(&entry, DATA);
                    tracing::warn!(path = %path.display(), "ignoring a data file without a sidecar");
                    false
                }
            };
            if is_quarantined {
                let length = self.disk.open(&self.path(&entry, DATA), OpenMode::Read)?.len()?;
                let mut state = self.lock();
                state.entries.insert(entry, EntryState { length, claimed: false });
                state.bytes += length;
            }
        }
        Ok(())
    }

    /// Removes the old data file name of a fully quarantined copy; without a sidecar it would look like a damaged copy.
    fn remove_stale_name(&self, paths: &CopyPaths, entry: &QuarantineEntry) -> io::Result<()> {
        let alone = self.exists(&paths.data)? && !self.exists(&paths.meta)?;
        if alone && self.same_bytes(&paths.data, &self.path(entry, DATA))? {
            self.disk.remove(&paths.data)?;
            self.disk.sync_dir(&paths.directory)?;
        }
        Ok(())
    }

    /// Handles a sidecar without data in the quarantine. Returns whether the copy ends up quarantined.
    fn finish_partial_move(&self, paths: &CopyPaths, entry: &QuarantineEntry) -> io::Result<bool> {
        let meta = self.path(entry, META);
        if !self.exists(&paths.meta)? && self.exists(&paths.data)? && self.fits(&meta, &paths.data, entry)? {
            self.disk.rename(&paths.data, &self.path(entry, DATA))?;
            self.sync_both(&self.directory, &paths.directory)?;
            tracing::info!(copy = %entry.replica, "finished quarantining a copy after a crash");
            return Ok(true);
        }
        // A copy with a sidecar at its regular path never left or was restored. Without any data, this is the leftover
        // of a deletion.
        self.disk.remove(&meta)?;
        self.disk.sync_dir(&self.directory)?;
        Ok(false)
    }

    /// Whether the sidecar belongs to the data file.
    fn fits(&self, meta: &Path, data: &Path, entry: &QuarantineEntry) -> io::Result<bool> {
        let mut sector = [0; HEADER_SIZE];
        let read = self.disk.open(meta, OpenMode::Read)?.read_at(&mut sector, 0)?;
        if read != HEADER_SIZE {
            return Ok(false);
        }
        let Ok(header) = Header::decode(&sector) else { return Ok(false) };
        let length = self.disk.open(data, OpenMode::Read)?.len()?;
        let same = header.part == entry.replica && header.version == entry.version;
        Ok(same && (header.dirty || u64::from(header.length) == length))
    }

    fn same_bytes(&self, one: &Path, other: &Path) -> io::Result<bool> {
        let files = [self.disk.open(one, OpenMode::Read)?, self.disk.open(other, OpenMode::Read)?];
        let length = files[0].len()?;
        if files[1].len()? != length {
            return Ok(false);
        }
        let mut bytes = [vec![0; COMPARE_BYTES], vec![0; COMPARE_BYTES]];
        let mut at = 0;
        while at < length {
            let piece = usize::try_from(length - at).unwrap_or(COMPARE_BYTES).min(COMPARE_BYTES);
            for (file, bytes) in files.iter().zip(&mut bytes) {
                file.read_exact_at(&mut bytes[..piece], at)?;
            }
            if bytes[0][..piece] != bytes[1][..piece] {
                return Ok(false);
            }
            at += piece as u64;
        }
        Ok(true)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.disk.open(path, OpenMode::Read) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn remove_if_exists(&self, path: &Path) -> io::Result<()> {
        match self.disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkId;
    use proptest::prelude::*;

    use super::*;

    fn entry(chunk: u64, index: u8, version: u32, until_unix_s: u64) -> QuarantineEntry {
        let replica = ReplicaId::new(ChunkId::from_raw(chunk), index).unwrap();
        QuarantineEntry { until_unix_s, replica, version: ChunkVersion::from_raw(version) }
    }

    #[test]
    fn file_names_are_stable() {
        let whole = entry(0x123f, 0, 3, 1_790_000_000);
        assert_eq!(whole.file_name("data"), "000000000000123f.v3.1790000000.data");
        assert_eq!(entry(0x123f, 7, 0, 0).file_name("meta"), "000000000000123f.p07.v0.0.meta");
        assert_eq!(
            QuarantineEntry::parse(Path::new("/q/000000000000123f.v3.1790000000.data")),
            Some((whole, true))
        );
    }

    #[test]
    fn non_canonical_name_is_rejected() {
        for rest in [
            "v03.1.data",
            "v3.01.data",
            "v+3.1.data",
            "v3.1.dat",
            "v3.1.data.old",
            "3.1.data",
            "v3.data",
            "v4294967296.1.data",
        ] {
            assert_eq!(
                QuarantineEntry::parse(Path::new(&format!("000000000000123f.{rest}"))),
                None,
                "{rest}"
            );
        }
    }

    proptest! {
        #[test]
        fn file_name_round_trips(
            chunk: u64, index in 0..=ReplicaId::INDEX_MAX, version: u32, until: u64, data: bool,
        ) {
            let entry = entry(chunk, index, version, until);
            let name = entry.file_name(if data { "data" } else { "meta" });
            prop_assert_eq!(QuarantineEntry::parse(Path::new(&name)), Some((entry, data)));
        }
    }
}

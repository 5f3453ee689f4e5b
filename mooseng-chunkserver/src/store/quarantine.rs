//! The quarantine of one disk: copies released by the leader, unused but kept until a wall-clock expiry time.
//!
//! A copy moves in sidecar first and moves out data first, each step durable before the next. File names therefore
//! reveal the state after a power cut: a sidecar here with its data at the regular path is half a move, which
//! [`Quarantine::recover`] completes. `docs/formats/chunk-file.md` lists the file names and all cases.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mooseng_env::{Disk, disk::OpenMode};
use mooseng_types::{ChunkVersion, Part};

use super::name::Stem;
use super::sidecar::{HEADER_SIZE, Header};

/// The directory of copies in quarantine.
pub(super) const QUARANTINE: &str = "quarantine";
/// Bytes compared at once.
const COMPARED: usize = 256 << 10;

/// A quarantined copy as its file names describe it, ordered by expiry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Kept {
    /// The expiry time in Unix seconds.
    pub(crate) until_unix_s: u64,
    /// The id of the copy or shard.
    pub(crate) part: Part,
    /// The copy's version.
    pub(crate) version: ChunkVersion,
}

/// The regular paths of a copy's files.
#[derive(Debug)]
pub(super) struct Home {
    pub(super) directory: PathBuf,
    pub(super) data: PathBuf,
    pub(super) meta: PathBuf,
}

/// The copies in quarantine on one disk.
#[derive(Debug)]
pub(crate) struct Quarantine {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    kept: BTreeMap<Kept, Inmate>,
    bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Inmate {
    length: u64,
    /// Its files are being moved or deleted.
    claimed: bool,
}

/// A failed move.
#[derive(Debug)]
pub(super) struct NotMoved {
    pub(super) source: io::Error,
    /// The location of the files is unknown, so the disk is unusable until the next start.
    pub(super) half_way: bool,
}

impl Kept {
    fn file_name(&self, extension: &str) -> String {
        format!("{}.v{}.{}.{extension}", Stem(self.part), self.version.raw(), self.until_unix_s)
    }

    /// Parses a file name into its copy and whether it is the data file. Returns `None` for a non-canonical name.
    fn parse(path: &Path) -> Option<(Self, bool)> {
        let name = path.file_name()?.to_str()?;
        let (part, rest) = Stem::split(name)?;
        let mut fields = rest.strip_prefix('v')?.splitn(3, '.');
        let version = ChunkVersion::from_raw(fields.next()?.parse().ok()?);
        let until_unix_s = fields.next()?.parse().ok()?;
        let extension = fields.next()?;
        let kept = Self { until_unix_s, part, version };
        let canonical = ["data", "meta"].contains(&extension) && kept.file_name(extension) == name;
        canonical.then_some((kept, extension == "data"))
    }
}

impl Quarantine {
    /// Creates the quarantine of the disk at `root` without reading it.
    pub(super) fn new(disk: Arc<dyn Disk>, root: &Path) -> Self {
        Self { disk, directory: root.join(QUARANTINE), state: Mutex::default() }
    }

    /// Returns the total bytes and copies.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let state = self.lock();
        (state.bytes, state.kept.len() as u64)
    }

    /// Lists the copies with their data lengths, except those being moved or deleted.
    pub(crate) fn list(&self) -> Vec<(Kept, u64)> {
        let state = self.lock();
        state.kept.iter().filter(|(_, it)| !it.claimed).map(|(kept, it)| (*kept, it.length)).collect()
    }

    /// Finds the copy of this version that expires last.
    pub(crate) fn find(&self, part: Part, version: ChunkVersion) -> Option<Kept> {
        let state = self.lock();
        let fits = |kept: &&Kept| kept.part == part && kept.version == version;
        state.kept.iter().rev().filter(|(_, it)| !it.claimed).map(|(kept, _)| kept).find(fits).copied()
    }

    /// Returns the sidecar path of a quarantined copy.
    pub(super) fn meta_path(&self, kept: &Kept) -> PathBuf {
        self.path(kept, "meta")
    }

    fn path(&self, kept: &Kept, extension: &str) -> PathBuf {
        self.directory.join(kept.file_name(extension))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Durably moves in a copy of `length` bytes, whose files must be durable and unused. If the name is taken, the
    /// expiry is extended by a second.
    pub(super) fn take_in(&self, home: &Home, mut kept: Kept, length: u64) -> Result<(), NotMoved> {
        self.reserve(&mut kept, length);
        let (meta, data) = (self.path(&kept, "meta"), self.path(&kept, "data"));
        let directories = (&*self.directory, &*home.directory);
        let moved = self.move_files(directories, [(&home.meta, &meta), (&home.data, &data)]);
        self.end_claim(&kept, moved.is_err());
        moved
    }

    fn reserve(&self, kept: &mut Kept, length: u64) {
        let mut state = self.lock();
        loop {
            match state.kept.entry(*kept) {
                Entry::Vacant(free) => {
                    free.insert(Inmate { length, claimed: true });
                    state.bytes += length;
                    return;
                }
                // Some second is always free; the counter wraps at its maximum.
                Entry::Occupied(_) => kept.until_unix_s = kept.until_unix_s.wrapping_add(1),
            }
        }
    }

    /// Durably moves a copy back to its regular paths.
    pub(super) fn give_back(&self, home: &Home, kept: &Kept) -> Result<(), NotMoved> {
        let unmoved = |source| NotMoved { source, half_way: false };
        if !self.claim(kept) {
            return Err(unmoved(io::ErrorKind::NotFound.into()));
        }
        let (meta, data) = (self.path(kept, "meta"), self.path(kept, "data"));
        let directories = (&*home.directory, &*self.directory);
        let taken = self.exists(&home.data).and_then(|there| Ok(there || self.exists(&home.meta)?));
        let moved = match taken {
            Ok(false) => self.move_files(directories, [(&data, &home.data), (&meta, &home.meta)]),
            Ok(true) => Err(unmoved(io::ErrorKind::AlreadyExists.into())),
            Err(source) => Err(unmoved(source)),
        };
        self.end_claim(kept, moved.is_ok());
        moved
    }

    /// Moves two files in turn from `from` to `to`. If the second move fails, for example for lack of space, the first
    /// is undone.
    fn move_files(
        &self,
        (to, from): (&Path, &Path),
        [first, second]: [(&PathBuf, &PathBuf); 2],
    ) -> Result<(), NotMoved> {
        let failed = |half_way| move |source| NotMoved { source, half_way };
        self.disk.rename(first.0, first.1).map_err(failed(false))?;
        self.sync_both(to, from).map_err(failed(true))?;
        if let Err(source) = self.disk.rename(second.0, second.1) {
            let back = self.disk.rename(first.1, first.0).and_then(|()| self.sync_both(from, to));
            return Err(NotMoved { source, half_way: back.is_err() });
        }
        self.sync_both(to, from).map_err(failed(true))
    }

    /// Syncs the target directory first, so that a crash leaves the name in both, never in neither.
    fn sync_both(&self, to: &Path, from: &Path) -> io::Result<()> {
        self.disk.sync_dir(to).and_then(|()| self.disk.sync_dir(from))
    }

    /// Deletes up to `max` expired copies and returns their number.
    pub(super) fn delete_due(&self, now_unix_s: u64, max: usize) -> io::Result<usize> {
        let due = |kept: &Kept| kept.until_unix_s <= now_unix_s;
        self.delete(self.first(max, due))
    }

    /// Deletes up to `max` copies in expiry order.
    pub(super) fn delete_first(&self, max: usize) -> io::Result<usize> {
        self.delete(self.first(max, |_| true))
    }

    fn first(&self, max: usize, mut goes: impl FnMut(&Kept) -> bool) -> Vec<Kept> {
        let mut state = self.lock();
        let mut claimed = Vec::new();
        for (kept, inmate) in state.kept.iter_mut() {
            if claimed.len() >= max || !goes(kept) {
                break;
            }
            if !std::mem::replace(&mut inmate.claimed, true) {
                claimed.push(*kept);
            }
        }
        claimed
    }

    /// Deletes the data first, durably, so that a power cut leaves only a sidecar and no chunk data.
    fn delete(&self, doomed: Vec<Kept>) -> io::Result<usize> {
        if doomed.is_empty() {
            return Ok(0);
        }
        let removed = self.remove_files(&doomed);
        for kept in &doomed {
            self.end_claim(kept, removed.is_ok());
        }
        removed.map(|()| doomed.len())
    }

    fn remove_files(&self, doomed: &[Kept]) -> io::Result<()> {
        for kept in doomed {
            self.remove_if_there(&self.path(kept, "data"))?;
        }
        self.disk.sync_dir(&self.directory)?;
        doomed.iter().try_for_each(|kept| self.remove_if_there(&self.path(kept, "meta")))
    }

    fn claim(&self, kept: &Kept) -> bool {
        let mut state = self.lock();
        let free = state.kept.get_mut(kept).filter(|inmate| !inmate.claimed);
        free.map(|inmate| inmate.claimed = true).is_some()
    }

    /// Ends a claim: the copy is in quarantine, or `gone` from it.
    fn end_claim(&self, kept: &Kept, gone: bool) {
        let mut state = self.lock();
        if !gone {
            if let Some(inmate) = state.kept.get_mut(kept) {
                inmate.claimed = false;
            }
        } else if let Some(inmate) = state.kept.remove(kept) {
            state.bytes -= inmate.length;
        }
    }

    /// Scans the quarantine and completes moves interrupted by a crash. `home` gives a copy's regular paths. The
    /// directory must exist durably.
    pub(super) fn recover(&self, home: impl Fn(Part) -> Home) -> io::Result<()> {
        *self.lock() = State::default();
        let mut found: BTreeMap<Kept, (bool, bool)> = BTreeMap::new();
        for path in self.disk.list(&self.directory)? {
            let Some((kept, is_data)) = Kept::parse(&path) else {
                tracing::warn!(path = %path.display(), "a file that does not belong here is left alone");
                continue;
            };
            let seen = found.entry(kept).or_default();
            *(if is_data { &mut seen.0 } else { &mut seen.1 }) = true;
        }
        if !found.is_empty() {
            // A killed process may have left unsynced directory entries.
            self.disk.sync_dir(&self.directory)?;
        }
        for (kept, seen) in found {
            let home = home(kept.part);
            let is_here = match seen {
                (true, true) => self.end_second_name(&home, &kept).map(|()| true)?,
                (false, true) => self.end_half_move(&home, &kept)?,
                _ => {
                    let path = self.path(&kept, "data");
                    tracing::warn!(path = %path.display(), "data without a sidecar is left alone");
                    false
                }
            };
            if is_here {
                let length = self.disk.open(&self.path(&kept, "data"), OpenMode::Read)?.len()?;
                let mut state = self.lock();
                state.kept.insert(kept, Inmate { length, claimed: false });
                state.bytes += length;
            }
        }
        Ok(())
    }

    /// Removes the old data file name of a fully quarantined copy; without a sidecar it would look like a damaged copy.
    fn end_second_name(&self, home: &Home, kept: &Kept) -> io::Result<()> {
        let alone = self.exists(&home.data)? && !self.exists(&home.meta)?;
        if alone && self.same_bytes(&home.data, &self.path(kept, "data"))? {
            self.disk.remove(&home.data)?;
            self.disk.sync_dir(&home.directory)?;
        }
        Ok(())
    }

    /// Handles a sidecar without data in the quarantine. Returns whether the copy ends up quarantined.
    fn end_half_move(&self, home: &Home, kept: &Kept) -> io::Result<bool> {
        let meta = self.path(kept, "meta");
        if !self.exists(&home.meta)? && self.exists(&home.data)? && self.fits(&meta, &home.data, kept)? {
            self.disk.rename(&home.data, &self.path(kept, "data"))?;
            self.sync_both(&self.directory, &home.directory)?;
            tracing::info!(copy = %kept.part, "a copy that a crash has stopped half-way goes into quarantine");
            return Ok(true);
        }
        // A copy with a sidecar at its regular path never left or was restored. Without any data, this is the leftover
        // of a deletion.
        self.disk.remove(&meta)?;
        self.disk.sync_dir(&self.directory)?;
        Ok(false)
    }

    /// Whether the sidecar belongs to the data file.
    fn fits(&self, meta: &Path, data: &Path, kept: &Kept) -> io::Result<bool> {
        let mut sector = [0; HEADER_SIZE];
        let read = self.disk.open(meta, OpenMode::Read)?.read_at(&mut sector, 0)?;
        let Some(header) = Header::decode(&sector).ok().filter(|_| read == HEADER_SIZE) else {
            return Ok(false);
        };
        let length = self.disk.open(data, OpenMode::Read)?.len()?;
        let same = header.part == kept.part && header.version == kept.version;
        Ok(same && (header.dirty || u64::from(header.length) == length))
    }

    fn same_bytes(&self, one: &Path, other: &Path) -> io::Result<bool> {
        let files = [self.disk.open(one, OpenMode::Read)?, self.disk.open(other, OpenMode::Read)?];
        let length = files[0].len()?;
        if files[1].len()? != length {
            return Ok(false);
        }
        let mut bytes = [vec![0; COMPARED], vec![0; COMPARED]];
        let mut at = 0;
        while at < length {
            let piece = usize::try_from(length - at).unwrap_or(COMPARED).min(COMPARED);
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

    fn remove_if_there(&self, path: &Path) -> io::Result<()> {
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

    fn kept(chunk: u64, index: u8, version: u32, until_unix_s: u64) -> Kept {
        let part = Part::new(ChunkId::from_raw(chunk), index).unwrap();
        Kept { until_unix_s, part, version: ChunkVersion::from_raw(version) }
    }

    #[test]
    fn file_names_are_stable() {
        let whole = kept(0x123f, 0, 3, 1_790_000_000);
        assert_eq!(whole.file_name("data"), "000000000000123f.v3.1790000000.data");
        assert_eq!(kept(0x123f, 7, 0, 0).file_name("meta"), "000000000000123f.p07.v0.0.meta");
        assert_eq!(Kept::parse(Path::new("/q/000000000000123f.v3.1790000000.data")), Some((whole, true)));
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
            assert_eq!(Kept::parse(Path::new(&format!("000000000000123f.{rest}"))), None, "{rest}");
        }
    }

    proptest! {
        #[test]
        fn file_name_round_trips(
            chunk: u64, index in 0..=Part::INDEX_MAX, version: u32, until: u64, data: bool,
        ) {
            let kept = kept(chunk, index, version, until);
            let name = kept.file_name(if data { "data" } else { "meta" });
            prop_assert_eq!(Kept::parse(Path::new(&name)), Some((kept, data)));
        }
    }
}

//! One chunk disk: its directories, free space and failure handling.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mooseng_env::{Disk, disk::OpenMode};
use mooseng_types::{CHUNK_SIZE, ClusterId, Part};

use super::anchor::{AnchoredDisk, out_of_files};
use super::births::Births;
use super::changes::Changes;
use super::damaged::{DAMAGED, Damaged};
use super::error::StoreError;
use super::name::Stem;
use super::quarantine::{Home, Kept, QUARANTINE, Quarantine};
use super::sidecar::Header;
use crate::copy_events::{CopyEvent, CopyEvents};
use crate::identity::IDENTITY_FILE;
use crate::placement::Space;

/// The directory of copies being fetched.
const INCOMING: &str = "incoming";
/// Maximum expired copies purged from quarantine per housekeeping round, so that a wall clock set to next year cannot
/// empty it before an operator notices.
const DUE_PER_ROUND: usize = 16;
/// When freeing space: the copies deleted before free space is first measured (doubling at each step), and the maximum
/// steps per round.
const ROOM_STEP: usize = 4;
const ROOM_STEPS: usize = 16;
/// The free space to reach, in bytes. On a small disk it is a twentieth, or up to an eighth to fit two new chunks.
const ROOM_WANTED: u64 = 256 << 20;

/// The administrative state of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum DiskState {
    /// It is in full use.
    #[default]
    ReadWrite,
    /// It gets no new copies. Existing ones stay writable, because refusing a write would leave the chunk with fewer
    /// copies.
    ReadOnly,
    /// It gets no new copies, and its copies move to other servers.
    Draining,
    /// The server does not touch it.
    Removed,
}

impl DiskState {
    const ALL: [Self; 4] = [Self::ReadWrite, Self::ReadOnly, Self::Draining, Self::Removed];
}

/// One disk of chunks.
#[derive(Debug)]
pub(crate) struct ChunkDisk {
    pub(super) disk: Arc<dyn Disk>,
    /// The same disk.
    pub(super) anchored: Arc<AnchoredDisk>,
    root: PathBuf,
    pub(super) cluster: ClusterId,
    reserve_bytes: u64,
    pub(super) events: Arc<CopyEvents>,
    /// The index of its state in [`DiskState::ALL`].
    state: AtomicU8,
    failed: AtomicBool,
    /// Why it has failed.
    reason: Mutex<String>,
    mark: Mutex<Option<Mark>>,
    total_bytes: AtomicU64,
    free_bytes: AtomicU64,
    copies: AtomicU64,
    incoming: AtomicU64,
    pub(super) quarantine: Quarantine,
    /// A request was refused for lack of space since the quarantine was last purged.
    short_of_room: AtomicBool,
    /// Held while purging the quarantine for space, so that concurrent callers delete no more than needed. Only threads
    /// that may block on this disk take it.
    making_room: Mutex<()>,
    /// Some copy may have lost data without its sidecar recording that.
    pub(super) unmarked: AtomicBool,
    damaged: Damaged,
    pub(super) changes: Changes,
    pub(super) births: Births,
}

/// Distinguishes a disk from a replacement and from an empty mount point.
#[derive(Debug, PartialEq, Eq)]
struct Mark {
    identity: Vec<u8>,
    device: u64,
}

impl ChunkDisk {
    /// Creates the handle without reading the disk.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        root: PathBuf,
        cluster: ClusterId,
        reserve_bytes: u64,
        events: Arc<CopyEvents>,
    ) -> Self {
        let anchored = Arc::new(AnchoredDisk::new(disk));
        let disk: Arc<dyn Disk> = Arc::clone(&anchored) as _;
        Self {
            anchored,
            quarantine: Quarantine::new(Arc::clone(&disk), &root),
            damaged: Damaged::new(Arc::clone(&disk), &root, cluster),
            changes: Changes::new(Arc::clone(&disk), root.join(INCOMING)),
            births: Births::new(Arc::clone(&disk), root.join(INCOMING)),
            short_of_room: AtomicBool::new(false),
            making_room: Mutex::default(),
            disk,
            root,
            cluster,
            reserve_bytes,
            events,
            state: AtomicU8::new(0),
            failed: AtomicBool::new(false),
            reason: Mutex::default(),
            mark: Mutex::default(),
            total_bytes: AtomicU64::new(0),
            free_bytes: AtomicU64::new(0),
            copies: AtomicU64::new(0),
            incoming: AtomicU64::new(0),
            unmarked: AtomicBool::new(false),
        }
    }

    /// Creates missing directories and measures free space. `found.rs` scans the contents next.
    pub(super) fn prepare(&self) -> io::Result<()> {
        let mark = self.read_mark()?;
        *self.lock_mark() = Some(mark);
        self.anchored.attach(&self.root.join(IDENTITY_FILE))?;
        for low in 0..=255 {
            self.disk.create_dir_all(&self.root.join(format!("{low:02x}")))?;
        }
        for name in [INCOMING, DAMAGED, QUARANTINE] {
            self.disk.create_dir_all(&self.root.join(name))?;
        }
        self.disk.sync_dir(&self.root)?;
        self.damaged.load()?;
        // This comes first: a copy half-way into quarantine must not look absent.
        self.quarantine.recover(|part| self.home(part))?;
        self.measure()
    }

    fn read_mark(&self) -> io::Result<Mark> {
        let identity = self.disk.read_whole(&self.root.join(IDENTITY_FILE))?;
        Ok(Mark { identity, device: self.disk.device(&self.root)? })
    }

    /// Checks that the disk seen at startup is still mounted.
    pub(super) fn check_mark(&self) -> io::Result<()> {
        let now = match self.read_mark() {
            // This error says nothing about the disk.
            Err(error) if out_of_files(&error) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(io::Error::other("the disk is not mounted, or its mark is gone"));
            }
            now => now?,
        };
        match &*self.lock_mark() {
            Some(mark) if *mark != now => Err(io::Error::other("another disk is in its place")),
            _ => Ok(()),
        }
    }

    /// The disk's directory.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Whether the disk is out of service: failed or removed.
    pub(crate) fn failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    /// Returns the reason for the failure; empty if there is none.
    pub(crate) fn reason(&self) -> String {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the administrative state.
    pub(crate) fn state(&self) -> DiskState {
        let at = usize::from(self.state.load(Ordering::Acquire));
        DiskState::ALL.get(at).copied().unwrap_or_default()
    }

    /// Sets the administrative state.
    pub(super) fn set_state(&self, state: DiskState) {
        self.state.store(state as u8, Ordering::Release);
    }

    /// Whether the disk accepts new copies.
    pub(crate) fn takes_new(&self) -> bool {
        !self.failed() && self.state() == DiskState::ReadWrite
    }

    /// Takes the disk out of service without a failure, or returns it to service.
    pub(super) fn set_out_of_use(&self, out: bool) {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner).clear();
        self.failed.store(out, Ordering::Release);
    }

    /// Returns the total and free bytes as last measured.
    pub(crate) fn space(&self) -> (u64, u64) {
        (self.total_bytes.load(Ordering::Relaxed), self.free_bytes.load(Ordering::Relaxed))
    }

    /// Describes the disk, with index `disk`, for placement. Returns `None` if it accepts no new copies.
    pub(super) fn as_space(&self, disk: usize) -> Option<Space> {
        let (total_bytes, free) = self.space();
        let used_bytes = total_bytes.saturating_sub(free.saturating_add(self.quarantine.totals().0));
        let device = self.lock_mark().as_ref().map_or(0, |mark| mark.device);
        self.takes_new().then(|| Space { disk, device, total_bytes, used_bytes, room: self.room() })
    }

    /// Copies on the disk.
    pub(crate) fn copies(&self) -> u64 {
        self.copies.load(Ordering::Relaxed)
    }

    /// Bytes that may still be written before the reserve is touched. The reserve of a small disk is a twentieth of it.
    pub(crate) fn room(&self) -> u64 {
        let (total, free) = self.space();
        free.saturating_sub(self.reserve_bytes.min(total / 20))
    }

    /// Probes the disk and measures its free space; an error takes it out of service. May block if the disk hangs.
    pub(crate) fn look(&self) {
        if let Err(error) = self.check_mark().and_then(|()| self.measure()) {
            self.fail(&error);
        }
    }

    /// Returns the disk's quarantine.
    pub(crate) fn quarantine(&self) -> &Quarantine {
        &self.quarantine
    }

    /// Purges a few expired copies from quarantine, and more if space is short. Call every second, after
    /// [`Self::look`].
    pub(crate) fn tidy_quarantine(&self, now_unix_s: u64) {
        if self.failed() {
            return;
        }
        let total = self.space().0;
        let wanted = ROOM_WANTED.min(total / 20).max((2 * CHUNK_SIZE).min(total / 8));
        let tidied = self.quarantine.delete_due(now_unix_s, DUE_PER_ROUND).and_then(|deleted| {
            if deleted > 0 {
                tracing::info!(disk = %self.root.display(), copies = deleted, "deleted from quarantine");
            }
            // The amount needed is unknown, so purge one step per round in which a request was refused.
            self.make_room(wanted, self.short_of_room.swap(false, Ordering::Relaxed))
        });
        self.end_if_broken(tidied);
    }

    /// Purges the quarantine if fewer than `bytes` are free, so that quarantined copies never cause a refusal. May
    /// block on the disk.
    pub(super) fn make_room_for(&self, bytes: u64) {
        if self.room() < bytes && !self.failed() {
            self.end_if_broken(self.make_room(bytes, false));
        }
    }

    /// Purges the quarantine early, in expiry order, until `wanted` bytes are free. With `some`, purges at least one
    /// step.
    fn make_room(&self, wanted: u64, some: bool) -> io::Result<()> {
        let _alone = self.making_room.lock().unwrap_or_else(PoisonError::into_inner);
        let mut deleted = 0;
        for step in 0..ROOM_STEPS {
            let goes_on = self.room() < wanted || some && step == 0;
            let gone = if goes_on { self.quarantine.delete_first(ROOM_STEP << step)? } else { 0 };
            if gone == 0 {
                break;
            }
            deleted += gone;
            self.measure()?;
        }
        if deleted > 0 {
            tracing::warn!(
                disk = %self.root.display(), copies = deleted,
                "little room on the disk: deleted from quarantine before their time"
            );
        }
        Ok(())
    }

    /// Takes the disk out of service if a purge failed for a reason other than a lack of space or descriptors.
    fn end_if_broken(&self, tidied: io::Result<()>) {
        match tidied {
            // Some file systems need free space to delete a file.
            Err(error) if is_full(&error) || out_of_files(&error) => {
                tracing::warn!(disk = %self.root.display(), %error, "nothing deleted from quarantine");
            }
            Err(error) => self.fail(&error),
            Ok(()) => {}
        }
    }

    /// Reads a small per-disk file. Returns `None` if it is missing or unreadable.
    pub(crate) fn read_note(&self, name: impl AsRef<Path>) -> Option<Vec<u8>> {
        let name = name.as_ref();
        match self.disk.read_whole(&self.root.join(name)) {
            Ok(bytes) => Some(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(disk = %self.root.display(), name = %name.display(), %error, "a note is not read");
                None
            }
        }
    }

    /// Writes a small per-disk file durably and atomically. A full disk keeps the old one.
    pub(crate) fn write_note(&self, name: &str, bytes: &[u8]) {
        match self.disk.write_whole(&self.root.join(name), bytes) {
            Ok(()) => {}
            Err(error) if is_full(&error) || out_of_files(&error) => {
                tracing::debug!(disk = %self.root.display(), name, %error, "a note is not written");
            }
            Err(error) => self.fail(&error),
        }
    }

    /// Records a refusal for lack of space and returns the error.
    pub(super) fn no_space(&self, part: Part) -> StoreError {
        self.short_of_room.store(true, Ordering::Relaxed);
        StoreError::NoSpace { part }
    }

    /// Returns the header of a quarantined copy, or why it cannot be restored.
    pub(super) fn kept_header(&self, kept: &Kept) -> io::Result<Result<Header, String>> {
        let file = self.disk.open(&self.quarantine.meta_path(kept), OpenMode::Read)?;
        let header = self.read_header(kept.part, &*file)?;
        Ok(header.and_then(|header| match header.version == kept.version {
            true => Ok(header),
            false => Err(format!("its sidecar has version {}", header.version)),
        }))
    }

    pub(super) fn measure(&self) -> io::Result<()> {
        let (total, free) = self.disk.space(&self.root)?;
        self.total_bytes.store(total, Ordering::Relaxed);
        self.free_bytes.store(free, Ordering::Relaxed);
        Ok(())
    }

    /// Counts `bytes` as used until the next measurement.
    pub(super) fn use_room(&self, bytes: u64) {
        self.free_bytes.store(self.space().1.saturating_sub(bytes), Ordering::Relaxed);
    }

    pub(super) fn count_copy(&self) {
        self.copies.fetch_add(1, Ordering::Relaxed);
    }

    /// Resets the copy count.
    pub(super) fn forget_copies(&self) {
        self.copies.store(0, Ordering::Relaxed);
    }

    pub(super) fn uncount_copy(&self) {
        self.copies.fetch_sub(1, Ordering::Relaxed);
    }

    /// Takes the disk out of service; its contents are no longer trusted.
    pub(super) fn fail(&self, source: &io::Error) {
        if !self.failed.swap(true, Ordering::AcqRel) {
            *self.reason.lock().unwrap_or_else(PoisonError::into_inner) = source.to_string();
            if self.check_mark().is_ok() {
                // If this fails too, the next start detects the failure (`mount_note.rs`).
                drop(self.forget_mount());
            }
            tracing::error!(
                disk = %self.root.display(), error = %source,
                "disk failed and is out of use: replace it, then `mooseng disk enable`"
            );
        }
    }

    /// Classifies an I/O error on `part`. Some errors concern the copy or the process; any other fails the disk.
    pub(crate) fn trouble(&self, part: Part, source: io::Error) -> StoreError {
        use io::ErrorKind::{AlreadyExists, NotFound, UnexpectedEof};
        match source.kind() {
            _ if is_full(&source) => self.no_space(part),
            NotFound => StoreError::Broken { part, why: "a file of it is missing".into() },
            UnexpectedEof => StoreError::Broken { part, why: "a file of it is too short".into() },
            AlreadyExists => {
                StoreError::Broken { part, why: "files of an unknown copy are in its place".into() }
            }
            _ if out_of_files(&source) => {
                StoreError::Busy { part, why: "the process has too many open files" }
            }
            _ => StoreError::Disk { part, path: self.root.clone(), source },
        }
    }

    /// Classifies an I/O error on a staging file, whose directory is missing only if the disk is.
    pub(super) fn trouble_out_of_sight(&self, part: Part, source: io::Error) -> StoreError {
        let error = match source.kind() {
            io::ErrorKind::NotFound => StoreError::Disk { part, path: self.root.clone(), source },
            _ => self.trouble(part, source),
        };
        if let StoreError::Disk { source, .. } = &error {
            self.fail(source);
        }
        error
    }

    /// The directory of a copy's files.
    pub(super) fn directory(&self, part: Part) -> PathBuf {
        self.root.join(format!("{:02x}", part.chunk().raw() & 0xff))
    }

    pub(super) fn data_path(&self, part: Part) -> PathBuf {
        self.directory(part).join(format!("{}.data", Stem(part)))
    }

    pub(super) fn meta_path(&self, part: Part) -> PathBuf {
        self.directory(part).join(format!("{}.meta", Stem(part)))
    }

    /// Returns the regular paths of a copy's files.
    pub(super) fn home(&self, part: Part) -> Home {
        Home { directory: self.directory(part), data: self.data_path(part), meta: self.meta_path(part) }
    }

    /// Returns the staging path of a copy. `number` distinguishes two fetches of the same copy.
    pub(super) fn incoming_path(&self, part: Part, number: u64, extension: &str) -> PathBuf {
        self.root.join(INCOMING).join(format!("{}.{number}.{extension}", Stem(part)))
    }

    /// Lists the staging files, including those left by an earlier process.
    pub(super) fn list_incoming(&self) -> io::Result<Vec<PathBuf>> {
        self.disk.list(&self.root.join(INCOMING))
    }

    /// Makes the names of fetched copies durable.
    pub(super) fn sync_incoming(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.root.join(INCOMING))
    }

    /// Allocates a number for a fetch.
    pub(super) fn next_incoming(&self) -> u64 {
        self.incoming.fetch_add(1, Ordering::Relaxed)
    }

    /// Removes a file that may not be there.
    pub(super) fn remove_if_there(&self, path: &Path) -> io::Result<()> {
        match self.disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Moves a copy's remaining files to `damaged/` and reports it lost. It stays broken across restarts.
    pub(super) fn move_aside(&self, part: Part, why: &str) {
        self.damaged.note(part);
        self.put_aside(part, false);
        tracing::error!(
            copy = %part, why, disk = %self.root.display(),
            "copy is damaged, moved aside and reported lost; readers take another copy"
        );
        self.events.note(part, CopyEvent::Lost);
    }

    /// Moves aside a duplicate of a copy that is at least as good on another local disk.
    pub(super) fn move_surplus_aside(&self, part: Part) {
        self.put_aside(part, true);
        tracing::error!(copy = %part, disk = %self.root.display(), "a second copy on this server, moved aside");
    }

    fn put_aside(&self, part: Part, is_old: bool) {
        match self.damaged.take_in(part, &self.home(part), is_old) {
            Ok(()) => self.births.forget(part),
            Err(error) => self.fail(&error),
        }
    }

    /// Returns the disk's damaged copies.
    pub(super) fn damaged(&self) -> &Damaged {
        &self.damaged
    }

    fn lock_mark(&self) -> MutexGuard<'_, Option<Mark>> {
        self.mark.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

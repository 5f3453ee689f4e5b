//! One disk of chunks: its directories, its room, and the end of a disk that fails.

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
/// Copies in quarantine that are deleted in one round of housekeeping because their time is over: a wall clock that is set to
/// next year must not take everything with it before somebody notices.
const DUE_PER_ROUND: usize = 16;
/// Where room is wanted: copies deleted before the disk is asked for the first time, twice as many before each next time, and how
/// often it is asked in one round.
const ROOM_STEP: usize = 4;
const ROOM_STEPS: usize = 16;
/// The room for which they are deleted, in bytes; of a small disk a twentieth, or up to an eighth for two new chunks.
const ROOM_WANTED: u64 = 256 << 20;

/// What an administrator has said of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum DiskState {
    /// It is in full use.
    #[default]
    ReadWrite,
    /// It gets no new copies. Those that it has are read and written: to refuse a write would leave its chunk with fewer copies.
    ReadOnly,
    /// Nor that, and other servers are to have its copies.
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
    /// The place of its state among [`DiskState::ALL`].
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
    /// Somebody was refused for want of room since the quarantine last made some.
    short_of_room: AtomicBool,
    /// Held while copies go from quarantine to make room, so that each waits for what goes already and no more goes than must. Taken by
    /// threads only that may wait for this disk.
    making_room: Mutex<()>,
    /// Some sidecar does not say what its copy may have lost.
    pub(super) unmarked: AtomicBool,
    damaged: Damaged,
    pub(super) changes: Changes,
    pub(super) births: Births,
}

/// What tells a disk from another one that has come into its place, and from an empty mount point.
#[derive(Debug, PartialEq, Eq)]
struct Mark {
    identity: Vec<u8>,
    device: u64,
}

impl ChunkDisk {
    /// A disk of which nothing is known yet.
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

    /// Makes the directories that are missing and looks how much room there is. What else is on the disk, `found.rs` looks at next.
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
        // First: what is half-way between its home and the quarantine must not look like an empty place.
        self.quarantine.recover(|part| self.home(part))?;
        self.measure()
    }

    fn read_mark(&self) -> io::Result<Mark> {
        let identity = self.disk.read_whole(&self.root.join(IDENTITY_FILE))?;
        Ok(Mark { identity, device: self.disk.device(&self.root)? })
    }

    /// Whether the disk that was there at start is still there.
    pub(super) fn check_mark(&self) -> io::Result<()> {
        let now = match self.read_mark() {
            // Says nothing about the disk.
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

    /// Whether the disk is out of use: it has failed, or is removed.
    pub(crate) fn failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    /// Why it has failed; empty if it has not.
    pub(crate) fn reason(&self) -> String {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What it is there for.
    pub(crate) fn state(&self) -> DiskState {
        let at = usize::from(self.state.load(Ordering::Acquire));
        DiskState::ALL.get(at).copied().unwrap_or_default()
    }

    /// Says what it is there for.
    pub(super) fn set_state(&self, state: DiskState) {
        self.state.store(state as u8, Ordering::Release);
    }

    /// Whether new copies may come to it.
    pub(crate) fn takes_new(&self) -> bool {
        !self.failed() && self.state() == DiskState::ReadWrite
    }

    /// Takes it out of use without a fault of its own, or into use again.
    pub(super) fn set_out_of_use(&self, out: bool) {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner).clear();
        self.failed.store(out, Ordering::Release);
    }

    /// Bytes in all and bytes free, as of the last look.
    pub(crate) fn space(&self) -> (u64, u64) {
        (self.total_bytes.load(Ordering::Relaxed), self.free_bytes.load(Ordering::Relaxed))
    }

    /// For the choice of a disk: its place among all is `disk`. `None` if it takes no new copies.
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

    /// Looks whether the disk is there and how much room it has; one that does not say so is out of use. May block where
    /// the disk hangs.
    pub(crate) fn look(&self) {
        if let Err(error) = self.check_mark().and_then(|()| self.measure()) {
            self.fail(&error);
        }
    }

    /// The copies that are out of use and kept for a while.
    pub(crate) fn quarantine(&self) -> &Quarantine {
        &self.quarantine
    }

    /// Deletes from the quarantine what its time is over of, a few copies at once, and more where room is wanted. To be called
    /// every second, after [`Self::look`].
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
            // How much was wanted is not known: a step for each round in which somebody was refused.
            self.make_room(wanted, self.short_of_room.swap(false, Ordering::Relaxed))
        });
        self.end_if_broken(tidied);
    }

    /// Makes room for `bytes`, if there is not enough but something in quarantine: nobody is refused for what is there by grace. Waits for
    /// the disk then.
    pub(super) fn make_room_for(&self, bytes: u64) {
        if self.room() < bytes && !self.failed() {
            self.end_if_broken(self.make_room(bytes, false));
        }
    }

    /// Deletes the first in quarantine before their time, until so many bytes are free; `some` of them in any case.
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

    /// Takes the disk out of use if nothing could be deleted from quarantine for another reason than that it is full.
    fn end_if_broken(&self, tidied: io::Result<()>) {
        match tidied {
            // Some file systems need room to make room.
            Err(error) if is_full(&error) || out_of_files(&error) => {
                tracing::warn!(disk = %self.root.display(), %error, "nothing deleted from quarantine");
            }
            Err(error) => self.fail(&error),
            Ok(()) => {}
        }
    }

    /// A small file of the disk's own; `None` if there is none, or none to be had.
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

    /// Writes such a file, durably and all or nothing. A full disk keeps the old one.
    pub(crate) fn write_note(&self, name: &str, bytes: &[u8]) {
        match self.disk.write_whole(&self.root.join(name), bytes) {
            Ok(()) => {}
            Err(error) if is_full(&error) || out_of_files(&error) => {
                tracing::debug!(disk = %self.root.display(), name, %error, "a note is not written");
            }
            Err(error) => self.fail(&error),
        }
    }

    /// There is no room for what somebody wants to store.
    pub(super) fn no_space(&self, part: Part) -> StoreError {
        self.short_of_room.store(true, Ordering::Relaxed);
        StoreError::NoSpace { part }
    }

    /// The header of a copy in quarantine, or why it cannot come back.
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

    /// Counts `bytes` as used until the next look.
    pub(super) fn use_room(&self, bytes: u64) {
        self.free_bytes.store(self.space().1.saturating_sub(bytes), Ordering::Relaxed);
    }

    pub(super) fn count_copy(&self) {
        self.copies.fetch_add(1, Ordering::Relaxed);
    }

    /// Nothing is known of what is on it.
    pub(super) fn forget_copies(&self) {
        self.copies.store(0, Ordering::Relaxed);
    }

    pub(super) fn uncount_copy(&self) {
        self.copies.fetch_sub(1, Ordering::Relaxed);
    }

    /// Takes the disk out of use: nothing that it says counts any more.
    pub(super) fn fail(&self, source: &io::Error) {
        if !self.failed.swap(true, Ordering::AcqRel) {
            *self.reason.lock().unwrap_or_else(PoisonError::into_inner) = source.to_string();
            if self.check_mark().is_ok() {
                // Where even this fails, what has failed is told at the next start (`mount_note.rs`).
                drop(self.forget_mount());
            }
            tracing::error!(
                disk = %self.root.display(), error = %source,
                "disk failed and is out of use: replace it, then `mooseng disk enable`"
            );
        }
    }

    /// What an I/O error of an operation on `part` means. Some are the copy's own, or of the process; any other is the
    /// disk's end.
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

    /// The same for files that are made out of sight, in a directory that is there unless the disk is not.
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

    /// Where the files of a copy belong.
    pub(super) fn home(&self, part: Part) -> Home {
        Home { directory: self.directory(part), data: self.data_path(part), meta: self.meta_path(part) }
    }

    /// Where a copy is put together before it gets its place.
    /// `number` tells two fetches of one thing apart.
    pub(super) fn incoming_path(&self, part: Part, number: u64, extension: &str) -> PathBuf {
        self.root.join(INCOMING).join(format!("{}.{number}.{extension}", Stem(part)))
    }

    /// The files of copies that are being put together, or were when the process stopped.
    pub(super) fn list_incoming(&self) -> io::Result<Vec<PathBuf>> {
        self.disk.list(&self.root.join(INCOMING))
    }

    /// Makes the names of fetched copies durable.
    pub(super) fn sync_incoming(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.root.join(INCOMING))
    }

    /// A number for a fetch.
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

    /// Moves what there is of a copy to `damaged/`, and reports the copy lost. From now on, over starts too, it is broken here.
    pub(super) fn move_aside(&self, part: Part, why: &str) {
        self.damaged.note(part);
        self.put_aside(part, false);
        tracing::error!(
            copy = %part, why, disk = %self.root.display(),
            "copy is damaged, moved aside and reported lost; readers take another copy"
        );
        self.events.note(part, CopyEvent::Lost);
    }

    /// Moves a copy aside of which another disk of this server has one as good.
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

    /// Copies that are broken here.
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

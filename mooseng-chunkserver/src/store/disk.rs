//! One chunk disk: its directories, free space and failure handling.

pub(super) mod anchor;
pub(super) mod change_log;
pub(super) mod create_log;
pub(super) mod damaged;
mod expiry;
mod latency;
mod mount_marker;
mod packs;
mod purge;
mod unsynced;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mooseng_env::{Disk, disk::OpenMode};
use mooseng_types::metrics::Counter;
use mooseng_types::{CHUNK_SIZE, ClusterId, ReplicaId};

use self::anchor::{AnchoredDisk, out_of_files};
use self::change_log::ChangeLog;
use self::create_log::CreateLog;
use self::damaged::{DAMAGED, Damaged};
use super::error::StoreError;
use super::name::{DATA, META, Stem};
use super::quarantine::{CopyPaths, QUARANTINE, Quarantine, QuarantineEntry};
use super::sidecar::Header;
use crate::copy_events::{CopyEvent, CopyEvents};
use crate::placement::Space;

/// The file in a chunk directory that identifies the disk and its owner. If it is missing or different, the disk is not
/// the one that was claimed.
pub(crate) const IDENTITY_FILE: &str = "identity";
/// The directory of copies being fetched.
const INCOMING: &str = "incoming";
/// Probes until freed space has surely been measured. Some file systems free it in the background.
const FREEING_PROBES: u8 = 2;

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
    stalled: AtomicBool,
    /// For how many more probes it reports that space is being freed.
    freeing_probes: AtomicU8,
    /// Why it has failed.
    reason: Mutex<String>,
    fingerprint: Mutex<Option<Fingerprint>>,
    total_bytes: AtomicU64,
    free_bytes: AtomicU64,
    /// Identifies its file system; 0 if unknown.
    volume: AtomicU64,
    copies: AtomicU64,
    incoming: AtomicU64,
    pub(super) quarantine: Quarantine,
    /// A request was refused for lack of space since the quarantine was last purged.
    refused_for_space: AtomicBool,
    /// Held while purging the quarantine for space, so that concurrent callers delete no more than needed. Only threads
    /// that may block on this disk take it.
    purge_lock: Mutex<()>,
    expiry: Mutex<expiry::ExpiryClock>,
    latency: Mutex<latency::Latency>,
    /// Some copy may have lost data without its sidecar recording that.
    pub(super) unrecorded_loss: AtomicBool,
    damaged: Damaged,
    pub(super) change_log: ChangeLog,
    pub(super) create_log: CreateLog,
    pub(super) packs: packs::PackSlot,
    /// Copies moved aside as damaged since the server started.
    pub(crate) damaged_copies: Counter,
    /// Bytes verified by scrubbing or on request since then.
    pub(crate) verified_bytes: Counter,
}

/// Distinguishes a disk from a replacement and from an empty mount point.
#[derive(Debug, PartialEq, Eq)]
struct Fingerprint {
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
            change_log: ChangeLog::new(Arc::clone(&disk), root.join(INCOMING)),
            create_log: CreateLog::new(Arc::clone(&disk), root.join(INCOMING)),
            packs: packs::PackSlot::default(),
            refused_for_space: AtomicBool::new(false),
            purge_lock: Mutex::default(),
            expiry: Mutex::default(),
            latency: Mutex::default(),
            disk,
            root,
            cluster,
            reserve_bytes,
            events,
            state: AtomicU8::new(0),
            failed: AtomicBool::new(false),
            stalled: AtomicBool::new(false),
            freeing_probes: AtomicU8::new(0),
            reason: Mutex::default(),
            fingerprint: Mutex::default(),
            total_bytes: AtomicU64::new(0),
            free_bytes: AtomicU64::new(0),
            volume: AtomicU64::new(0),
            copies: AtomicU64::new(0),
            incoming: AtomicU64::new(0),
            unrecorded_loss: AtomicBool::new(false),
            damaged_copies: Counter::new(),
            verified_bytes: Counter::new(),
        }
    }

    /// Creates missing directories and measures free space. `recovery/scan.rs` scans the contents next.
    pub(super) fn prepare(&self) -> io::Result<()> {
        let fingerprint = self.read_fingerprint()?;
        let identity = fingerprint.identity.clone();
        *self.lock_fingerprint() = Some(fingerprint);
        self.volume.store(self.disk.volume(&self.root).unwrap_or(0), Ordering::Relaxed);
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
        self.quarantine.recover(|replica| self.paths(replica))?;
        self.open_packs(&identity)?;
        self.measure()
    }

    fn read_fingerprint(&self) -> io::Result<Fingerprint> {
        let identity = self.disk.read_whole(&self.root.join(IDENTITY_FILE))?;
        Ok(Fingerprint { identity, device: self.disk.device(&self.root)? })
    }

    /// Checks that the disk seen at startup is still mounted.
    pub(super) fn check_mounted(&self) -> io::Result<()> {
        let now = match self.read_fingerprint() {
            // This error says nothing about the disk.
            Err(error) if out_of_files(&error) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(io::Error::other("the disk is not mounted, or its identity file is missing"));
            }
            now => now?,
        };
        match &*self.lock_fingerprint() {
            Some(fingerprint) if *fingerprint != now => {
                Err(io::Error::other("another disk is mounted at this path"))
            }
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

    /// Whether the disk is in service, but its changes make no progress.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed) && !self.failed()
    }

    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        let disk = self.root.display();
        match (self.stalled.swap(is_stalled, Ordering::Relaxed), is_stalled) {
            (false, true) => {
                tracing::error!(%disk, "disk does not respond; clients use other copies until it does")
            }
            (true, false) => tracing::info!(%disk, "disk responds again"),
            _ => {}
        }
    }

    /// Whether a full chunk does not fit.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.free_space() < CHUNK_SIZE
    }

    /// Records that space is being freed, for which writers may wait.
    pub(super) fn note_freeing(&self) {
        if self.is_short_of_space() {
            self.freeing_probes.store(FREEING_PROBES, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_freeing(&self) -> bool {
        self.freeing_probes.load(Ordering::Relaxed) > 0 && !self.failed()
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
    pub(crate) fn accepts_new_copies(&self) -> bool {
        !self.failed() && self.state() == DiskState::ReadWrite
    }

    /// Takes the disk out of service without a failure, or returns it to service.
    pub(super) fn set_offline(&self, out: bool) {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner).clear();
        self.failed.store(out, Ordering::Release);
    }

    /// Returns the total and free bytes as last measured.
    pub(crate) fn space(&self) -> (u64, u64) {
        (self.total_bytes.load(Ordering::Relaxed), self.free_bytes.load(Ordering::Relaxed))
    }

    /// Returns the id of its file system, which other disks and servers may share; 0 if unknown.
    pub(crate) fn volume(&self) -> u64 {
        self.volume.load(Ordering::Relaxed)
    }

    /// Describes the disk, with index `disk`, for placement. Returns `None` if it accepts no new copies.
    pub(super) fn as_space(&self, disk: usize) -> Option<Space> {
        let (total_bytes, free) = self.space();
        let used_bytes = total_bytes.saturating_sub(free.saturating_add(self.quarantine.totals().0));
        let device = self.lock_fingerprint().as_ref().map_or(0, |fingerprint| fingerprint.device);
        self.accepts_new_copies().then(|| Space {
            disk,
            device,
            total_bytes,
            used_bytes,
            free_space: self.free_space(),
        })
    }

    /// Copies on the disk.
    pub(crate) fn copies(&self) -> u64 {
        self.copies.load(Ordering::Relaxed)
    }

    /// Bytes that may still be written before the reserve is touched.
    pub(crate) fn free_space(&self) -> u64 {
        self.space().1.saturating_sub(self.reserve())
    }

    /// The reserve of a small disk is a twentieth of it.
    fn reserve(&self) -> u64 {
        self.reserve_bytes.min(self.space().0 / 20)
    }

    /// Probes the disk and measures its free space; an error takes it out of service. May block if the disk hangs.
    pub(crate) fn probe(&self) {
        if let Err(error) = self.check_mounted().and_then(|()| self.measure()) {
            self.fail(&error);
        }
        self.freeing_probes.update(Ordering::Relaxed, Ordering::Relaxed, |left| left.saturating_sub(1));
        if let Some(packs) = self.packs.get() {
            packs.recount_skipped();
        }
    }

    /// Returns the disk's quarantine.
    pub(crate) fn quarantine(&self) -> &Quarantine {
        &self.quarantine
    }

    /// Reads a small per-disk file. Returns `None` if it is missing or unreadable.
    pub(crate) fn read_small_file(&self, name: impl AsRef<Path>) -> Option<Vec<u8>> {
        let name = name.as_ref();
        match self.disk.read_whole(&self.root.join(name)) {
            Ok(bytes) => Some(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(disk = %self.root.display(), name = %name.display(), %error, "failed to read a per-disk file; treating it as missing");
                None
            }
        }
    }

    /// Writes a small per-disk file durably and atomically. A full disk keeps the old one.
    pub(crate) fn write_small_file(&self, name: &str, bytes: &[u8]) {
        match self.disk.write_whole(&self.root.join(name), bytes) {
            Ok(()) => {}
            Err(error) if is_full(&error) || out_of_files(&error) => {
                tracing::debug!(disk = %self.root.display(), name, %error, "failed to write a per-disk file; keeping the old one");
            }
            Err(error) => self.fail(&error),
        }
    }

    /// Records a refusal for lack of space and returns the error.
    pub(super) fn no_space(&self, replica: ReplicaId) -> StoreError {
        self.ask_for_space();
        StoreError::NoSpace { part: replica }
    }

    /// Returns the header of a quarantined copy, or why it cannot be restored.
    pub(super) fn quarantined_header(&self, entry: &QuarantineEntry) -> io::Result<Result<Header, String>> {
        let file = self.disk.open(&self.quarantine.meta_path(entry), OpenMode::Read)?;
        let header = self.read_header(entry.replica, &*file)?;
        Ok(header.and_then(|header| match header.version == entry.version {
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
    pub(super) fn consume_space(&self, bytes: u64) {
        self.free_bytes.store(self.space().1.saturating_sub(bytes), Ordering::Relaxed);
    }

    pub(super) fn count_copy(&self) {
        self.copies.fetch_add(1, Ordering::Relaxed);
    }

    /// Resets the copy count.
    pub(super) fn reset_copy_count(&self) {
        self.copies.store(0, Ordering::Relaxed);
    }

    pub(super) fn uncount_copy(&self) {
        self.copies.fetch_sub(1, Ordering::Relaxed);
    }

    /// Takes the disk out of service; its contents are no longer trusted.
    pub(super) fn fail(&self, source: &io::Error) {
        if !self.failed.swap(true, Ordering::AcqRel) {
            *self.reason.lock().unwrap_or_else(PoisonError::into_inner) = source.to_string();
            if self.check_mounted().is_ok() {
                // If this fails too, the next start detects the failure (`disk/mount_marker.rs`).
                drop(self.remove_mount_marker());
            }
            tracing::error!(
                disk = %self.root.display(), error = %source,
                "disk failed and is out of use: replace it, then `mooseng disk enable`"
            );
        }
    }

    /// Classifies an I/O error on `replica`. Some errors concern the copy or the process; any other fails the disk.
    pub(crate) fn classify_error(&self, replica: ReplicaId, source: io::Error) -> StoreError {
        use io::ErrorKind::{AlreadyExists, NotFound, UnexpectedEof};
        match source.kind() {
            _ if is_full(&source) => self.no_space(replica),
            NotFound => StoreError::Broken { part: replica, why: "one of its files is missing".into() },
            UnexpectedEof => {
                StoreError::Broken { part: replica, why: "one of its files is too short".into() }
            }
            AlreadyExists => {
                StoreError::Broken { part: replica, why: "files of an unknown copy occupy its path".into() }
            }
            _ if out_of_files(&source) => {
                StoreError::Busy { part: replica, why: "the process has too many open files" }
            }
            _ => StoreError::Disk { part: replica, path: self.root.clone(), source },
        }
    }

    /// Classifies an I/O error on a staging file, whose directory is missing only if the disk is.
    pub(super) fn classify_staging_error(&self, replica: ReplicaId, source: io::Error) -> StoreError {
        let error = match source.kind() {
            io::ErrorKind::NotFound => StoreError::Disk { part: replica, path: self.root.clone(), source },
            _ => self.classify_error(replica, source),
        };
        if let StoreError::Disk { source, .. } = &error {
            self.fail(source);
        }
        error
    }

    /// The directory of a copy's files.
    pub(super) fn directory(&self, replica: ReplicaId) -> PathBuf {
        self.root.join(format!("{:02x}", replica.chunk().raw() & 0xff))
    }

    pub(super) fn data_path(&self, replica: ReplicaId) -> PathBuf {
        self.directory(replica).join(format!("{}.{DATA}", Stem(replica)))
    }

    pub(super) fn meta_path(&self, replica: ReplicaId) -> PathBuf {
        self.directory(replica).join(format!("{}.{META}", Stem(replica)))
    }

    /// Returns the regular paths of a copy's files.
    pub(super) fn paths(&self, replica: ReplicaId) -> CopyPaths {
        CopyPaths {
            directory: self.directory(replica),
            data: self.data_path(replica),
            meta: self.meta_path(replica),
        }
    }

    /// Returns the staging path of a copy. `number` distinguishes two fetches of the same copy.
    pub(super) fn incoming_path(&self, replica: ReplicaId, number: u64, extension: &str) -> PathBuf {
        self.root.join(INCOMING).join(format!("{}.{number}.{extension}", Stem(replica)))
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
    pub(super) fn remove_if_exists(&self, path: &Path) -> io::Result<()> {
        match self.disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Moves a copy's remaining files to `damaged/` and reports it lost. It stays broken across restarts.
    pub(super) fn move_aside(&self, replica: ReplicaId, why: &str) {
        self.damaged_copies.add(1);
        self.damaged.mark(replica);
        self.move_to_damaged(replica, false);
        tracing::error!(
            copy = %replica, why, disk = %self.root.display(),
            "copy is damaged, moved aside and reported lost; readers take another copy"
        );
        self.events.record(replica, CopyEvent::Lost);
    }

    /// Moves aside a duplicate of a copy that is at least as good on another local disk.
    pub(super) fn move_duplicate_aside(&self, replica: ReplicaId) {
        self.move_to_damaged(replica, true);
        tracing::error!(copy = %replica, disk = %self.root.display(), "found a duplicate copy on this server; moved it aside");
    }

    fn move_to_damaged(&self, replica: ReplicaId, is_old: bool) {
        match self.damaged.move_in(replica, &self.paths(replica), is_old) {
            Ok(()) => self.create_log.erase(replica),
            Err(error) => self.fail(&error),
        }
    }

    /// Returns the disk's damaged copies.
    pub(super) fn damaged(&self) -> &Damaged {
        &self.damaged
    }

    fn lock_fingerprint(&self) -> MutexGuard<'_, Option<Fingerprint>> {
        self.fingerprint.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

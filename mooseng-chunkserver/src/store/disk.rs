//! One chunk disk: its identity, its administrative state and its startup.

pub(super) mod anchor;
pub(super) mod backups;
pub(super) mod change_log;
pub(super) mod create_log;
pub(super) mod damaged;
pub(super) mod errors;
mod expiry;
mod faults;
mod files;
mod latency;
mod layout;
mod meter;
mod mount_marker;
mod packs;
mod purge;
mod rates;
mod removal;
mod shortage;
mod space;
mod unsynced;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::{Disk, disk::OpenMode};
use mooseng_types::ClusterId;
use mooseng_types::metrics::Counter;
use parking_lot::{Mutex, MutexGuard};

use self::anchor::AnchoredDisk;
use self::change_log::ChangeLog;
use self::create_log::CreateLog;
use self::damaged::{DAMAGED, Damaged};
use self::errors::out_of_files;
pub(crate) use self::meter::{Meter, Operation};
pub(crate) use self::shortage::Shortage;
use super::quarantine::{QUARANTINE, Quarantine, QuarantineEntry};
use super::sidecar::Header;
use crate::copy_events::CopyEvents;

/// The file in a chunk directory that identifies the disk and its owner. If it is missing or different, the disk is not
/// the one that was claimed.
pub(crate) const IDENTITY_FILE: &str = "identity";
/// The directory of copies being fetched.
const INCOMING: &str = "incoming";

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
    /// The same object as `disk`, with its concrete type.
    pub(super) anchored: Arc<AnchoredDisk>,
    root: PathBuf,
    pub(super) cluster: ClusterId,
    reserve_bytes: u64,
    pub(super) events: Arc<CopyEvents>,
    /// The index of its state in [`DiskState::ALL`].
    state: AtomicU8,
    /// It is out of service: it has failed, or has been removed.
    failed: AtomicBool,
    stalled: AtomicBool,
    retired: AtomicBool,
    /// Held while the disk enters or leaves service.
    pub(crate) changing: Mutex<()>,
    /// Until when a short-circuit reader on this machine may hold a descriptor of one of its files.
    passed_until: Mutex<Duration>,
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
    /// The number for the staging files of the next fetch.
    incoming: AtomicU64,
    pub(super) quarantine: Quarantine,
    /// A request was refused for lack of space since the quarantine was last purged.
    refused_for_space: AtomicBool,
    /// Held while purging the quarantine for space, so that concurrent callers delete no more than needed. Only threads
    /// that may block on this disk take it.
    purge_lock: Mutex<()>,
    expiry: Mutex<expiry::ExpiryClock>,
    latency: Mutex<latency::Latency>,
    window: Mutex<rates::Window>,
    limits: shortage::Limits,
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
            quarantine: Quarantine::new(Arc::clone(&disk), &root, cluster),
            damaged: Damaged::new(Arc::clone(&disk), &root, cluster),
            change_log: ChangeLog::new(Arc::clone(&disk), root.join(INCOMING)),
            create_log: CreateLog::new(Arc::clone(&disk), root.join(INCOMING)),
            packs: packs::PackSlot::default(),
            refused_for_space: AtomicBool::new(false),
            purge_lock: Mutex::default(),
            expiry: Mutex::default(),
            latency: Mutex::default(),
            window: Mutex::default(),
            limits: shortage::Limits::default(),
            disk,
            root,
            cluster,
            reserve_bytes,
            events,
            state: AtomicU8::new(0),
            failed: AtomicBool::new(false),
            stalled: AtomicBool::new(false),
            retired: AtomicBool::new(false),
            changing: Mutex::default(),
            passed_until: Mutex::default(),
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
        self.anchored.allow_access();
        let fingerprint = self.read_fingerprint()?;
        let identity = fingerprint.identity.clone();
        *self.lock_fingerprint() = Some(fingerprint);
        self.volume.store(self.disk.volume(&self.root).unwrap_or(0), Ordering::Relaxed);
        self.anchored.attach(&self.root.join(IDENTITY_FILE))?;
        // A copy's directory is named after the lowest byte of its chunk id.
        for low in 0..=255 {
            self.disk.create_dir_all(&self.root.join(format!("{low:02x}")))?;
        }
        for name in [INCOMING, DAMAGED, QUARANTINE] {
            self.disk.create_dir_all(&self.root.join(name))?;
        }
        self.disk.sync_dir(&self.root)?;
        self.damaged.load()?;
        // This comes first: a copy half-way into quarantine must not look absent.
        self.quarantine.recover(|replica| self.layout().paths(replica))?;
        self.open_packs(&identity)?;
        self.space().measure()
    }

    fn read_fingerprint(&self) -> io::Result<Fingerprint> {
        let identity = self.anchored.read_unmetered(&self.root.join(IDENTITY_FILE))?;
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

    /// Returns the id of its file system, which other disks and servers may share; 0 if unknown.
    pub(crate) fn volume(&self) -> u64 {
        self.volume.load(Ordering::Relaxed)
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
    pub(super) fn set_offline(&self, is_offline: bool) {
        self.reason.lock().clear();
        self.failed.store(is_offline, Ordering::Release);
    }

    /// Copies on the disk.
    pub(crate) fn copies(&self) -> u64 {
        self.copies.load(Ordering::Relaxed)
    }

    /// Probes the disk and measures its free space; an error takes it out of service. May block if the disk hangs.
    pub(crate) fn probe(&self) {
        let shortage = self.space().shortage();
        if let Err(error) = self.check_mounted().and_then(|()| self.space().measure()) {
            self.fail(&error);
        } else if !self.failed()
            && let Err(error) = self.space().check_refusals()
            && !out_of_files(&error)
        {
            self.fail(&error);
        }
        self.space().log_shortage(shortage);
        self.freeing_probes.update(Ordering::Relaxed, Ordering::Relaxed, |left| left.saturating_sub(1));
        if let Some(packs) = self.packs.get() {
            packs.recount_skipped();
        }
    }

    /// Returns the counters of the disk's I/O.
    pub(crate) fn meter(&self) -> &Meter {
        self.anchored.meter()
    }

    /// Returns the disk's quarantine.
    pub(crate) fn quarantine(&self) -> &Quarantine {
        &self.quarantine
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

    /// Returns the disk's damaged copies.
    pub(super) fn damaged(&self) -> &Damaged {
        &self.damaged
    }

    fn lock_fingerprint(&self) -> MutexGuard<'_, Option<Fingerprint>> {
        self.fingerprint.lock()
    }
}

//! Finds out why a disk takes no new copies although its file system has free bytes.
//!
//! Inode counts explain some cases. The others show only as refused calls: a quota, exhausted metadata space on Btrfs,
//! or free space on XFS that is too fragmented for new inodes. A refusal starts a *trial*, which creates and removes
//! files like those of a new copy. It is repeated until it passes.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mooseng_env::disk::OpenMode;
use mooseng_types::CHUNK_SIZE;
use parking_lot::Mutex;

use super::INCOMING;
use super::errors::is_full;
use super::latency::incompressible_bytes;
use super::space::DiskSpace;

/// A copy has a data file and a sidecar.
const INODES_PER_COPY: u64 = 2;
/// Inodes that new copies leave for the server's own files and for unpacking. A small disk keeps a twentieth.
const RESERVE_INODES: u64 = 256;
/// The files of a trial. They are among the staging files, so each start removes them.
const TRIAL_FILES: [&str; INODES_PER_COPY as usize] = ["trial-1", "trial-2"];
/// What a trial writes if the file system cannot allocate space without writing.
const TRIAL_WRITE_BYTES: u64 = 1 << 20;

/// Why a disk with free bytes takes no new copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Shortage {
    /// Only the reserve of its inodes is free.
    Inodes,
    /// Its file system refuses new files or data.
    Refused,
}

impl Shortage {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Inodes => "it has no free inodes",
            Self::Refused => "its file system refuses new data, although it reports free space",
        }
    }
}

/// What limits a disk besides its free bytes.
#[derive(Debug, Default)]
pub(super) struct Limits {
    /// The total and free inodes; `None` if the file system does not count them.
    inodes: Mutex<Option<(u64, u64)>>,
    /// Whether the last trial was refused.
    is_refusing: AtomicBool,
    /// The number of refused calls when the last trial began.
    refusals_tried: AtomicU64,
    /// Held during a trial.
    trial: Mutex<()>,
}

impl DiskSpace<'_> {
    /// Returns the total and free inodes as last measured; `None` if the file system does not count them.
    pub(crate) fn inodes(&self) -> Option<(u64, u64)> {
        *self.disk.limits.inodes.lock()
    }

    pub(super) fn measure_inodes(&self) {
        let inodes = self.disk.disk.inode_counts(&self.disk.root);
        *self.disk.limits.inodes.lock() = inodes;
    }

    /// Returns how many more copies the inodes allow.
    fn copies_left(&self) -> u64 {
        let Some((total, free)) = self.inodes() else { return u64::MAX };
        free.saturating_sub(RESERVE_INODES.min(total / 20)) / INODES_PER_COPY
    }

    /// Bytes that new copies may take. Existing copies need no inode, and may grow by [`Self::usable_bytes`].
    pub(crate) fn bytes_for_new_copies(&self) -> u64 {
        if self.disk.limits.is_refusing.load(Ordering::Relaxed) { 0 } else { self.counted_bytes() }
    }

    /// Bytes that new copies may take according to the file system's counts.
    pub(super) fn counted_bytes(&self) -> u64 {
        self.usable_bytes().min(self.copies_left().saturating_mul(CHUNK_SIZE))
    }

    /// Returns why the disk takes no new copies although it has free bytes.
    pub(crate) fn shortage(&self) -> Option<Shortage> {
        // XFS and ZFS make inodes from free blocks, so a full disk lacks both.
        if self.disk.failed() || self.usable_bytes() == 0 {
            None
        } else if self.copies_left() == 0 {
            Some(Shortage::Inodes)
        } else if self.disk.limits.is_refusing.load(Ordering::Relaxed) {
            Some(Shortage::Refused)
        } else {
            None
        }
    }

    /// Runs a trial if a call has been refused since the last one began. A refused trial thus causes the next.
    pub(super) fn check_refusals(&self) -> io::Result<()> {
        let Some(_guard) = self.disk.limits.trial.try_lock() else { return Ok(()) };
        let refusals = self.disk.meter().refusals.get();
        // If the counts of bytes and inodes leave no room, they explain the refusal, and the trial waits until they
        // improve.
        if self.counted_bytes() == 0 || self.disk.limits.refusals_tried.load(Ordering::Relaxed) == refusals {
            return Ok(());
        }
        let paths = TRIAL_FILES.map(|name| self.disk.root.join(INCOMING).join(name));
        let tried = paths.iter().try_for_each(|path| self.try_file(path));
        let removed = paths.iter().try_for_each(|path| self.disk.layout().remove_if_exists(path));
        let outcome = if tried.is_err() { tried } else { removed };
        let is_refusing = match outcome {
            Ok(()) => false,
            Err(error) if is_full(&error) => true,
            Err(error) => return Err(error),
        };
        self.disk.limits.refusals_tried.store(refusals, Ordering::Relaxed);
        self.disk.limits.is_refusing.store(is_refusing, Ordering::Relaxed);
        if is_refusing {
            self.ask_for_space();
        }
        Ok(())
    }

    /// Creates a file with its share of a chunk. A smaller trial would pass at the edge of a quota, where copies fail.
    fn try_file(&self, path: &Path) -> io::Result<()> {
        // Half of the free space stays for the file system's overhead and for other writers.
        let bytes = (CHUNK_SIZE.min(self.usable_bytes() / 2) / INODES_PER_COPY).max(1);
        self.disk.layout().remove_if_exists(path)?;
        let file = self.disk.disk.open(path, OpenMode::CreateNew)?;
        match file.allocate(0, bytes) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                file.write_all_at(&incompressible_bytes(bytes.min(TRIAL_WRITE_BYTES) as usize, 0), 0)
            }
            allocated => allocated,
        }
    }

    /// Logs the beginning and the end of a shortage.
    pub(super) fn log_shortage(&self, before: Option<Shortage>) {
        let disk = self.disk.root.display();
        match self.shortage() {
            now if now == before => {}
            Some(shortage) => tracing::warn!(%disk, why = shortage.describe(), "disk takes no new copies"),
            None if self.disk.failed() || self.usable_bytes() == 0 => {}
            None => tracing::info!(%disk, "disk takes new copies again"),
        }
    }
}

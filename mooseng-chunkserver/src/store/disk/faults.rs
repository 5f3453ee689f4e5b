//! Faults of a disk: classifies I/O errors, and takes the disk or one copy out of service.

use std::io;
use std::sync::atomic::Ordering;

use mooseng_types::ReplicaId;

use super::ChunkDisk;
use super::errors::{is_full, out_of_files};
use crate::copy_events::CopyEvent;
use crate::store::error::StoreError;

impl ChunkDisk {
    /// Builds the error of a copy that, once handled, takes this disk out of service.
    pub(in crate::store) fn failure(&self, replica: ReplicaId, source: io::Error) -> StoreError {
        StoreError::Disk { part: replica, path: self.root.clone(), source }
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

    /// Returns the reason for the failure; empty if there is none.
    pub(crate) fn reason(&self) -> String {
        self.reason.lock().clone()
    }

    /// Takes the disk out of service; its contents are no longer trusted.
    pub(in crate::store) fn fail(&self, source: &io::Error) {
        let had_failed = self.failed.swap(true, Ordering::AcqRel);
        if !had_failed {
            *self.reason.lock() = source.to_string();
            // Without its mount marker, the next start assumes that the disk has lost unsynced data.
            if self.check_mounted().is_ok() {
                // If this fails too, the next start detects the failure (`disk/mount_marker.rs`).
                drop(self.remove_mount_marker());
            }
            tracing::error!(
                disk = %self.root.display(), error = %source,
                "disk failed and is out of use: correct the cause and run `mooseng disk enable SERVER DIR`, or mount a new one and run `mooseng disk replace DIR` on this machine"
            );
        }
    }

    /// Classifies an I/O error on `replica`. Some errors concern the copy or the process; any other fails the disk.
    pub(crate) fn classify_error(&self, replica: ReplicaId, source: io::Error) -> StoreError {
        use io::ErrorKind::{AlreadyExists, NotFound, UnexpectedEof};
        match source.kind() {
            _ if is_full(&source) => self.space().refusal(replica),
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
    pub(in crate::store) fn classify_staging_error(
        &self,
        replica: ReplicaId,
        source: io::Error,
    ) -> StoreError {
        let error = match source.kind() {
            io::ErrorKind::NotFound => StoreError::Disk { part: replica, path: self.root.clone(), source },
            _ => self.classify_error(replica, source),
        };
        if let StoreError::Disk { source, .. } = &error {
            self.fail(source);
        }
        error
    }

    /// Moves a copy's remaining files to `damaged/` and reports it lost. It stays broken across restarts.
    pub(in crate::store) fn move_aside(&self, replica: ReplicaId, why: &str) {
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
    pub(in crate::store) fn move_duplicate_aside(&self, replica: ReplicaId) {
        self.move_to_damaged(replica, true);
        tracing::error!(copy = %replica, disk = %self.root.display(), "found a duplicate copy on this server; moved it aside");
    }

    /// With `is_old`, the files are those of a duplicate, and do not mark the copy as broken at the next start.
    fn move_to_damaged(&self, replica: ReplicaId, is_old: bool) {
        match self.damaged.move_in(replica, &self.layout().paths(replica), is_old) {
            Ok(()) => self.create_log.erase(replica),
            Err(error) => self.fail(&error),
        }
    }
}

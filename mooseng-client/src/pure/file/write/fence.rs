//! Fencing of a file's dirty data after the client was cut off from the masters. Pure.
//!
//! Dirty data is written back, however old it is, unless another client has changed the file in the meantime. Then it
//! would overwrite newer data, so it is *fenced*: the file reports [`Loss::Conflict`] and hands the data out for
//! `lost+found`.

use mooseng_types::{ChunkIndex, FsError};

use super::discard;
use super::lease::WriteLease;
use crate::Loss;
use crate::pure::file::{File, Piece};

/// Tracks which dirty data may be written only to an unchanged file.
#[derive(Debug, Default)]
pub(crate) struct Fence {
    /// The number of changes by other clients that were known when the buffer last became dirty.
    base: u64,
    /// Writes up to this number are subject to the check.
    up_to: u64,
    /// How often the client's session has lapsed.
    lapses: u64,
    /// See [`File::confine`].
    is_confined: bool,
    /// Data that was fenced and not yet taken.
    rescued: Vec<Piece>,
}

impl Fence {
    /// Records that the buffer becomes dirty after `invalidations` known changes by other clients.
    pub(crate) fn dirtied(&mut self, invalidations: u64) {
        self.base = invalidations;
    }

    pub(crate) fn rescue(&mut self, pieces: impl IntoIterator<Item = Piece>) {
        self.rescued.extend(pieces.into_iter().filter(|piece| !piece.is_hole));
    }
}

impl File {
    /// Records that the client is confined to an export. The file may then seem deleted because it has left the export.
    pub fn confine(&mut self) {
        self.fence.is_confined = true;
    }

    /// Marks the current dirty data so that it cannot overwrite later writes of another client. Called when its close
    /// has returned or the session has lapsed.
    pub fn fence(&mut self) {
        self.fence.up_to = self.buffer.last_write();
    }

    /// Records that the session has lapsed `lapses` times. After a new lapse each lease is requested again, which shows
    /// whether it was revoked, and lets a snapshot preserve the chunk first.
    pub fn session_lapsed(&mut self, lapses: u64) {
        if self.fence.lapses == lapses {
            return;
        }
        self.fence.lapses = lapses;
        self.fence();
        self.leases.values_mut().for_each(WriteLease::session_lapsed);
    }

    /// Handles the permanent end of the session and its leases. Uncommitted data is lost and reported.
    pub fn session_lost(&mut self, session: u64) {
        if self.session == session {
            return;
        }
        self.session = session;
        self.wakeup = true;
        if self.is_guarded && self.is_unpublished() && self.is_small() {
            // The first content of a new small file can stay dirty. It cannot overwrite data of another client, because
            // the masters write it only if the file is still empty.
            return;
        }
        drop_uncommitted(self, Loss::SessionExpired);
        self.content.doubt();
    }

    /// Handles the revocation of the file's locks, which ends its write leases. Uncommitted data is lost and reported.
    pub fn locks_revoked(&mut self) {
        self.wakeup = true;
        self.fence();
        drop_uncommitted(self, Loss::Refused(FsError::LocksRevoked));
        self.content.touch();
    }

    /// Returns how many changes of the content by other clients were observed.
    #[must_use]
    pub fn foreign_changes(&self) -> u64 {
        self.content.foreign_changes()
    }

    /// Returns the content version that an inline write requires, if the dirty data is subject to the check.
    #[must_use]
    pub fn expected_version(&self) -> Option<u64> {
        let known = self.content.attr()?;
        if self.buffer.is_clean_up_to(self.fence.up_to) {
            return None;
        }
        // No file reaches the highest version, so a conflict that is known already is refused as well.
        Some(if has_conflict(self) { u64::MAX } else { known.content_version })
    }

    /// Takes the data that was fenced, in the order in which it has to be written.
    pub fn take_rescued(&mut self) -> Vec<Piece> {
        std::mem::take(&mut self.fence.rescued)
    }
}

/// Whether the masters refuse the data because the file's flags, permissions or location changed after this client had
/// accepted it.
pub(crate) fn is_withdrawn(file: &File, refusal: FsError) -> bool {
    refusal == FsError::NotPermitted
        || file.fence.is_confined && matches!(refusal, FsError::NotFound | FsError::AccessDenied)
}

/// Hands the buffered data out for `lost+found`, forgets the leases, and reports `loss` if any data was not durable.
fn drop_uncommitted(file: &mut File, loss: Loss) {
    file.fence.rescue(file.buffer.overlay(0, file.buffer.end()));
    if discard::all(file) {
        file.losses.note(loss);
    }
}

/// Whether another client has changed the content since the buffer became dirty.
fn has_conflict(file: &File) -> bool {
    file.content.foreign_changes() != file.fence.base
}

/// Fences a chunk's old dirty data if the file has changed. Called when a new lease is granted.
pub(crate) fn check_chunk(file: &mut File, index: ChunkIndex) {
    if !has_conflict(file) || !file.buffer.holds_of_chunk(index, file.fence.up_to) {
        return;
    }
    file.fence.rescue(file.buffer.overlay(index.start(), mooseng_types::CHUNK_SIZE));
    file.buffer.discard_chunk(index);
    file.losses.note(Loss::Conflict);
    discard::hide_dropped(file);
}

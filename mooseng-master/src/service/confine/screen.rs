//! The screen that hides the outside of an export, and what a request must declare to pass it.

use std::cell::Cell;

use bytes::Bytes;
use mooseng_meta::confinement::nowhere;
use mooseng_meta::{ConfineCommand, MetaState, View};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::lock::LockMode;
use mooseng_types::{ChunkIndex, FileKind, FileName, FsError, InodeId, SessionId};

use super::is_denial;
use crate::service::metadata::changes::inode;

/// Hides the outside of an export from one request.
pub(in crate::service) struct Screen<'a> {
    pub(in crate::service) state: &'a MetaState,
    pub(in crate::service) view: View<'a>,
    pub(super) session: Option<SessionId>,
    /// An object that the request named and may not see.
    pub(super) hidden: Cell<Option<InodeId>>,
}

impl Screen<'_> {
    /// Whether the client may name an inode: it sees the object, or is about to create it.
    pub(in crate::service) fn admits(&self, raw: u64) -> bool {
        let inode = InodeId::from_raw(raw);
        let is_admitted = self.view.sees(inode) || self.view.has_reserved(inode);
        if !is_admitted && self.state.attributes(inode).is_ok() {
            self.hidden.set(Some(inode));
        }
        is_admitted
    }

    /// Replaces an inode number that the client may not name.
    pub(in crate::service) fn mask(&self, raw: &mut u64) {
        if !self.admits(*raw) {
            *raw = nowhere(self.state.cell()).raw();
        }
    }

    /// Like `mask`, for a directory that may be the alias of `lost+found`.
    pub(in crate::service) fn mask_parent(&self, raw: &mut u64) {
        if *raw != InodeId::LOST_AND_FOUND.raw() {
            self.mask(raw);
        }
    }

    /// Whether the session may hold the delegation of an object, which makes other clients wait for it.
    pub(in crate::service) fn may_buffer(&self, raw: u64) -> bool {
        let view = &self.view;
        let inode = inode(raw);
        match self.state.attributes(inode) {
            Ok(attr) if attr.kind == FileKind::Directory => view.check_entries(inode).is_ok(),
            Ok(_) => view.check_owner(inode).is_ok(),
            Err(_) => view.check_writable().is_ok() && view.has_reserved(inode),
        }
    }

    /// Masks a file, unless the session has yet to end a write lease on one of these chunks.
    pub(in crate::service) fn mask_unless_leased(&self, raw: &mut u64, indexes: impl Iterator<Item = u32>) {
        if !self.view.holds_lease(inode(*raw), indexes.map(ChunkIndex::from_raw)) {
            self.mask(raw);
        }
    }

    /// Masks the file of a lock and checks the permission, before the leader looks for conflicting locks.
    pub(in crate::service) fn check_lock(&self, raw: &mut u64, mode: LockMode) -> Result<(), FsError> {
        self.mask(raw);
        self.view
            .check_lock_mode(inode(*raw), mode)
            .or_else(|error| if is_denial(error) { Err(error) } else { Ok(()) })
    }

    /// Returns the command that makes these entries' objects visible by number, if any is not.
    pub(in crate::service) fn record<'n>(
        &self,
        directory: u64,
        entries: impl Iterator<Item = (u64, &'n Bytes)>,
    ) -> Option<ConfineCommand> {
        let directory = inode(directory);
        let unrecorded = entries.filter(|(raw, name)| !self.view.is_recorded(inode(*raw), directory, name));
        let names: Vec<FileName> = unrecorded.filter_map(|(_, name)| FileName::parse(name).ok()).collect();
        (!names.is_empty()).then_some(ConfineCommand::RecordLinks { directory, names })
    }

    pub(in crate::service) fn may_read(&self, content: &pb::LocateReply) -> bool {
        content.attr.as_ref().is_some_and(|attr| self.view.check_read(inode(attr.inode)).is_ok())
    }

    /// Returns the parent that an object shows. Like the root of a file system, the top of a visible tree is its own.
    pub(in crate::service) fn shown_parent(&self, raw: u64, parent: u64) -> Option<u64> {
        let is_top = inode(raw) == self.view.confinement().root;
        if is_top { Some(raw) } else { Some(parent).filter(|parent| self.view.sees(inode(*parent))) }
    }
}

/// A request of a confined client.
pub(in crate::service) trait Screened: Rpc {
    /// The session that it names, or 0.
    fn session(&self) -> u64;

    /// Masks every inode number in it, and withdraws wishes that the export cannot grant.
    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError>;

    /// Checks the permission for a read. This follows the handler, which first recalls other clients' buffered changes.
    fn check(&self, _screen: &Screen<'_>) -> Result<(), FsError> {
        Ok(())
    }

    /// Removes from an immediate reply what the client may not see. Returns a command that must be applied first.
    fn filter(&self, _reply: &mut Self::Reply, _screen: &Screen<'_>) -> Option<ConfineCommand> {
        None
    }
}

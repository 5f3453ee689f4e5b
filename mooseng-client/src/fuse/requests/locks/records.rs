//! Keeps in the ledger which closes end which locks.

use fuser::FileHandle;
use mooseng_types::InodeId;
use mooseng_types::lock::LockOwner;

use super::descriptor::Descriptor;
use super::{LockHandle, LockUsers};
use crate::common::ledger::{Ledger, LockUse, Record, Records};

impl LockHandle {
    pub(super) fn new(owner: LockOwner, handle: FileHandle, closes_silently: bool) -> Self {
        let descriptor = None;
        let siblings = Vec::new();
        let records = Records::default();
        Self { owner, handle, descriptor, siblings, is_flushed: false, call: 0, closes_silently, records }
    }

    pub(super) fn record(&mut self, inode: InodeId, ledger: &Ledger) {
        let owner = self.owner;
        let handle = self.handle.0;
        let closes_silently = self.closes_silently;
        // Each sibling gets a record. So does the call's own descriptor, even if it is `None`, so that there is always
        // one.
        let own = self.descriptor.as_ref().map(|descriptor| (descriptor.encode(), true));
        let watched = self.siblings.iter().map(|sibling| Some((sibling.encode(), false))).chain([own]);
        let record = |watched| Record::LockUse(LockUse { inode, owner, handle, closes_silently, watched });
        self.records.set(ledger, watched.map(record));
    }
}

impl LockUsers {
    /// Adds a record of an earlier process.
    pub(crate) fn inherit(&self, LockUse { inode, owner, handle, closes_silently, watched }: LockUse) {
        let mut files = self.files.lock();
        let uses = files.entry(inode).or_default();
        let known = uses.iter().position(|lock_use| (lock_use.owner, lock_use.handle.0) == (owner, handle));
        let mut lock_use = match known {
            Some(at) => uses.swap_remove(at),
            None => LockHandle::new(owner, FileHandle(handle), closes_silently),
        };
        // The ledger does not record whether a descriptor of the handle has been closed, so this assumes that one has.
        lock_use.is_flushed = true;
        match watched {
            Some((words, true)) => lock_use.descriptor = Some(Descriptor::decode(words)),
            Some((words, false)) => lock_use.siblings.push(Descriptor::decode(words)),
            None => {}
        }
        lock_use.record(inode, &self.ledger);
        uses.push(lock_use);
    }
}

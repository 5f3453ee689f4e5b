//! Holds the state of the kernel's cache, and sends the notifications.

use std::io;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mooseng_env::{Clock, Condvar, waits};
use mooseng_types::InodeId;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::pending::Pending;
use super::state::table::Table;
use super::state::{Notice, ObjectState};
use super::{notify, probe};
use crate::fuse::Root;
use crate::runtime::meta_cache::kernel_leases::KernelCache;

const SHARDS: usize = 16;

#[derive(Debug, Default)]
struct Shard {
    table: Mutex<Table>,
    /// Signalled when a reply is known to be applied.
    applied: Condvar,
}

/// The kernel's cache of one mount.
#[derive(Debug)]
pub(crate) struct Kernel {
    device: OnceLock<OwnedFd>,
    root: Root,
    shards: [Shard; SHARDS],
    pub(crate) pending: Pending,
    /// The longest time for which the kernel caches attributes without a lease.
    pub(crate) timeout: Duration,
    clock: Arc<dyn Clock>,
}

impl Kernel {
    pub(crate) fn new(root: Root, timeout: Duration, clock: Arc<dyn Clock>) -> Self {
        let pending = Pending::new(Arc::clone(&clock));
        Self { device: OnceLock::new(), root, shards: Default::default(), pending, timeout, clock }
    }

    /// Sets the FUSE device; called once, after the mount.
    pub(crate) fn connect(&self, device: BorrowedFd<'_>) -> io::Result<()> {
        // A file system is mounted only once.
        drop(self.device.set(device.try_clone_to_owned()?));
        Ok(())
    }

    /// See [`Table::inherit`].
    pub(crate) fn inherit(&self, until: Duration) {
        for shard in &self.shards {
            shard.table.lock().inherit(until);
        }
    }

    fn shard(&self, inode: InodeId) -> &Shard {
        &self.shards[inode.raw() as usize % SHARDS]
    }

    /// Locks an object's state. The caller must release it before a notification.
    pub(crate) fn state(&self, inode: InodeId) -> MappedMutexGuard<'_, ObjectState> {
        let now = self.clock.monotonic();
        MutexGuard::map(self.shard(inode).table.lock(), |table| table.state(inode, now))
    }

    /// Applies an event that may end the wait of a raise or a drop.
    pub(crate) fn update<T>(&self, inode: InodeId, event: impl FnOnce(&mut ObjectState) -> T) -> T {
        let result = event(&mut self.state(inode));
        self.shard(inode).applied.notify_all();
        result
    }

    /// Waits until the kernel has applied a reply that the mount has sent. `until` returns the deadline of that wait,
    /// or `None` once there is nothing to wait for. Only the first deadline counts, so later replies do not prolong the
    /// wait.
    pub(crate) fn await_applied(&self, inode: InodeId, until: impl Fn(&ObjectState) -> Option<Duration>) {
        let shard = self.shard(inode);
        let mut table = shard.table.lock();
        let mut now = self.clock.monotonic();
        let Some(deadline) = until(table.state(inode, now)) else { return };
        while now < deadline && until(table.state(inode, now)).is_some() {
            shard.applied.wait_for(&mut table, deadline - now);
            now = self.clock.monotonic();
        }
    }

    /// Invalidates attributes after a local change whose effect on them the kernel does not know.
    pub(crate) fn invalidate_own_change(&self, inode: InodeId) {
        self.send(inode, &Notice::Attributes);
    }

    /// Invalidates the attributes and all pages. Waits for pages that are being read.
    pub(crate) fn invalidate_content(&self, inode: InodeId) {
        self.send(inode, &Notice::ALL_PAGES);
    }

    /// Drops the pages in a range, and waits until those that are dirty have been written here.
    pub(crate) fn invalidate_pages(&self, inode: InodeId, range: Range<u64>) {
        self.send(inode, &Notice::Pages(range));
    }

    /// Raises a file's length at once, but not beyond its present `size`. The old last page must be gone.
    pub(super) fn raise(&self, inode: InodeId, length: u64, size: &dyn Fn() -> u64) {
        if !probe::raises_length() {
            return self.invalidate_own_change(inode);
        }
        // The raise is recorded before `size` is read, so that the reply to a truncation after that waits for it.
        self.state(inode).begin_raise(self.clock.monotonic());
        let length = length.min(size());
        let [store, drop_page] = Notice::raise(length);
        if length > 0 {
            self.send(inode, &store);
        }
        self.update(inode, |state| state.end_raise(length));
        if length > 0 {
            self.send(inode, &drop_page);
        }
    }

    /// Returns whether the kernel knew the object.
    fn send(&self, inode: InodeId, notice: &Notice) -> bool {
        let Some(device) = self.device.get() else { return false };
        self.state(inode).sent.distrust();
        // The kernel may first wait for one of our replies.
        waits::begin();
        self.pending.run(inode, || {
            let mut is_known = false;
            for node in self.root.nodes(inode) {
                is_known |= notify::send_notice(device, node, notice).is_ok();
            }
            is_known
        })
    }
}

impl KernelCache for Kernel {
    fn invalidate_attributes(&self, inode: InodeId) -> bool {
        self.state(inode).note_change(self.clock.monotonic());
        self.send(inode, &Notice::Attributes)
    }

    fn extend(&self, inode: InodeId, length: u64, size: &dyn Fn() -> u64) {
        self.await_applied(inode, |state| state.raise_waits_until(length));
        self.raise(inode, length, size);
    }

    fn invalidate_listing(&self, directory: InodeId) {
        self.invalidate_content(directory);
    }

    fn invalidate_name(&self, directory: InodeId, name: &[u8]) {
        let Some(device) = self.device.get() else { return };
        for node in self.root.nodes(directory) {
            if let Err(error) = self.pending.run(directory, || notify::expire_name(device, node, name)) {
                // The kernel has not cached the name.
                tracing::trace!(%directory, %error, "no dentry to invalidate");
            }
        }
    }
}

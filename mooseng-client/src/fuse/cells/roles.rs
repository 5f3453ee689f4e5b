//! A mount's part in mirrors: dirty pages before a switch, the root of a subdirectory mount after it, and the age of
//! what the kernel caches.
//!
//! A *switch* makes another cell of a junction the primary, and the former primary a mirror.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mooseng_types::CellId;

use crate::fuse::{FuseFs, Root, Router};
use crate::runtime::meta_cache::kernel_leases::KernelCache as _;

impl Router {
    /// Returns the mount's root in the cell that serves it now.
    pub(crate) fn current_root(&self) -> Root {
        self.root.in_cell(CellId::from_raw(self.cell_of_root.load(Ordering::Acquire)))
    }

    /// Returns the mount's root as the requests for one cell see it.
    pub(crate) fn root_for(&self, cell: CellId) -> Root {
        let junction = self.namespace.map().junction_of(cell).map(|junction| junction.id);
        if junction.is_some() && junction == self.junction_of_root {
            self.root.in_cell(cell)
        } else {
            self.root
        }
    }

    /// Lets the namespace have the kernel's dirty pages written back before a switch.
    pub(crate) fn join_switches(self: &Arc<Self>) {
        let router = Arc::downgrade(self);
        self.namespace.before_switch(Box::new(move |cell| {
            let Some(router) = router.upgrade() else { return };
            router.write_pages_back(cell);
            // This thread has no interrupt token, so the call cannot fail.
            drop(router.calls.await_write_backs_in(Some(cell)));
        }));
    }

    /// Moves the root of a mount below a junction to the cell that the junction leads to. An inode number is a cell and
    /// a count within it, and an object has the same count in all cells of its junction.
    pub(crate) fn follow_root(&self) {
        let chosen = self
            .junction_of_root
            .and_then(|junction| self.namespace.cell_at(&self.namespace.map(), junction));
        let Some(chosen) = chosen else { return };
        let previous = CellId::from_raw(self.cell_of_root.swap(chosen.raw(), Ordering::AcqRel));
        if previous != chosen {
            tracing::info!(
                from = previous.raw(),
                to = chosen.raw(),
                "the mounted directory is now served by another cell"
            );
            if let Some(client) = self.namespace.open_client(previous) {
                client.meta_cache.enter().new_epoch();
            }
            self.kernel.invalidate_attributes(self.current_root().0);
        }
    }

    /// Ends the kernel's leases on a mirror that has fallen behind the bound, so that the next access waits.
    pub(crate) fn expire_mirror(&self, fs: &FuseFs) {
        let Some(bound) = self.cells.staleness_bound() else { return };
        let is_behind = fs.client.masters.cell().is_behind(fs.now(), bound);
        // A query that began within the bound can still create a lease, so the leases are ended again after every
        // answered query.
        if is_behind && fs.has_answered.swap(false, Ordering::AcqRel) {
            fs.client.meta_cache.enter().new_epoch();
        }
    }
}

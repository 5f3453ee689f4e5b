//! Virtual extended attributes through which `mooseng sync` and `mooseng umount` talk to the daemon of a mount.
//!
//! Most kernels do not pass `sync(2)` and `syncfs(2)` to FUSE. All pass `getxattr(2)` in the `system` namespace from
//! any user, without a lock and without a permission check.

use mooseng_types::{CellId, InodeId};

use crate::Result;
use crate::fuse::Router;
use crate::library::posix::Scope;

/// Reading it returns a [`Status`].
pub(crate) const STATUS: &str = "system.mooseng.status";
/// Reading it makes everything durable that the daemon has received. The value is [`SYNCED`] or an error message.
/// Below a junction it covers only that cell.
pub(crate) const SYNC: &str = "system.mooseng.sync";
pub(crate) const SYNCED: &str = "ok";
/// Reading it moves the mount to the installed program. The value is [`UPGRADED`] and its version, or an error message.
pub(crate) const UPGRADE: &str = "system.mooseng.upgrade";
pub(crate) const UPGRADED: &str = "ok ";
/// Only the objects of a backup mount have it.
pub(crate) const BACKUP: &str = "system.mooseng.backup";
/// The maximum length of the values of these attributes, in bytes.
pub(crate) const VALUE_MAX: usize = 1024;
/// Reading it, with `RECORDING.NEXT` appended, returns a `TracePage`.
pub(crate) const TRACE: &str = "system.mooseng.trace.";

/// Whether a user is root or has mounted the file system.
pub(crate) fn is_operator(uid: Option<u32>) -> bool {
    [Some(0), Some(rustix::process::geteuid().as_raw())].contains(&uid)
}

/// Counters of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Status {
    /// Requests that the daemon has received.
    pub(crate) received: u64,
    /// Those that have not ended.
    pub(crate) in_progress: u64,
    pub(crate) open_files: u64,
    /// Whether the daemon itself makes the kernel write back dirty pages. It does so for a sync of one cell, where
    /// `syncfs(2)` would wait for the other cells too.
    pub(crate) writes_pages_back: bool,
}

impl Status {
    pub(crate) fn encode(self) -> String {
        let Self { received, in_progress, open_files, writes_pages_back } = self;
        let writes_pages_back = u8::from(writes_pages_back);
        format!(
            "received={received} in_progress={in_progress} open_files={open_files} writes_pages_back={writes_pages_back}"
        )
    }

    /// Ignores keys that it does not know.
    pub(crate) fn decode(text: &str) -> Option<Self> {
        let value = |key: &str| text.split(' ').find_map(|pair| pair.strip_prefix(key))?.parse().ok();
        Some(Self {
            received: value("received=")?,
            in_progress: value("in_progress=")?,
            open_files: value("open_files=")?,
            writes_pages_back: value("writes_pages_back=") == Some(1),
        })
    }
}

impl Router {
    /// Returns the cell that a control request on this inode is limited to. `None` means that the inode is in the cell
    /// of the mount's root, and that the request covers all cells.
    pub(crate) fn controlled_cell(&self, inode: InodeId) -> Option<CellId> {
        if inode.cell() == self.current_root().0.cell() { None } else { Some(inode.cell()) }
    }

    pub(crate) fn status(&self, cell: Option<CellId>) -> String {
        let (received, in_progress) = self.calls.counts_for(cell);
        let open_files = self.cells.all().iter().map(|fs| fs.files.count() as u64).sum::<u64>()
            + self.succession.handles_to_restore();
        let writes_pages_back = cell.is_some() && self.features().passes_syncfs;
        Status { received, in_progress: in_progress as u64, open_files, writes_pages_back }.encode()
    }

    /// Syncs all open cells of the junction that `cell` belongs to, or with `None` the whole mount. The junction's
    /// other cells are included because a former primary may have lost data without reporting that to any program.
    pub(crate) fn sync(&self, cell: Option<CellId>) -> Result<()> {
        self.sync_only(cell)?;
        let Some(cell) = cell else { return Ok(()) };
        let map = self.namespace.map();
        let junction = |cell| map.junction_of(cell).map(|junction| junction.id);
        let open = self.namespace.clients().into_iter().map(|client| client.cell());
        open.filter(|other| *other != cell && junction(cell).is_some_and(|id| junction(*other) == Some(id)))
            .try_for_each(|other| self.sync_only(Some(other)))
    }

    /// Serves `sync(2)` and `syncfs(2)`. `sync(2)` cannot report an error, so the error is also kept for `mooseng
    /// sync`.
    pub(crate) fn sync_file_system(&self) -> Result<()> {
        self.sync(None).inspect_err(|error| self.unreported.keep(Scope::Mount, error.clone()))
    }

    /// Has the kernel write back the dirty pages of a cell, by dropping them.
    pub(crate) fn write_pages_back(&self, cell: CellId) {
        for inode in self.cells.get(cell).iter().flat_map(|fs| fs.page_writers.inodes()) {
            self.kernel.invalidate_content(inode);
        }
    }

    fn sync_only(&self, cell: Option<CellId>) -> Result<()> {
        self.await_restored(cell)?;
        if let Some(cell) = cell
            && self.features().passes_syncfs
        {
            self.write_pages_back(cell);
        }
        self.calls.await_write_backs_in(cell)?;
        match cell {
            Some(cell) => self.namespace.client(cell)?.sync_all()?,
            None => self.namespace.sync_all()?,
        }
        self.unreported.take(cell.map_or(Scope::Mount, Scope::Cell))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_round_trips_and_ignores_unknown_keys() {
        let status = Status { received: 9, in_progress: 2, open_files: 1, writes_pages_back: true };
        assert_eq!(Status::decode(&format!("new=x {}", status.encode())), Some(status));
        assert_eq!(Status::decode("received=1"), None);
    }
}

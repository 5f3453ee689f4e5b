//! The place of a mount, to tell it from a later mount at the same path.

use std::path::PathBuf;

use mooseng_env::mount_table;

/// Where a file system was mounted.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) point: PathBuf,
    /// See [`mount_table::Entry::device`]; `None` without `/proc`.
    pub(super) device: Option<String>,
}

impl Place {
    /// Whether the path leads elsewhere. After a lazy unmount, another file system may be mounted there.
    pub(super) fn is_replaced(&self) -> bool {
        self.device.is_some() && mount_table::at(&self.point).map(|top| top.device) != self.device
    }
}

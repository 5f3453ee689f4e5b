//! The row of an object in the trash.

use mooseng_types::{FileName, InodeId, TimeNs};

/// A deleted object's last location and expiry time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TrashRow {
    pub(crate) deleted: TimeNs,
    pub(crate) end: TimeNs,
    /// The directory of its last name.
    pub(crate) parent: InodeId,
    pub(crate) name: FileName,
}

impl TrashRow {
    /// Returns the retention in seconds.
    pub(crate) fn retention_s(&self) -> u64 {
        self.end.seconds_since(self.deleted)
    }
}

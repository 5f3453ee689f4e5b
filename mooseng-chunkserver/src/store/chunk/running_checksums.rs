//! Keeps running block checksums in the sidecar of a dirty copy, for recovery after a kill.
//!
//! They are never synced, so they count only if the kernel kept all writes (`disk/mount_marker.rs`). The cost is one small
//! buffered write per change. Without them recovery would accept every block, including those that the disk damaged.

use mooseng_env::DiskFile;

use super::OpenCopy;
use crate::store::sidecar::{TABLE_OFFSET, decode_table, encode_table};

impl OpenCopy {
    /// Records the checksums that the blocks will have, before any data changes. Errors are ignored: recovery then
    /// finds a mismatch and marks the copy in doubt.
    pub(in crate::store) fn write_running_checksums(&self, table: &[u32]) {
        if let Some(sidecar) = &self.sidecar {
            drop(sidecar.write_all_at(&encode_table(table), TABLE_OFFSET));
        }
    }
}

/// Whether the sidecar's running checksums equal `table`.
pub(super) fn matches(sidecar: &dyn DiskFile, table: &[u32]) -> bool {
    let mut stored = vec![0; 4 * table.len()];
    // A new, empty copy may still have a zero-length sidecar.
    table.is_empty()
        || sidecar.read_exact_at(&mut stored, TABLE_OFFSET).is_ok() && decode_table(&stored) == table
}

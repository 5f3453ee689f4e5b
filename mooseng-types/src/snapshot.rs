//! How snapshots appear in the namespace.

#[doc(hidden)]
pub mod mark;
mod schedule;

pub use self::schedule::{Retention, Schedule, dated_name};
use crate::{Attributes, InodeFlags, InodeId};

/// The unlisted directory that holds a directory's snapshots. A real entry of this name hides it.
pub const DIRECTORY: &str = ".snapshots";
/// The objects of snapshots have inode numbers whose count, the number within the cell, is at least this.
pub const FIRST_COUNT: u64 = 7 << 45;
/// The inode number of an object in a snapshot has this many low bits in common with that of its original.
pub const PAGE_BITS: u32 = 24;
/// The longest range that one request shares between two files.
pub const SHARED_BYTES_MAX: u64 = 256 * crate::CHUNK_SIZE;

/// Returns the name of a temporary snapshot.
#[must_use]
pub fn temporary_name(token: u64) -> String {
    format!(".clone-{token:016x}")
}

/// Whether an inode number is in the range of snapshots.
#[must_use]
pub fn is_in_range(inode: InodeId) -> bool {
    inode.count() >= FIRST_COUNT
}

impl Attributes {
    /// Whether the object is in a snapshot, and so read-only.
    #[must_use]
    pub fn is_in_snapshot(&self) -> bool {
        is_in_range(self.inode) && self.flags().has(InodeFlags::SNAPSHOT)
    }
}

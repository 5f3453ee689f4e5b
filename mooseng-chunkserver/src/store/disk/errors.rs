//! The I/O errors that do not show a fault of the disk.

use std::io;

/// Whether an error is a shortage of descriptors, which says nothing about the disk.
pub(in crate::store) fn out_of_files(error: &io::Error) -> bool {
    [libc::EMFILE, libc::ENFILE].map(Some).contains(&error.raw_os_error())
}

/// Whether an error is a lack of space.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

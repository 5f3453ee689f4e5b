//! Shuts a file system down as a power cut would, using an ioctl that has no safe wrapper.
#![expect(unsafe_code, reason = "one system call without a safe wrapper")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

/// `FS_IOC_SHUTDOWN`, which ext4 and XFS have.
const SHUTDOWN: libc::c_ulong = 0x8004_587D;

/// How much of its journal a file system writes at shutdown (`EXT4_GOING_FLAGS_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JournalFlush {
    /// The journal but no data: names and lengths may survive without their content.
    Log,
    /// Nothing: data that was neither synced nor written back is lost.
    None,
}

/// Shuts down the file system at `point`: data that is only in memory never reaches the disk, and all further calls
/// fail. It can then be remounted. Requires root.
pub(super) fn shut_down(point: &Path, flush: JournalFlush) -> io::Result<()> {
    let top = File::open(point)?;
    let flags: u32 = match flush {
        JournalFlush::Log => 1,
        JournalFlush::None => 2,
    };
    // SAFETY: the call reads one u32 behind the pointer, which outlives it.
    match unsafe { libc::ioctl(top.as_raw_fd(), SHUTDOWN as _, &raw const flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

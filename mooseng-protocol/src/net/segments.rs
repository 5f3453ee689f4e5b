//! `TCP_MAXSEG` (`tcp(7)`), which `rustix` does not offer.
#![expect(unsafe_code, reason = "one system call without a safe wrapper")]

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};

/// With its headers, such a segment fits into the 1,280 bytes that every IPv6 link and common tunnel carries.
const SMALL_SEGMENT_BYTES: libc::c_int = 1200;

/// Limits the segments of a socket that has yet to connect. The peer learns the limit from the SYN, and observes it too.
pub(super) fn use_small_segments(socket: BorrowedFd<'_>) -> io::Result<()> {
    let value = SMALL_SEGMENT_BYTES;
    let length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the descriptor is open for the duration of the borrow, and the call reads one `int`, which outlives it.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_MAXSEG,
            (&raw const value).cast(),
            length,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

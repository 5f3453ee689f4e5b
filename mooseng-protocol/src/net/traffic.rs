//! The counters of a TCP connection (`TCP_INFO` in `tcp(7)`), which no safe library offers.
#![expect(unsafe_code, reason = "one system call without a safe wrapper")]

use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::time::Duration;

/// The payload of a jumbo frame. The kernel may hold data back until the peer's window takes a whole segment.
const SEGMENT_MAX: u32 = 9000;

/// What the kernel has moved on a connection. All is zero if it does not report that.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Bytes that the peer's machine has acknowledged.
    pub acknowledged_bytes: u64,
    /// Segments that have reached it, including those behind a lost one.
    pub delivered_segments: u32,
    /// Bytes that have arrived in order.
    pub received_bytes: u64,
    /// Segments that were sent and are not acknowledged. There are none while a peer that does not read holds the
    /// sender back, so they show that the sender waits for the network.
    pub in_flight_segments: u32,
    /// Bytes that wait for their first transmission.
    pub queued_bytes: u32,
    /// Bytes that the peer offers to take. Linux reports them since 5.4.
    pub peer_window_bytes: u32,
    /// The smoothed time until the peer's machine acknowledges a segment.
    pub round_trip: Duration,
}

impl Traffic {
    /// Whether more data waits than the network takes.
    #[must_use]
    pub fn is_backlogged(&self) -> bool {
        self.in_flight_segments > 0 && self.queued_bytes > 0
    }

    /// Whether data waits for the network, and not for the peer to read. That is so if segments are unacknowledged, or
    /// if queued data is not sent although the peer's window has room for it, as happens without a route.
    #[must_use]
    pub fn awaits_network(&self) -> bool {
        let is_unsendable =
            self.queued_bytes > 0 && self.peer_window_bytes >= self.queued_bytes.min(SEGMENT_MAX);
        self.in_flight_segments > 0 || is_unsendable
    }
}

pub(super) fn traffic(socket: BorrowedFd<'_>) -> Traffic {
    // SAFETY: the structure consists of integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the descriptor is open for the duration of the borrow, and the call writes at most `length` bytes to
    // `info`, which outlives it.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    if result != 0 {
        return Traffic::default();
    }
    Traffic {
        acknowledged_bytes: info.tcpi_bytes_acked,
        delivered_segments: info.tcpi_delivered,
        received_bytes: info.tcpi_bytes_received,
        in_flight_segments: info.tcpi_unacked,
        queued_bytes: info.tcpi_notsent_bytes,
        peer_window_bytes: info.tcpi_snd_wnd,
        round_trip: Duration::from_micros(info.tcpi_rtt.into()),
    }
}

//! The division of the process's file descriptors among the kinds of connection.

/// The descriptors that are divided, however high the limit is.
const DESCRIPTORS_MAX: u64 = 65_536;

/// The limits on connections. Masters and chunkservers have none; they share the remaining 5/16 of the descriptors
/// with the stores and the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Capacity {
    pub(super) clients: usize,
    pub(super) admins: usize,
    /// The most recent connections that may still be unauthenticated. One address may have half of them, since a whole
    /// cluster behind one address connects at once after a leader change. The gRPC facade may have as many.
    pub(super) unauthenticated: usize,
}

impl Capacity {
    /// Returns the limits of a process that may open this many files.
    pub(super) fn of(descriptors: u64) -> Self {
        let all = descriptors.min(DESCRIPTORS_MAX) as usize;
        Self { clients: all / 2, admins: all / 16, unauthenticated: all / 16 }
    }
}

//! *While a client's lock is in force, no other client changes the locked file.* A holder that lost its lock unawares,
//! during a pause or a leader change, changes nothing afterwards.

/// Compares the size that a holder saw under its lock with the size when the masters last confirmed that lock.
pub(crate) fn lock_is_exclusive(seen: u64, confirmed: u64) -> Option<String> {
    (seen != confirmed)
        .then(|| format!("lock_is_exclusive: the file went from {seen} to {confirmed} bytes under a lock"))
}

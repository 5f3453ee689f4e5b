//! Makes the kernel learn the new end of a file that another client has truncated. Pure.
//!
//! A cached read below the length that the kernel remembers does not revalidate attributes. Only a short reply corrects
//! that length, and the kernel ignores one if the length has changed since the request. With several read-ahead
//! requests in flight, one far behind the end can win; the kernel then fills the others with zeros and keeps them as
//! file content.
//!
//! Read-ahead that reaches whole pages beyond the end therefore fails. Programs never see that error: the kernel
//! repeats the read synchronously, one page at a time, and the reply for the last page sets the exact length.

/// Whether a read into the page cache, of `requested` bytes of which `returned` exist, is read-ahead under a stale
/// length.
pub(super) fn is_stale_read_ahead(requested: u64, returned: u64, page_size: u64) -> bool {
    requested > page_size && returned + page_size <= requested
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_read_ahead_far_past_end_fails() {
        for page in [4096, 65_536] {
            assert!(is_stale_read_ahead(32 * page, 0, page));
            assert!(is_stale_read_ahead(32 * page, 31 * page, page));
            assert!(!is_stale_read_ahead(32 * page, 31 * page + 1, page), "the normal end of a file");
            assert!(!is_stale_read_ahead(page, 0, page), "a program may wait for a single page");
        }
    }
}

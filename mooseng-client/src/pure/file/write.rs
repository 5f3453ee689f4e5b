//! The write path of a file: the write buffer, chunk write leases, and the operations that flush, append and truncate.
//! Pure.

pub(crate) mod append;
pub(crate) mod block_log;
pub(crate) mod buffer;
pub(crate) mod copy;
pub(crate) mod discard;
pub(crate) mod expiry;
pub(crate) mod failures;
pub(crate) mod fence;
pub(crate) mod flush;
mod gap;
pub(crate) mod gather;
pub(crate) mod lease;
pub(crate) mod losses;
pub(crate) mod overwrite;
pub(crate) mod packed;
pub(crate) mod punch;
pub(crate) mod release;
pub(crate) mod small;
pub(crate) mod steps;
pub(crate) mod truncate;

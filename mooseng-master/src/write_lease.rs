//! Chunk write leases, as the leader sees them: the requests that wait for one, and the recalls sent to its holder. Pure.
//!
//! The leases themselves are replicated in the chunk rows and fence by version, unlike the inode leases of `lease`.

pub(crate) mod copies;
pub(crate) mod cut;
pub(crate) mod parked;
pub(crate) mod recalls;
pub(crate) mod shortages;
pub(crate) mod stalls;
pub(crate) mod trash_claims;
pub(crate) mod tree_cuts;
pub(crate) mod voiding;

pub(crate) use self::parked::{Parked, Waiting, blocking_lease, chunk_to_decode};
pub(crate) use self::recalls::NO_SESSION;
pub(crate) use self::recalls::{Recalls, is_held};

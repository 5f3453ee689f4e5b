//! Inode leases: what each session may cache, and which changes it may buffer. Pure. See `docs/design/leases.md`.
//!
//! A lease gives one session a set of [`Rights`] on one inode. Any number of sessions may hold [`Rights::CACHE`] (a read
//! lease). A buffer right (a delegation) is granted only to a session that is alone with the inode.
//!
//! Every lease is recalled in the same way: the leader queues a numbered invalidation, and the client invalidates its
//! caches, writes back its buffered changes and acknowledges. A change recalls the cache right of the other sessions, and
//! its *reply* waits. Any access recalls another session's buffer right, and the *request* waits.
//!
//! A client renews its leases with each *resume*, the keep-alive request of its session. Leases last [`TERM`] after the
//! client sent its last successful resume, by its clock, and a little longer by the leader's. So no client reads
//! replaced state after the reply to a change. A new leader does not know the leases that its predecessor granted. It
//! waits until every session has reported holding none of them, or until they expire.
//!
//! - `table`: the [`LeaseTable`] of a cell and the lease epochs of its sessions; `holder` and `delegations`: its entries.
//! - `grant`: the conditions and terms of each right; `backoff`: pauses for contended inodes.
//! - `conflict`: the check of an access against other sessions' buffer rights.
//! - `recall`: invalidations and their acknowledgements; `pushes`: invalidations of single names and ranges.
//! - `waiters`: the requests and replies that wait for acknowledgements.
//! - `reservations`: the chunkserver space that backs buffered data.
//! - `tails`: the recovery of lengths that a delegation's holder has not committed.
//! - `counts`: the size of the table, for monitoring.
//!
//! Chunk write leases are separate, because they are replicated and fence by version: see `write_lease`.

mod backoff;
mod conflict;
mod counts;
mod delegations;
mod grant;
mod holder;
mod invariants;
mod pushes;
mod recall;
mod reservations;
mod rights;
mod table;
mod tail_wait;
mod tails;
mod term;
#[cfg(test)]
mod tests;
mod waiters;

pub(crate) use self::conflict::{Access, may_be_delegated};
pub(crate) use self::counts::LeaseCounts;
pub(crate) use self::grant::{Creation, CreatorRights, EntryChange};
pub(crate) use self::holder::InvalidationBatch;
pub(crate) use self::pushes::Written;
pub(crate) use self::reservations::{RESERVATION_BYTES, Reservations, SpaceCheck};
pub(crate) use self::rights::Rights;
pub(crate) use self::table::{LeaseTable, epoch_at};
pub(crate) use self::tails::{CopyStatus, TailStep};
pub(crate) use self::term::{FENCE, TERM};
pub(crate) use self::waiters::{Waiters, WaitingReply, WaitingRequest, Waits};

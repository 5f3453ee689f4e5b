//! Leases on inodes: what this client may cache and buffer without asking the masters (docs/design/leases.md). Pure.
//!
//! A lease is a set of rights on one inode, like a CephFS capability:
//!
//! | right | inode | the client may | also called |
//! |---|---|---|---|
//! | cache | any | serve attributes and entries from its own and the kernel's cache | read lease |
//! | buffer attributes | file | apply `setattr` locally | attribute delegation |
//! | buffer entries | directory | create, remove, rename and `setattr` locally | directory delegation |
//! | buffer data | new file | return from `close` before write-back | file delegation |
//!
//! All leases of a client belong to one epoch, which keep-alives renew. The masters recall every right with the same
//! message. The client then invalidates its own cache, which stops further buffering, invalidates the kernel's cache,
//! flushes what it has buffered, and acknowledges.
//!
//! The write leases of chunks are a separate mechanism: they are replicated and fence by version. [`Recalls`] orders
//! their recalls, and [`crate::pure::file`] releases them.

mod acks;
mod open_files;
mod rights;
mod write_recalls;

pub(crate) use self::acks::AckQueue;
pub use self::open_files::{Closed, OpenFiles, OpenList};
pub use self::rights::DelegationId;
pub(crate) use self::rights::{Buffered, InodeLease};
pub use self::write_recalls::Recalls;

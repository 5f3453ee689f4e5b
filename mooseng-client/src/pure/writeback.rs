//! Changes that this client has buffered under its leases and has yet to send to the masters. Pure.
//!
//! [`OpQueue`] orders the changes of entries and attributes. [`DirtyFiles`] has the closed files whose data is dirty.

pub(crate) mod access_times;
pub(crate) mod budget;
pub(crate) mod credits;
pub(crate) mod deferred_attrs;
mod deferred_commits;
mod dirty_files;
mod local_change;
#[doc(hidden)]
pub mod name_order;
mod op;
mod op_queue;
mod rejections;
pub mod reservations;

pub use self::deferred_commits::DeferredCommits;
pub use self::dirty_files::DirtyFiles;
#[doc(hidden)]
pub use self::local_change::LocalChange;
pub use self::op::{DelegatedOp, EntryName, OpKind, OpResult, RejectedOp};
pub(crate) use self::op_queue::CONTENT_WAIT;
pub use self::op_queue::{Entry, Goal, Needs, OpQueue, Step};
pub(crate) use self::rejections::Rejections;

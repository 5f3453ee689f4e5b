//! Changes that this client has buffered under its leases and has yet to send to the masters. Pure.
//!
//! [`OpQueue`] orders the changes of entries and attributes. [`DirtyFiles`] has the closed files whose data is dirty.

pub(crate) mod access_times;
pub(crate) mod deferred_attrs;
mod dirty_files;
mod op;
mod op_queue;
mod rejections;

pub use self::dirty_files::DirtyFiles;
pub use self::op::{DelegatedOp, EntryName, OpKind, OpResult, RejectedOp};
pub use self::op_queue::OpQueue;

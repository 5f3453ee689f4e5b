//! The handlers of the kernel's requests. `adapter` receives each request, and passes it to the module of its subject.

pub(crate) mod acl;
pub(crate) mod adapter;
pub(crate) mod append;
pub(crate) mod backup;
pub(crate) mod control;
pub(crate) mod copy;
pub(crate) mod dir;
pub(crate) mod entry;
pub(crate) mod export;
pub(crate) mod file_requests;
pub(crate) mod files;
pub(crate) mod flags;
pub(crate) mod handles;
pub(crate) mod killable;
pub(crate) mod listings;
pub(crate) mod locks;
mod offsets;
pub(crate) mod recheck;
pub(crate) mod rollback;
mod space;
pub(crate) mod sparse;
pub(crate) mod squash;
pub(crate) mod stale;
pub(crate) mod timeouts;

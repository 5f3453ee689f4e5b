//! Clones, compares, restores and imports the directory trees of MooseNG.
//!
//! [`clone_tree`], [`remove_tree`] and [`Snapshot`] work through a mount, where the caller's permissions and export apply.
//! [`Trees`] and [`import`] need no mount. All calls block. A copy by this process raises its limit on open files.
//!
//! ```no_run
//! use std::path::Path;
//!
//! let volume = Path::new("/mnt/volumes/a");
//! for (path, change) in mooseng_tree::Snapshot::open(volume, "monday")?.changes(None)? {
//!     println!("{}: {change:?}", path.display());
//! }
//! mooseng_tree::clone_tree(&volume.join(".snapshots/monday"), Path::new("/mnt/volumes/b"), &())?;
//! # Ok::<(), mooseng_tree::Error>(())
//! ```

mod attributes;
mod changes;
mod claims;
mod clone;
mod copy;
mod dated;
mod directory;
mod error;
pub mod import;
mod job;
mod mark;
#[doc(hidden)]
pub mod marked;
#[doc(hidden)]
pub mod mount;
mod object;
mod observer;
mod original;
mod remove;
mod renames;
mod restore;
mod snapshot;
mod trees;
mod walk;

pub use changes::Change;
pub use clone::clone_tree;
pub use error::Error;
pub use observer::Observer;
pub use remove::remove_tree;
pub use snapshot::{Plan, Snapshot};
pub use trees::{Restored, Trees};

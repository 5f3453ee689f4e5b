//! The MooseNG client: a file system library, and its FUSE mount.
//!
//! [`Client`] is the file system without FUSE: tests and gateways use it as the mount does. It serves one cell;
//! [`Namespace`] serves all cells of a cluster and crosses the junctions between them. Each layer imports only
//! from those above it in this table. The pure modules have no I/O, threads or clocks; the simulator drives them too.
//!
//! | module | content |
//! |---|---|
//! | `types`, [`chunk`], [`cell_map`], `file_request`, `program` | shared types |
//! | [`rpc`] | pure: the leader hint, retries, request numbers and server liveness |
//! | [`lease`] | pure: the rights on an inode, recalls and open files |
//! | [`cache`] | pure: cached attributes, entries and listings, and kernel leases |
//! | [`writeback`] | pure: buffered operations and closed files that await write-back |
//! | [`file`](mod@file) | pure: the state machine of one file's data |
//! | [`locks`] | pure: advisory locks, their delegations and their waiters |
//! | `runtime` | connections, threads and queues |
//! | `fs` | [`Client`] and its operations |
//! | `namespace` | [`Namespace`]: one client per cell, and the cell map |
//! | `fuse`, `mount` | the kernel interface and the mount daemon |

pub mod cache;
pub mod cell_map;
pub mod chunk;
mod compat;
mod config;
mod error;
pub mod file;
mod file_request;
mod fs;
mod fuse;
mod interrupt;
pub mod lease;
pub mod locks;
mod mount;
mod namespace;
mod program;
pub mod rpc;
mod runtime;
mod types;
pub mod writeback;

use std::sync::{Mutex, MutexGuard, PoisonError};

#[expect(deprecated, reason = "exported for programs that still use it")]
pub use compat::ConfigError;
#[doc(hidden)]
pub use compat::session;
pub use config::{ClientConfig, ClientOptions, FsyncMode};
pub use error::{ClientError, Loss, Unreadable};
pub use file_request::{FileRequest, FileRequestError};
pub use fs::Client;
pub use fs::inode::OpenFile;
pub use mount::{ControlError, is_dead_mount, run, sync_mount, unmount};
#[doc(hidden)]
pub use mount::{MOUNTED, UnmountMode, command, mount_source, unmount_unsynced};
pub use namespace::Namespace;
pub use runtime::messages;
pub use types::{Caller, DirEntry, DirPage, FsStats, NewNode, RenameMode, XattrMode};

/// The result of a file system operation.
pub type Result<T> = std::result::Result<T, ClientError>;

/// Takes a lock, ignoring poisoning: a panic in any thread ends the process.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

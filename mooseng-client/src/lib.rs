//! The MooseNG client: a file system library, and its FUSE mount.
//!
//! Programs use [`FileSystem`], which has paths, credentials and owned files. Below it, [`Client`] serves one cell by
//! inode numbers, and [`Namespace`] has a client for each cell. Without the default features the crate needs no FUSE,
//! command-line parser or allocator.
//!
//! Each layer imports only from those above it in this table. The pure modules have no I/O, threads or clocks; the
//! simulator drives them too.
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
//! | `operations` | [`Client`] and its operations |
//! | `namespace` | [`Namespace`]: one client per cell, and the cell map |
//! | `posix` | permissions, the other POSIX rules and the routing between cells, for both front ends |
//! | [`filesystem`] | the front end for programs |
//! | `fuse`, `mount` | the front end for the kernel, and the mount daemon |
#![cfg_attr(
    not(feature = "fuse"),
    expect(dead_code, reason = "the lower layers also serve the kernel's caches")
)]

pub mod cache;
pub mod cell_map;
pub mod chunk;
mod compat;
mod config;
mod error;
pub mod file;
mod file_request;
pub mod filesystem;
#[cfg(feature = "fuse")]
mod fuse;
mod interrupt;
pub mod lease;
mod ledger;
pub mod locks;
#[cfg(feature = "fuse")]
mod mount;
mod namespace;
mod operations;
mod posix;
mod program;
mod rate_limit;
pub mod rpc;
mod runtime;
mod types;
pub mod writeback;

#[expect(deprecated, reason = "exported for programs that still use it")]
pub use compat::ConfigError;
#[doc(hidden)]
pub use compat::session;
pub use config::{ClientConfig, ClientOptions, FsyncMode};
pub use error::{ClientError, Loss, Unreadable};
pub use file_request::{FileRequest, FileRequestError};
pub use filesystem::FileSystem;
#[cfg(feature = "fuse")]
pub use mount::{ControlError, is_dead_mount, run, sync_mount, unmount};
#[doc(hidden)]
#[cfg(feature = "fuse")]
pub use mount::{
    MOUNTED, Tracer, UnmountMode, command, is_on_backup_mount, mount_points, mount_source, run_supervised,
    sync_mount_at, unmount_unsynced, upgrade_mount,
};
pub use namespace::Namespace;
pub use operations::Client;
pub use operations::inode::OpenFile;
pub use runtime::messages;
pub use types::{Caller, DirEntry, DirPage, FsStats, NewNode, RenameMode, XattrMode};

/// The result of a file system operation.
pub type Result<T> = std::result::Result<T, ClientError>;

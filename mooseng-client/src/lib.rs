//! The MooseNG client: a file system library, and its FUSE mount.
//!
//! Programs use [`FileSystem`], which has paths, credentials and owned files. Below it, [`Client`] serves one cell by
//! inode numbers, and [`Namespace`] has a client for each cell. Without the default features the crate needs no FUSE,
//! command-line parser or allocator.
//!
//! The source has these layers. Each imports only from those above it.
//!
//! | directory | content |
//! |---|---|
//! | `common` | settings, errors and shared types |
//! | `pure` | state machines without I/O, threads or clocks: [`rpc`], [`lease`], [`cache`], [`writeback`], [`file`](mod@file), [`locks`], [`chunk`] and [`cell_map`] |
//! | `runtime` | connections, threads and queues |
//! | `library` | [`Client`], [`Namespace`], the POSIX rules and [`filesystem`] |
//! | `fuse` | the front end for the kernel |
//! | `mount` | the mount daemon |
#![cfg_attr(
    not(feature = "fuse"),
    expect(dead_code, reason = "the lower layers also serve the kernel's caches")
)]

mod common;
mod compat;
#[cfg(feature = "fuse")]
mod fuse;
mod library;
#[cfg(feature = "fuse")]
mod mount;
mod pure;
mod runtime;

#[doc(hidden)]
pub use common::config::discovery::default_config;
pub use common::config::{ClientConfig, ClientOptions, FsyncMode};
pub use common::error::{ClientError, Loss, Unreadable};
pub use common::file_request::{FileRequest, FileRequestError};
pub use common::types::{Caller, DirEntry, DirPage, FsStats, NewNode, RenameMode, XattrMode};
#[expect(deprecated, reason = "exported for programs that still use it")]
pub use compat::ConfigError;
#[doc(hidden)]
pub use compat::session;
pub use library::filesystem::{self, FileSystem};
pub use library::namespace::Namespace;
pub use library::operations::Client;
pub use library::operations::inode::OpenFile;
#[cfg(feature = "fuse")]
pub use mount::{ControlError, is_dead_mount, run, sync_mount, unmount};
#[doc(hidden)]
#[cfg(feature = "fuse")]
pub use mount::{
    MOUNTED, Tracer, UnmountMode, command, is_on_backup_mount, mount_points, mount_source, run_supervised,
    sync_mount_at, unmount_unsynced, upgrade_mount,
};
pub use pure::{cache, cell_map, chunk, file, lease, locks, rpc, writeback};
pub use runtime::messages;

/// The result of a file system operation.
pub type Result<T> = std::result::Result<T, ClientError>;

//! The MooseNG client: a file system library, and its FUSE mount.
//!
//! [`Client`] is the file system without FUSE: tests and gateways use it as the mount does. The logic is in two pure
//! cores, which the simulator drives too: [`file`](mod@file) (the state machine of a file) and [`session`] (leader
//! tracking, retries, open files and the metadata cache). [`chunk`] has their shared types; `silence` decides when to
//! give up on a chunkserver. `fs` builds the file system operations on the cores, `edge` is the runtime that performs
//! their actions, and `fuse` and `mount` interface with the kernel. Lower layers never depend on higher ones.

pub mod chunk;
mod client;
mod compat;
mod config;
mod edge;
mod error;
pub mod file;
mod foreign;
mod fs;
mod fuse;
mod interrupt;
mod mount;
pub mod session;
mod silence;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use client::Client;
#[expect(deprecated, reason = "exported for programs that still use it")]
pub use compat::ConfigError;
pub use config::{ClientConfig, ClientOptions, FsyncMode};
pub use edge::inode::OpenFile;
pub use edge::messages;
pub use error::{ClientError, Loss, Unreadable};
pub use fs::{Caller, DirEntry, DirPage, FsStats, NewNode, RenameMode, XattrMode};
pub use mount::{ControlError, is_dead_mount, run, sync_mount, unmount};

/// The result of a file system operation.
pub type Result<T> = std::result::Result<T, ClientError>;

/// Takes a lock, ignoring poisoning: a panic in any thread ends the process.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

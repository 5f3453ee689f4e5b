//! The file system without FUSE: [`Client`], its operations, and the bodies of its background threads.

mod access;
mod access_times;
mod ancestry;
mod attrs;
mod client;
mod copy;
mod dirs;
mod dirty_files;
mod executor;
mod file_requests;
mod files;
mod follower_reads;
pub(crate) mod inode;
mod keepalive;
pub(crate) mod locks;
mod names;
mod read;
mod rescue;
mod sparse;
mod sync;
mod unnamed;
mod write_back;

pub use self::client::Client;
pub(crate) use self::dirs::FetchedPage;

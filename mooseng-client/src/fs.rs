//! The file system without FUSE: [`Client`], its operations, and the bodies of its background threads.

mod access;
mod access_times;
mod ancestry;
mod attrs;
mod client;
mod contents;
mod copy;
mod data_sync;
mod dirs;
mod dirty_files;
mod executor;
mod export;
mod file_requests;
mod files;
mod follower_reads;
pub(crate) mod inode;
mod inode_table;
mod keepalive;
pub(crate) mod locks;
mod names;
mod read;
mod rescue;
mod resources;
mod retained;
mod roles;
mod small_files;
mod sparse;
mod sync;
mod unnamed;
mod write_back;

pub use self::client::Client;
pub(crate) use self::client::{START_TIMEOUT, no_thread};
pub(crate) use self::dirs::FetchedPage;
pub(crate) use self::export::root_in;
pub(crate) use self::resources::Resources;

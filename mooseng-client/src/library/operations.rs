//! The file system of one cell, without FUSE. [`Client`] assembles the parts, each of which is a module here. A part
//! keeps its own state private, holds only the services and lower parts that it uses, and never names the client.

mod access_times;
mod admission;
mod attr_reader;
mod attr_sender;
mod attr_writer;
mod background;
mod base;
mod client;
mod closed_files;
mod data_sync;
mod dirs;
mod executor;
mod file_requests;
mod handles;
pub(crate) mod inode;
mod inode_table;
mod keepalive_events;
pub(crate) mod locks;
mod names;
mod quotas;
mod ranges;
mod reader;
mod resources;
mod services;
mod small_files;
mod syncer;
mod writer;

pub(crate) use self::admission::export::root_in;
pub use self::client::Client;

#[cfg(feature = "fuse")]
pub(crate) use self::dirs::FetchedPage;
pub(crate) use self::resources::{Resources, START_TIMEOUT};

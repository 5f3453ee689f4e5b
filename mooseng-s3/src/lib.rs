//! The S3 gateway of MooseNG (docs/s3.md, docs/design/s3.md).
//!
//! `server` owns the connections, and `front` authenticates the requests. `s3s` routes them and reads and writes their XML.
//! `operations` runs each on a thread, with the key's view of the client library's `FileSystem`.

mod access_log;
mod attributes;
mod body;
mod buckets;
mod call;
mod checksum;
mod conditions;
mod config;
mod connections;
mod content;
mod cors;
mod download;
mod error;
mod form;
mod front;
mod gateway;
mod hosts;
mod keep_alive;
mod keys;
mod label;
mod listing;
mod memory;
mod metrics;
mod multipart;
mod operations;
mod parts;
mod read;
mod route;
mod screen;
mod server;
mod signature;
mod sorted;
mod tag_set;
mod tags;
mod tls;
mod tree;
mod uploads;
mod write;
mod xml;

pub use config::{Config, PORT};
pub use gateway::Gateway;
pub use keys::probe;

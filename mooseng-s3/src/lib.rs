//! The S3 gateway of MooseNG (docs/s3.md, docs/design/s3.md).
//!
//! `server` owns the connections and `front` the requests, which `s3s` parses and authenticates. `operations` runs each
//! on a thread, with the key's view of the client library's `FileSystem`.

mod buckets;
mod call;
mod checksum;
mod conditions;
mod config;
mod content;
mod error;
mod framing;
mod front;
mod gateway;
mod hosts;
mod keys;
mod label;
mod listing;
mod metrics;
mod multipart;
mod operations;
mod read;
mod screen;
mod server;
mod sorted;
mod tree;
mod uploads;
mod write;

pub use config::{Config, PORT};
pub use gateway::Gateway;
pub use keys::probe;

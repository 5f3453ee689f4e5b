//! One subcommand per file.

pub(crate) mod balance;
pub(crate) mod chunk;
pub(crate) mod class;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod debug;
pub(crate) mod disk;
pub(crate) mod events;
pub(crate) mod file;
pub(crate) mod fsck;
pub(crate) mod grpc;
pub(crate) mod health;
pub(crate) mod join;
pub(crate) mod key;
pub(crate) mod link;
pub(crate) mod lock;
pub(crate) mod manual;
pub(crate) mod mount;
mod node;
pub(crate) mod region;
pub(crate) mod scrub;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod status;
pub(crate) mod trash;

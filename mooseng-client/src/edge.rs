//! The client runtime: connections to masters and chunkservers, threads, budgets and caches. It executes actions;
//! [`crate::file`] and [`crate::session`] make the decisions.

pub(crate) mod beliefs;
pub(crate) mod budget;
pub(crate) mod chunkservers;
mod connections;
mod copies;
pub(crate) mod data_cache;
pub(crate) mod door;
pub(crate) mod held_back;
pub(crate) mod incidents;
pub(crate) mod inode;
pub(crate) mod keeper;
mod local;
pub(crate) mod masters;
pub mod messages;
pub(crate) mod operate;
pub(crate) mod reader;
pub(crate) mod recalls;
pub(crate) mod subleases;
pub(crate) mod teller;
pub(crate) mod wire;
pub(crate) mod workers;
pub(crate) mod write_back;

//! The pure core: state machines without I/O, threads or clocks. The simulator drives them too.

pub mod cache;
pub mod cell_map;
pub mod chunk;
pub(crate) mod eviction;
pub mod file;
pub(crate) mod lanes;
pub mod lease;
pub mod locks;
pub(crate) mod rate_limit;
pub mod rpc;
pub mod writeback;

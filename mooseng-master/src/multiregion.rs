//! The decisions that stretch one cluster over several regions (`docs/design/regions.md`). Pure: time is an argument, so
//! the master and the simulator run the same code.

pub mod consistency;
pub mod crdt;
pub(crate) mod extent_source;
pub mod failover;
pub mod hybrid_clock;
pub(crate) mod importer;
pub mod placement;
pub mod raft_multiregion;
pub mod region_manager;
pub(crate) mod remote_reads;
pub mod replication;

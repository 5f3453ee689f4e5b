//! Request handling for clients, other chunkservers and administrators, shared by the runtime and the simulator.

pub(crate) mod admin;
pub(crate) mod backups;
pub(crate) mod change;
pub(crate) mod completion;
pub(crate) mod copy;
mod digests;
pub(crate) mod disk_admin;
pub(crate) mod disk_changes;
mod gathered;
pub(crate) mod request;
pub(crate) mod short_circuit;
pub(crate) mod tokens;

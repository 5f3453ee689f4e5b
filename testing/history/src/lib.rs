//! A linearizability checker for what several clients observe of shared objects. The simulator applies it to its
//! clients, and `cargo xtask test` to real mounts.
//!
//! [`History`] records the start and end of operations and finds violations; [`Object`] models a shared object.

mod history;
mod linearizability;
mod objects;

pub use history::{History, Ticket};
pub use linearizability::{Call, Object, linearizable};
pub use objects::{
    Attributes, DirOp, DirReply, Directory, FILE_MODE, File, FileOp, Name, NameOp, Register, RegisterOp,
};

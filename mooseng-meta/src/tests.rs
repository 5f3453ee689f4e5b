//! Tests of the whole state machine.

mod access;
mod cell;
mod class;
mod content;
mod deferred;
mod delegated;
mod digest;
mod event;
mod exactly_once;
mod format_version;
mod inode;
mod join_token;
mod lapse;
mod lease;
mod lock;
mod membership;
mod model;
mod names;
mod patch;
mod protection;
mod region;
mod replica_index;
mod setting;
mod sparse;
mod trash;

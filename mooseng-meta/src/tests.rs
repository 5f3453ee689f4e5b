//! Tests of the whole state machine.

mod cell;
mod class;
mod content;
mod digest;
mod replica_index;
mod lapse;
mod deferred;
mod lease;
mod format_version;
mod membership;
mod model;
mod names;
mod exactly_once;
mod delegated;
mod patch;
mod setting;
mod trash;

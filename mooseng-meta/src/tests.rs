//! Tests of the whole state machine.

mod cell;
mod class;
mod content;
mod digest;
mod held;
mod lapse;
mod late;
mod lease;
mod level;
mod membership;
mod model;
mod names;
mod once;
mod own;
mod patch;
mod setting;
mod trash;

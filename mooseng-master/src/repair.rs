//! Healing: what is wrong with a chunk, and what is to be done about it. Pure: rows, reports and the time are arguments.
//!
//! - `subject` and `view`: a chunk's row beside what its servers tell; `moves`: which copies are in the wrong place; `assess`: what is wrong with it and the next step towards its goal.
//! - `parts`: the same of chunks in parts, and of those that are to be.
//! - `ledger`: what is known of all chunks of a cell, kept up to date chunk by chunk; nobody who asks it scans anything.
//! - `balance`: which copies go from fuller servers to emptier ones.
//! - `rest`: which chunks that are being written must not be for a while, so that something can be done about them.
//! - `plan`: which steps are taken now: the most dangerous first, within limits, nobody for ever left out.
//!
//! A step is found again from row and reports alone, so a new leader goes on where the old one stopped, and nothing is
//! forgotten with it.

mod assess;
mod balance;
mod ledger;
mod limits;
mod moves;
mod parts;
mod plan;
mod rest;
mod standing;
mod subject;
#[cfg(test)]
mod tests;
mod uncommitted;
mod view;

pub(crate) use self::assess::{Condition, Step, Tally, Urgency, assess};
pub(crate) use self::balance::{Fill, Fills, Transfer};
pub(crate) use self::ledger::{Ledger, Mark, Settling, Sweep};
pub use self::limits::Limits;
#[cfg(test)]
pub(crate) use self::moves::Moves;
pub(crate) use self::moves::{is_no_worse, is_part_no_worse};
pub(crate) use self::parts::{Making, Origin, PartsView, asked_alike, assess_parts, towards_parts};
pub(crate) use self::plan::{Job, Jobs, Room};
pub(crate) use self::rest::Rests;
pub(crate) use self::standing::{Seen, Standing, Standings};
pub(crate) use self::subject::Subject;
pub(crate) use self::uncommitted::Uncommitted;
pub(crate) use self::view::{ChunkView, CopyState};

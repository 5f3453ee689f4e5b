//! Repair: assesses chunks and decides what to do about them. Pure: rows, reports and the time are arguments.
//!
//! - `subject` and `view`: a chunk's row combined with its servers' reports; `moves`: misplaced copies; `assess`: its
//!   condition and the next step toward its goal.
//! - `parts`: the same for chunks that are or should be erasure-coded.
//! - `ledger`: the state of all chunks of a cell, updated incrementally so that queries need no scan.
//! - `balance`: which copies move from fuller servers to emptier ones.
//! - `rest`: which actively written chunks must be quiesced so that they can be repaired.
//! - `plan`: which steps run now: the most urgent first, within limits, without starvation.
//!
//! Each step is derived from the row and the reports alone, so a new leader continues where the old one stopped and no
//! work is lost.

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

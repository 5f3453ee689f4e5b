//! Repair: assesses chunks and decides what to do about them. Pure: rows, reports and the time are arguments.
//!
//! - `chunk_state` and `view`: a chunk's row combined with its servers' reports; `moves`: misplaced copies; `assess`: its
//!   condition and the next step toward its goal.
//! - `demand`: the goals that meet all holders of a chunk; `holder_scans`: the classes of those with many.
//! - `coverage`: which copies serve those goals.
//! - `report_lag`: copies that look old only because their reports are on the way.
//! - `stuck`: chunks whose next step cannot be taken.
//! - `shards`: the same for chunks that are or should be erasure-coded.
//! - `shard_places`: which shards are misplaced; `shard_moves`: where one goes now.
//! - `separation`: which chunks depend on one host, and the moves that end that; `readiness`: the targets of moves.
//! - `lost_history`: finds what became of a chunk after the backup from which its row was restored.
//! - `regions`: which chunks depend on one region, and the moves that end that.
//! - `ledger`: the state of all chunks of a cell, updated incrementally so that queries need no scan.
//! - `sweeps`: the reassessments of many chunks, and their order.
//! - `balance`: which copies move from fuller servers to emptier ones.
//! - `quiesce`: which actively written chunks must be quiesced so that they can be repaired.
//! - `plan`: which steps run now: the most urgent first, within limits, without starvation; `load` and `window`: those limits;
//!   `job`: the commands for a step; `attempts`: the transfers that have failed.
//! - `forecast`: when repair will end.
//!
//! Each step is derived from the row and the reports alone, so a new leader continues where the old one stopped and no
//! work is lost.

mod assess;
mod attempts;
mod availability;
mod balance;
mod chunk_state;
mod coverage;
mod demand;
mod encoding;
mod expectations;
mod forecast;
mod holder_scans;
mod job;
mod ledger;
mod limits;
mod load;
mod lost_history;
mod moves;
mod plan;
mod quiesce;
mod readability;
mod readiness;
mod regions;
mod report_lag;
mod returned;
mod separation;
mod shard_moves;
mod shard_places;
mod shards;
mod step;
mod stuck;
mod sweeps;
#[cfg(test)]
mod tests;
mod trash_search;
mod uncommitted;
mod view;
mod window;

pub(crate) use self::assess::{Condition, Tally, assess};
pub(crate) use self::availability::{Availabilities, Availability, Seen};
pub(crate) use self::balance::{Fill, Fills, Transfer};
pub(crate) use self::chunk_state::{ChunkState, Inspector, holes_to_confirm};
pub(crate) use self::coverage::contributing;
pub(crate) use self::encoding::Encoding;
pub(crate) use self::expectations::Expectations;
pub(crate) use self::forecast::Forecast;
pub(crate) use self::holder_scans::HolderScans;
pub(crate) use self::job::Job;
pub(crate) use self::ledger::{Ledger, Mark};
pub use self::limits::Limits;
pub(crate) use self::limits::is_small;
pub(crate) use self::lost_history::Search;
#[cfg(test)]
pub(crate) use self::moves::Moves;
pub(crate) use self::moves::{copies_wanted, is_best_possible, is_no_worse, is_shard_no_worse, keeps_labels};
pub(crate) use self::plan::{ClusterView, Jobs, Occupancy, Plan, Targets};
pub(crate) use self::quiesce::Quiescer;
pub(crate) use self::readability::Readability;
pub(crate) use self::regions::is_dependent;
pub(crate) use self::shards::{ShardView, assess_shards, next_encoding_step};
pub(crate) use self::step::{Build, Origin};
pub(crate) use self::step::{Step, Urgency};
pub(crate) use self::stuck::{Obstacle, Stuck};
pub(crate) use self::sweeps::{Pace, Scope, Sweep, Sweeps};
pub(crate) use self::trash_search::TrashSearch;
pub(crate) use self::view::ReservedVersion;
pub(crate) use self::view::{ChunkView, CopyState};
pub use self::window::{Handling, TransferWindow};

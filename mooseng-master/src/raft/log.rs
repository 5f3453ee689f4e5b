//! The on-disk Raft log, shared by all groups of a process: segments of chained records, one writer thread, and one
//! `fdatasync` for everything queued during the previous one.
//!
//! - [`record`]: the encoding of records and segment headers.
//! - [`recover`]: replays the segments; truncates a torn tail and refuses damage in the middle.
//! - [`segments`]: appends batches to the current segment and rolls over to the next.
//! - [`spares`]: recycled or preallocated files for the next segment.
//! - [`writer`]: the writer thread.
//!
//! `docs/formats/raft-log.md` describes the layout.

pub(crate) mod full_disk;
mod record;
mod recover;
mod segments;
mod spares;
mod writer;

pub use record::{LogFormatError, MARK_SIZE};
pub use recover::LogOpenError;
pub use segments::{Holder, LogOptions, Segments};
pub use writer::{DirectWriter, Log, LogWriter, Work, Written};

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::compat::InPlace;

#[cfg(test)]
mod tests;

//! Scrubbing: periodic verification of every copy on a disk, and verification on the leader's command.

pub(crate) mod checkpoint;
pub(crate) mod schedule;
pub(crate) mod scrubber;

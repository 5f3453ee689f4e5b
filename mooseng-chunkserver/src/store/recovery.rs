//! Startup recovery: finds the copies on a disk from its catalogue and its sidecars.

pub(super) mod catalogue;
pub(super) mod records;
pub(super) mod scan;
pub(super) mod scanned;

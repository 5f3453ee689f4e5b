//! The decisions about metadata backups: when the leader acts, where an archive goes, and which ones stay. Pure.

pub(crate) mod policy;
pub(crate) mod schedule;

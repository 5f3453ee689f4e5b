//! The legacy format: rows and log entries of release 113c388, which predates format versions.
//!
//! That release also writes format number 1, but its inodes, chunks, stored replies and two commands lack fields, and some of
//! its commands have other effects. Each master converts its own store ([`RowConverter`]) and log ([`convert_entry`]) once.
//!
//! The masters of a group have flushed their stores at different indexes, and their logs may end in uncommitted entries. A
//! converted entry therefore keeps its index and term and is *marked* as legacy, and it is applied with the rules of its release.
//! Converting a store and then applying an entry gives the same rows as applying the entry in the old release and then
//! converting the store, so the replicas stay identical.

mod apply;
mod entry;
mod rows;
#[cfg(test)]
mod tests;

pub use entry::{LoggedEntry, convert_entry, is_legacy_log};
pub use rows::{RowConverter, is_legacy_store};

use mooseng_types::FsError;

use crate::chunk::ChunkRow;
use crate::reply::Reply;

/// Replaces every stored reply. Legacy clients cannot connect, so a reply only has to keep a duplicate entry from running twice.
const STORED_REPLY: Reply = Reply::Refused(FsError::SessionExpired);

/// Sets the fields that a legacy row does not determine.
fn normalize_chunk(row: &mut ChunkRow) {
    row.differs = false;
    if row.is_uncommitted() {
        row.valid_length = 0;
    }
}

//! The MooseNG namespace as a deterministic state machine over an ordered store.
//!
//! In reading order: [`command`] defines the commands and [`response`] their replies; [`state`] applies commands; `op`
//! implements one command family per file, and [`query`] the read-only queries; `tables` provides typed rows; `overlay`
//! holds changed rows until the [`store`] has them; [`mod@check`] is the file system check; [`names`] finds the names
//! of objects, and [`trash`] finds deleted objects; [`legacy`] converts the data of release 113c388.
//!
//! This crate uses no clock, file or socket, so the same entries produce the same rows on every replica.

pub mod check;
pub mod chunk;
pub mod clock;
pub mod codec;
pub mod command;
mod compat;
mod counters;
mod digest;
pub mod event;
mod inode;
pub mod join_token;
pub mod key;
pub mod layout;
mod lease_conflict;
pub mod legacy;
pub mod locks;
pub mod membership;
#[cfg(test)]
mod model;
pub mod names;
mod op;
mod overlay;
pub mod property;
pub mod protection;
pub mod query;
pub mod regions;
pub mod response;
mod row;
pub mod server;
pub mod session;
pub mod settings;
pub mod state;
pub mod store;
mod tables;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod trash;
mod trash_row;

pub use check::{CheckReport, Violation, check, check_view};
pub use chunk::{ChunkRow, PatchBase};
pub use clock::LogClock;
pub use codec::CodecError;
pub use command::{
    AttrCommand, BATCH_MAX, ClassCommand, ClusterCommand, Command, CommandBatch, CommittedChunk,
    ContentCommand, DeferredChange, DelegatedOp, Entry, LeaseChanges, LockCommand, NameCommand, PURGE_MAX,
    RegionCommand, RenameMode, RepairCommand, Request, SET_CLASS_MAX, TokenCommand, TrashCommand, XattrMode,
};
pub use join_token::{JoinToken, TokenUse};
pub use key::BASE;
pub use layout::{Layout, Stripe};
pub use locks::{FileLocks, LockUsage, Locks};
pub use membership::{Member, Membership};
pub use names::{Names, names_in_view};
pub use op::fallocate::Fallocate;
pub use op::index::INDEX_MAX;
pub use op::reserve::RESERVED_INODES;
pub use property::{StoreProperty, base_row, store_property};
pub use protection::Protection;
pub use query::{DirEntry, LeaseConflict, Listing};
pub use regions::Regions;
pub use response::{Grant, Response};
pub use row::Row;
pub use server::{ServerMode, ServerPlace, ServerRow};
pub use session::SessionRow;
pub use settings::{Settings, Totals};
pub use state::{FormatError, MetaState};
pub use store::{Batch, MemoryStore, MetaStore, StoreCache, StoreView, TableCounts, applied_index_of};
pub use tables::ChangeSet;
pub use trash::{TrashEntry, trash_in_view};

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{
    Below, Checked, Landmark, LateChange, LeaseInTheWay, MovesLeases, OwnChange, Touched, Trashed, landmark,
};

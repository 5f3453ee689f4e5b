//! The MooseNG namespace as a deterministic state machine over an ordered store.
//!
//! In reading order: [`command`] defines the commands and [`response`] their replies; [`state`] applies commands; `op`
//! implements one command family per file, and [`query`] the read-only queries; `tables` provides typed rows; `overlay`
//! holds changed rows until the [`store`] has them; [`mod@check`] is the file system check; [`names`] finds the names
//! of objects, and [`trash`] finds deleted objects; [`legacy`] converts the data of release 113c388.
//!
//! This crate uses no clock, file or socket, so the same entries produce the same rows on every replica.

pub mod cells;
pub mod check;
pub mod chunk;
pub mod chunk_reservation;
pub mod clock;
pub mod codec;
pub mod command;
mod compat;
pub mod confinement;
pub mod conflict;
mod counters;
pub mod crdt;
#[doc(hidden)]
pub mod damage;
pub mod detached;
mod digest;
pub mod event;
#[doc(hidden)]
pub mod history;
pub mod inheritance;
mod inode;
pub mod join_token;
mod journal;
pub mod key;
pub mod layout;
mod lease_conflict;
pub mod legacy;
pub mod locks;
pub mod members;
pub mod membership;
pub mod mirror;
#[cfg(test)]
mod model;
pub mod names;
mod object_id;
mod op;
mod overlay;
pub mod pin;
pub mod property;
pub mod protection;
pub mod query;
#[doc(hidden)]
pub mod quota;
#[doc(hidden)]
pub mod rate_limit;
pub mod regions;
mod reply;
pub mod response;
pub mod role;
mod row;
mod s3_key;
pub mod security;
pub mod server;
pub mod session;
pub mod settings;
pub mod shared;
#[doc(hidden)]
pub mod sharing;
pub mod snapshot;
mod stack;
pub mod staged_chunks;
pub mod state;
pub mod store;
mod tables;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
#[doc(hidden)]
pub mod timeline;
pub mod trash;
mod trash_row;
#[doc(hidden)]
pub mod tree_job;
#[doc(hidden)]
pub mod tree_snapshot;
#[doc(hidden)]
pub mod usage;

pub use cells::{
    CELL_VOTERS_MAX, Cell, CellMap, CellPhase, CellState, Junction, JunctionKind, MirrorSettings,
};
pub use check::{CheckReport, Violation, check, check_view};
pub use chunk::{ChunkRow, PatchBase};
pub use clock::LogClock;
pub use codec::CodecError;
pub use command::{
    AttrCommand, BATCH_MAX, CellCommand, ClassCommand, ClusterCommand, Command, CommandBatch, CommittedChunk,
    ContentCommand, DeferredChange, DelegatedOp, Entry, INSTALL_ROWS_MAX, InheritCommand, InstallCommand,
    InstallStep, LeaseChanges, LockCommand, NameCommand, PURGE_MAX, RegionCommand, RenameMode, RepairCommand,
    Request, RoleCommand, SET_CLASS_MAX, STAGE_STEPS_MAX, SnapshotCommand, StageCommand, StageStep,
    TokenCommand, TrashCommand, XattrMode,
};
pub use command::{ConfineCommand, TimelineCommand};
pub use command::{ExportCommand, MemberCommand, PinCommand, Replacement, ReserveChunks};
pub use command::{MERGE_PATHS_MAX, MergeCommand, SecurityCommand};
pub use confinement::Confinement;
pub use detached::{DetachedGoal, NO_FILE};
pub use inheritance::{InheritedRow, RootDirectory, RootPosition};
pub use join_token::{JoinToken, TokenUse};
pub use key::BASE;
pub use layout::{Layout, Stripe};
pub use locks::{FileLocks, LockUsage, Locks};
pub use membership::{Member, Membership};
pub use mirror::{InboundPhase, InboundRound, OmitCause, Omitted, Source, SourceCut, StagePosition};
pub use names::{Names, names_in_view};
pub use op::detached::DETACHED_VERSION;
pub use op::fallocate::Fallocate;
pub use op::index::INDEX_MAX;
pub use op::reserve::RESERVED_INODES;
#[doc(hidden)]
pub use op::share_chunks::ShareChunks;
pub use op::view::View;
pub use pin::{CutBlocker, ExtentId, PendingClone, PinnedExtent, UNPIN_MAX};
pub use property::{StoreProperty, base_row, store_property};
pub use protection::Protection;
pub use query::{DirEntry, LeaseConflict, Listing};
pub use regions::Regions;
#[doc(hidden)]
pub use reply::{Reply, WriteGrant};
pub use response::{Grant, Response};
pub use role::{Role, RoleStage, RoleState};
pub use row::Row;
pub use s3_key::S3Key;
pub use server::{ServerMode, ServerPlace, ServerRow};
pub use session::SessionRow;
pub use settings::{Settings, Totals};
pub use snapshot::{
    ContentTag, ExportCursor, ExportPage, Extent, ObjectId, ObjectRecord, Record, SnapshotId, Snapshots,
    Subscriber,
};
pub use state::{FormatError, MetaState};
pub use store::{Batch, MemoryStore, MetaStore, StoreCache, StoreView, TableCounts, applied_index_of};
pub use tables::ChangeSet;
pub use trash::{TrashEntry, trash_in_view};

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{
    Below, Checked, Landmark, LateChange, LeaseInTheWay, MovesLeases, OwnChange, Touched, Trashed, landmark,
};

#[doc(hidden)]
pub use crate::chunk::Tail;
#[doc(hidden)]
pub use crate::trash::deletions_in_view;

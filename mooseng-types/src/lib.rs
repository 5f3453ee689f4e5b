//! The basic types of MooseNG, in reading order: ids, copies and shards, codes, format versions, geometry, names,
//! attributes, labels, goals, storage classes, settings, topology, regions, errors, faults.
//!
//! Everything here is a value. Nothing reads a clock, a file or a socket, and nothing is serialised from here:
//! the wire (`mooseng-protocol`) and the disk (`mooseng-meta`, `mooseng-chunkserver`) have encodings of their own.

pub mod acl;
pub mod address;
pub mod allocation;
pub mod attr;
pub mod attr_extra;
pub mod backup;
pub mod class;
pub mod code;
mod compat;
pub mod consistency;
mod decimal;
pub mod error;
pub mod export;
pub mod fault;
mod flags;
pub mod format_version;
pub mod geometry;
pub mod goal;
pub mod id;
pub mod label;
pub mod lock;
pub mod metrics;
pub mod name;
pub mod network;
pub mod permission;
#[doc(hidden)]
pub mod quota;
pub mod region;
pub mod replica;
mod restriction;
pub mod size;
#[doc(hidden)]
pub mod snapshot;
pub mod switch;
pub mod time;
pub mod topology;
pub mod tuning;
#[doc(hidden)]
pub mod validate;

pub use acl::{Accessor, Acl, AclKind};
pub use attr::{AsAttributes, Attr, Attributes, FileKind, NewObject, SetAttr, SetTime};
pub use class::{CLASSES_MAX, ClassName, ClassNameError, ClassState, DESCRIPTION_MAX, StorageClass};
pub use code::Code;
pub use consistency::{Consistency, ConsistencyError};
pub use error::FsError;
pub use export::{Export, ExportError, ExportId, Squash};
pub use fault::ChunkCause;
pub use flags::InodeFlags;
pub use format_version::{FormatVersion, FormatVersions};
pub use geometry::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, BlockIndex, ByteRanges, CHUNK_SIZE, ChunkIndex, FILE_SIZE_MAX, INLINE_MAX,
    NAME_MAX, PATCH_RANGES_MAX, SYMLINK_MAX, XATTR_NAMES_MAX, XATTR_VALUE_MAX,
};
pub use goal::{COPIES_MAX, Distinguish, Goal, GoalError, GoalProblem, LabelExpression, Strictness};
pub use id::{
    CellId, ChunkId, ChunkVersion, ClassId, ClusterId, ID_COUNT_MAX, InodeId, MasterId, RequestId, ServerId,
    SessionId, UNACKED_MAX,
};
pub use label::{LABELS_MAX, Label, LabelError, Labels};
pub use name::FileName;
pub use network::{Addresses, Network};
pub use region::{LossPolicy, REGIONS_MAX, RTT_MAX, Region, RegionError, RegionLayout, RegionState};
pub use replica::ReplicaId;
pub use time::TimeNs;
pub use topology::{Site, Topology, TopologyError};
pub use tuning::{Setting, SettingError, Tuning};

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{Level, Levels, Part, level, part};

//! Commands on the snapshots of trees, on the jobs that read them, and on the private copies that writers need afterwards.
//!
//! A write to a chunk that a snapshot shares goes to a *patch*, a chunk that holds only the new bytes. A patch's
//! *successor* is the chunk id that is reserved for the result of merging it. A *stand-in* is the copy that snapshots
//! get of a chunk that a lapsed session has leased. A *restored* chunk is one whose row came from a metadata backup
//! (docs/design/snapshots.md, docs/design/restore.md).

use mooseng_types::{ChunkId, FormatVersion, FsError, InodeId, ServerId, TimeNs};

use super::pin::{extent, write_extent};
use super::{LeaseChanges, tag};
use crate::codec::v1::row::tree::Fields as _;
use crate::codec::{CodecError, Reader, Writer};
use crate::op::{adopt, private_copy, stand_in, successor, tree_job, tree_snapshot, tree_sweep};
use crate::pin::ExtentId;
use crate::reply::Reply;
use crate::tables::Tables;
use crate::tree_job::NewJob;
use crate::tree_snapshot::{NewSnapshot, Schedule};

/// A command of the leader. Snapshots are named by their numbers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TreeCommand {
    /// Takes a snapshot, unless a committed chunk in the tree is leased and has no stand-in.
    Create(NewSnapshot),
    /// Postpones the expiry of a temporary snapshot.
    Renew(u64),
    /// Removes a snapshot.
    Remove(u64),
    /// Releases some of what a removed snapshot holds.
    Sweep(u64),
    /// Sets or removes a directory's schedule.
    Schedule(InodeId, Option<Schedule>),
    /// Allocates the chunk into which these servers copy a patch.
    BeginCopy(ExtentId, Vec<ServerId>),
    /// Gives the chunk of `BeginCopy` to the file if the flag says that it is complete, and otherwise discards it.
    EndCopy(ExtentId, ChunkId, bool),
    /// Like `BeginCopy` for an idle patch, which these servers merge into its successor.
    BeginMerge(ExtentId, Vec<ServerId>),
    /// Replaces a restored patch by its successor, of which these servers have replicas.
    FollowMerge(ChunkId, Vec<ServerId>),
    /// Makes this restored chunk, which lies underneath a patch, a shared one. The file then keeps the patch even if
    /// the leader adopts later replicas of the chunk.
    KeepPatch(ChunkId),
    /// Allocates the stand-in into which these servers copy a chunk that a lapsed session has leased.
    BeginStandIn(ExtentId, Vec<ServerId>),
    /// Makes the chunk of `BeginStandIn` available to snapshots if the flag says that it is complete, and otherwise
    /// discards it.
    EndStandIn(ExtentId, ChunkId, bool),
    /// Starts a job, unless a job with the same token exists.
    StartJob(NewJob),
    /// Takes a step of the job with this token. The reply counts the chunks that it has shared.
    AdvanceJob(u64),
    /// Stops the job with this token. After cleaning up, the job fails with this error, or with `None` ends as
    /// cancelled.
    StopJob(u64, Option<FsError>),
}

impl TreeCommand {
    pub(super) fn format_version(&self) -> FormatVersion {
        match self {
            Self::BeginMerge(..)
            | Self::FollowMerge(..)
            | Self::KeepPatch(_)
            | Self::BeginStandIn(..)
            | Self::EndStandIn(..)
            | Self::StartJob(_)
            | Self::AdvanceJob(_)
            | Self::StopJob(..) => FormatVersion::INTEGRITY,
            _ => FormatVersion::RESILIENCE,
        }
    }

    pub(super) fn lease_changes(&self) -> LeaseChanges {
        if let Self::EndCopy((inode, _), ..) = self { LeaseChanges::Of(*inode) } else { LeaseChanges::None }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        match self {
            Self::Create(new) => tree_snapshot::create(tables, stamp, new),
            Self::Renew(number) => tree_snapshot::renew(tables, *number),
            Self::Remove(number) if tables.rows.trees.is_in_use(*number) => Err(FsError::InUse),
            Self::Remove(number) => Ok(tree_snapshot::remove(tables, *number)),
            Self::Sweep(number) => Ok(tree_sweep::sweep(tables, *number)),
            Self::Schedule(root, schedule) => tree_snapshot::set_schedule(tables, *root, schedule.as_ref()),
            Self::BeginCopy(at, servers) => private_copy::begin(tables, *at, servers),
            Self::EndCopy(at, chunk, is_complete) => private_copy::end(tables, *at, *chunk, *is_complete),
            Self::BeginMerge(at, servers) => successor::begin_merge(tables, *at, servers),
            Self::FollowMerge(patch, servers) => successor::follow_merge(tables, *patch, servers),
            Self::KeepPatch(base) => adopt::keep_patch(tables, *base),
            Self::BeginStandIn(at, servers) => stand_in::begin(tables, *at, servers),
            Self::EndStandIn(at, chunk, is_complete) => stand_in::end(tables, *at, *chunk, *is_complete),
            Self::StartJob(new) => tree_job::start(tables, stamp, new),
            Self::AdvanceJob(token) => tree_job::advance(tables, stamp, *token),
            Self::StopJob(token, error) => tree_job::stop(tables, stamp, *token, *error),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(tag::CHANGE_TREES);
        w.u8(match self {
            Self::Create(_) => 0,
            Self::Renew(_) => 1,
            Self::Remove(_) => 2,
            Self::Sweep(_) => 3,
            Self::Schedule(..) => 4,
            Self::BeginCopy(..) => 5,
            Self::EndCopy(..) => 6,
            Self::BeginMerge(..) => 7,
            Self::FollowMerge(..) => 8,
            Self::KeepPatch(_) => 9,
            Self::BeginStandIn(..) => 10,
            Self::EndStandIn(..) => 11,
            Self::StartJob(_) => 12,
            Self::AdvanceJob(_) => 13,
            Self::StopJob(..) => 14,
        });
        match self {
            Self::Create(new) => new.write(w),
            Self::Renew(number) | Self::Remove(number) | Self::Sweep(number) => w.var(*number),
            Self::Schedule(root, schedule) => {
                w.inode(*root);
                w.option(schedule.as_ref(), |w, schedule| schedule.write(w));
            }
            Self::BeginCopy(at, servers)
            | Self::BeginMerge(at, servers)
            | Self::BeginStandIn(at, servers) => {
                write_extent(w, *at);
                w.list(servers, Writer::server);
            }
            Self::KeepPatch(base) => w.chunk(*base),
            Self::StartJob(new) => new.write(w),
            Self::AdvanceJob(token) => w.var(*token),
            Self::StopJob(token, error) => {
                w.var(*token);
                w.option(error.map(|error| error.code().into()), Writer::var);
            }
            Self::FollowMerge(patch, servers) => {
                w.chunk(*patch);
                w.list(servers, Writer::server);
            }
            Self::EndCopy(at, chunk, is_complete) | Self::EndStandIn(at, chunk, is_complete) => {
                write_extent(w, *at);
                w.chunk(*chunk);
                w.u8((*is_complete).into());
            }
        }
    }

    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match r.u8()? {
            0 => Self::Create(NewSnapshot::read(r)?),
            1 => Self::Renew(r.var()?),
            2 => Self::Remove(r.var()?),
            3 => Self::Sweep(r.var()?),
            4 => Self::Schedule(r.inode()?, r.option(Schedule::read)?),
            5 => Self::BeginCopy(extent(r)?, r.list(Reader::server)?),
            6 => Self::EndCopy(extent(r)?, r.chunk()?, r.bool()?),
            7 => Self::BeginMerge(extent(r)?, r.list(Reader::server)?),
            8 => Self::FollowMerge(r.chunk()?, r.list(Reader::server)?),
            9 => Self::KeepPatch(r.chunk()?),
            10 => Self::BeginStandIn(extent(r)?, r.list(Reader::server)?),
            11 => Self::EndStandIn(extent(r)?, r.chunk()?, r.bool()?),
            12 => Self::StartJob(NewJob::read(r)?),
            13 => Self::AdvanceJob(r.var()?),
            14 => Self::StopJob(r.var()?, r.option(Reader::narrow)?.map(FsError::from_code)),
            _ => return Err(CodecError::Value("command")),
        })
    }
}

//! The leader's background work: one [`Worker`] per task, all run by one [`Supervisor`].
//!
//! A worker derives its work from the state, so a new leader resumes where the old one stopped. It proposes log
//! commands and sends commands to chunkservers. Its proposals must be applied before it looks for more of the same
//! work.

mod balance;
mod bootstrap;
mod cells;
mod certificates;
mod count_usage;
mod delete_dead_chunks;
mod empty_trash;
mod end_maintenance;
mod expire_sessions;
mod failover;
mod heal;
mod import_chunks;
mod index_chunks;
mod inherit;
mod invariants;
mod members;
mod reap_orphans;
mod record_events;
mod roles;
mod supervisor;
mod sweep_snapshots;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::{Command, MetaState, Reply};
use mooseng_protocol::token::Priority;
use mooseng_types::{ChunkId, ChunkVersion, Code, InodeId, ReplicaId, ServerId, TimeNs};

pub(crate) use self::expire_sessions::REVOKED_SILENCE;
pub(crate) use self::import_chunks::StagedExtents;
pub(crate) use self::inherit::LocalRoot;
pub(crate) use self::supervisor::{Supervisor, Work, WorkerId, WorkerStatus};

use crate::group::{CellReports, Group};
use crate::multiregion::extent_source::{ExtentSource, Patch};
use crate::multiregion::importer::Imports;
use crate::registry::Registry;
use crate::registry::sessions::Sessions;
use crate::registry::versions::NodeVersions;
use crate::repair::{Inspector, Ledger, Limits};

/// A chunkserver command that has had no effect after this time is resent, because the server may have been too busy.
const RESEND_EVERY: Duration = Duration::from_secs(10);

/// Background work of one kind.
pub(crate) trait Worker: std::fmt::Debug {
    /// A short name for `cluster status`.
    fn name(&self) -> &'static str;

    /// Whether the worker requires a bootstrapped state.
    fn needs_state(&self) -> bool {
        true
    }

    /// Whether its work ends in deletions, which wait while the state may be behind the chunkservers.
    fn deletes(&self) -> bool {
        false
    }

    /// Performs a bounded amount of the work that is due.
    fn work(&mut self, round: &mut Round<'_>);

    /// Whether work is left that should not wait for the next round.
    fn has_spare_work(&self, ledger: &Ledger) -> bool {
        let _ = ledger;
        false
    }

    /// Takes one short step of that work. Unlike [`Worker::work`], it runs while the worker's proposals are pending.
    fn catch_up(&mut self, round: &mut Round<'_>) {
        let _ = round;
    }

    /// Resets state from earlier terms when this master becomes leader.
    fn begin(&mut self) {}

    /// Reports that a chunkserver failed to execute a command for this chunk, possibly because of its `source`.
    fn failed(&mut self, now: Duration, chunk: ChunkId, source: Option<ServerId>) {
        let _ = (now, chunk, source);
    }
}

/// The state that workers read and update, other than the group.
#[derive(Debug)]
pub(crate) struct WorkerContext<'a> {
    /// This master's copy of the root cell; `None` in the root cell itself.
    pub(crate) root: Option<LocalRoot<'a>>,
    pub(crate) reports: &'a CellReports,
    pub(crate) versions: &'a NodeVersions,
    pub(crate) registry: &'a mut Registry,
    pub(crate) sessions: &'a mut Sessions,
    /// Inodes that sessions may have open but have not reported yet.
    pub(crate) awaited: &'a BTreeSet<InodeId>,
    pub(crate) ledger: &'a mut Ledger,
    pub(crate) imports: &'a mut Imports,
}

/// A worker's inputs and outputs for one round.
#[derive(Debug)]
pub(crate) struct Round<'a> {
    pub(crate) now: Duration,
    pub(crate) wall: TimeNs,
    pub(crate) group: &'a Group,
    /// This master's copy of the root cell; `None` in the root cell itself.
    pub(crate) root: Option<LocalRoot<'a>>,
    pub(crate) reports: &'a CellReports,
    pub(crate) versions: &'a NodeVersions,
    pub(crate) registry: &'a mut Registry,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) awaited: &'a BTreeSet<InodeId>,
    pub(crate) ledger: &'a mut Ledger,
    pub(crate) imports: &'a mut Imports,
    /// Limits, including the cluster's current settings.
    pub(crate) limits: Limits,
    /// Output for the supervisor.
    jobs: Jobs,
}

/// Pending log proposals and chunkserver commands.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    commands: Vec<Command>,
    server_commands: Vec<ServerCommand>,
}

/// A command to a chunkserver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ServerCommand {
    /// Delete these copies and shards.
    Delete(ServerId, Vec<ReplicaId>),
    /// Fetch a copy from a server that has an intact one.
    Fetch(ServerId, Fetch),
    /// Create a chunk from the bytes of another.
    Clone(ServerId, CloneChunk),
    /// Make this server's copy authoritative among copies that may differ, give it this version, and confirm these holes.
    Reconcile(ServerId, ReplicaId, ChunkVersion, mooseng_types::ByteRanges),
    /// Report the encodings of these shards.
    Describe(ServerId, Vec<ReplicaId>),
    /// Read and verify every block of these copies.
    Verify(ServerId, Vec<ReplicaId>),
    /// Quarantine these copies, at these versions, for this many seconds before deleting them.
    Quarantine(ServerId, Vec<(ReplicaId, ChunkVersion)>, u64),
}

impl ServerCommand {
    /// Returns the destination server.
    pub(crate) fn server(&self) -> ServerId {
        match self {
            Self::Delete(server, _)
            | Self::Fetch(server, _)
            | Self::Clone(server, _)
            | Self::Reconcile(server, ..)
            | Self::Describe(server, _)
            | Self::Verify(server, _)
            | Self::Quarantine(server, ..) => *server,
        }
    }
}

/// A copy to be fetched.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Fetch {
    /// The copy or shard to create on the server.
    pub(crate) replica: ReplicaId,
    pub(crate) version: ChunkVersion,
    /// The source of the data.
    pub(crate) source: Source,
    /// Whether the server's existing copy is in doubt and is replaced despite having the same version.
    pub(crate) replace: bool,
    /// Whether writes to the chunk are blocked until the copy arrives.
    pub(crate) awaited: bool,
    /// Its share of the disks that take part.
    pub(crate) priority: Priority,
}

/// The source of a copy or shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    /// The server at this address has the same copy.
    Same(String),
    /// Like `Same`, for a shard of this code.
    Shard { address: String, code: Code },
    /// Like `Same`, for a copy of about this length, which is fetched in a batch with others.
    Small { address: String, length: u32 },
    /// Like `Same`, for a chunk that is being written. The new copy needs the origin of the writer's tokens.
    Leased { address: String, origin: u32 },
    /// The server at this address has a staged chunk of this length. The limits of repair do not apply.
    Staged { address: String, length: u32 },
    /// The server at this address has a full copy at this version, of which the first `length_bytes` are valid.
    Copy { address: String, version: ChunkVersion, code: Code, length_bytes: u64 },
    /// These servers have shards at this version, each with its index, optionally overlaid by a patch. The `others`
    /// receive their shards from the same pass.
    Shards {
        shards: Vec<(String, u8)>,
        version: ChunkVersion,
        code: Code,
        patch: Option<Patch>,
        others: Vec<(String, ReplicaId)>,
    },
}

/// A full copy to be made from a chunk with another id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CloneChunk {
    /// The chunk to create.
    pub(crate) chunk: ChunkId,
    /// The version that it gets.
    pub(crate) version: ChunkVersion,
    pub(crate) source: ExtentSource,
    pub(crate) scope: crate::multiregion::extent_source::CloneScope,
    /// Whether writes are blocked until the copy exists.
    pub(crate) awaited: bool,
    /// For an import, the limit in bytes per second, or 0 for none. The limits of repair do not apply.
    pub(crate) import_rate: Option<u64>,
    /// Whether the source is in another cell.
    pub(crate) is_remote: bool,
    /// A chunk of this cell that supplies the bytes which it shares with a remote source.
    pub(crate) base: Option<Box<ExtentSource>>,
}

impl Round<'_> {
    fn state(&self) -> &MetaState {
        self.group.state()
    }

    fn inspector(&self) -> Inspector<'_> {
        Inspector::new(self.state(), self.registry, self.ledger, self.wall, self.now)
    }

    fn propose(&mut self, command: impl Into<Command>) {
        self.jobs.commands.push(command.into());
    }

    fn send_command(&mut self, command: ServerCommand) {
        self.jobs.server_commands.push(command);
    }
}

/// Returns a readable reason if a worker's proposal was refused.
fn refusal(response: &Reply) -> Option<String> {
    match response {
        Reply::Refused(error) => Some(error.to_string()),
        _ => None,
    }
}

//! The oracle: the state that the replies imply. Each client has a private directory, whose content follows exactly
//! from the replies it received. All clients share some names, a directory and a file, whose histories must be
//! linearizable. A client that dies during an operation leaves two possible states: with and without that operation.

mod content;
mod counters;
mod documents;
mod journal;
mod model;
mod shared_data;
mod small_files;
mod trees;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_history::{Directory, File, History, Name};
use mooseng_types::InodeId;

use crate::net::Geography;
pub(crate) use content::Content;
pub(crate) use counters::{CONVERGENCE, Counters, Level, Read, Value};
pub(crate) use documents::{Documents, Replacement, Revision};
pub(crate) use journal::{Journal, RECORD};
pub(crate) use model::{Model, NodeId, Op};
pub(crate) use shared_data::{CELL, CELLS, Completion, ReadWindow, SHARED_FILES, SharedFiles};
pub(crate) use small_files::SmallFiles;

/// A client's operations in its private directory.
#[derive(Clone, Debug)]
pub(crate) struct PrivateDir {
    /// The directory's name, below the root.
    pub(crate) name: String,
    /// Whether the creation of the directory was acknowledged.
    pub(crate) is_created: bool,
    /// The state after all acknowledged operations.
    pub(crate) model: Model,
    /// The state before each change that may not have reached the masters, by change number. If such a change is lost,
    /// so are all later ones.
    pub(crate) earlier: Vec<(u64, Model)>,
    /// The operation that awaits a reply.
    pub(crate) pending: Option<Op>,
}

/// The oracle's state.
#[derive(Debug, Default)]
pub struct Oracle {
    /// Whether clients take read leases. If they do, a dead client blocks the others and the run does less work.
    pub(crate) read_leases: bool,
    /// Whether a scenario directs the run. Clients then add no random delays and write back only on demand.
    pub(crate) scripted: bool,
    /// Whether a planned promotion is under way, so that a client that restarts may find its cell read-only.
    pub(crate) may_be_read_only: bool,
    /// Whether the clients work in a shared directory, which refuses hard links.
    pub(crate) is_shared: bool,
    pub(crate) private: Vec<PrivateDir>,
    /// Whether clients often write a file sequentially and then overwrite its middle, which produces shards, patches
    /// and merges.
    pub(crate) overwrites: bool,
    /// Whether clients often keep a file open and write to it without a sync.
    pub(crate) records: bool,
    /// Whether no fault justifies losing data of a single-writer file, unless the writer's session ends.
    pub(crate) losses_are_faults: bool,
    /// Number of such files that were intact after their writer reclaimed its session.
    pub(crate) reclaimed: u64,
    /// The history of each shared name.
    pub(crate) names: Vec<History<Name>>,
    /// The history of the successive directories that all clients use.
    pub(crate) directory: History<Directory>,
    /// The history of the successive files whose attributes all clients set.
    pub(crate) file: History<File>,
    /// The writes to the files that all clients write.
    pub(crate) shared_files: SharedFiles,
    /// Small files that were closed before the masters had their content.
    pub(crate) small_files: SmallFiles,
    pub(crate) trees: trees::Trees,
    /// Files that are replaced by a rename or an unlink.
    pub(crate) documents: Documents,
    /// Files whose first content was written under a write lease, and is not known to be synced.
    pub(crate) unsynced: BTreeSet<InodeId>,
    /// The file that all clients append to.
    pub(crate) journal: Journal,
    /// The regions of the machines, in a stretched cluster.
    pub(crate) geography: Option<Geography>,
    /// The consistency level of each client that only uses counters.
    pub(crate) levels: BTreeMap<usize, Level>,
    /// The files that those clients change and read.
    pub(crate) counters: Counters,
    /// When a server last lost power, or zero if none has.
    pub(crate) power_lost: Duration,
    /// The last power loss of a server before a copy in doubt was reconciled. Data closed but not synced by then may be
    /// missing from all copies.
    pub(crate) reconciled_in_doubt: Option<Duration>,
    /// The address of a server with bit rot. Its copies may be damaged and reported as such.
    pub(crate) damaged: Option<String>,
    /// Whether that server has crashed since. Bit rot in a copy that was being written may then pass as valid data.
    pub(crate) corruption_may_pass: bool,
    /// Whether a server has lost its disk and its copies are not all re-replicated yet.
    pub(crate) copies_may_be_missing: bool,
    /// Files that a client has truncated.
    pub(crate) truncated: BTreeSet<InodeId>,
    /// Addresses of servers affected by a fault, which a client may exclude. It must not blame any other server.
    pub(crate) touched: BTreeSet<String>,
    /// Clients that idle for a while with unsent or unsynced data.
    pub(crate) idlers: BTreeSet<usize>,
    /// The idle clients that have sent everything, so that servers hold unsynced data.
    pub(crate) at_risk: BTreeSet<usize>,
    /// Writes under a lock that the masters accepted.
    pub(crate) locked_writes: u64,
    /// Revocations of locks that clients have learnt of.
    pub(crate) revocations: u64,
    /// Files whose content was committed as a packed chunk.
    pub(crate) packed: u64,
    /// Queued contents that needed a write lease.
    pub(crate) fallbacks: u64,
    /// Calls of `fdatasync` that returned without a commit.
    pub(crate) deferred_commits: u64,
    /// Total completed operations.
    pub(crate) completed: u64,
    /// Completed operations by client.
    pub(crate) progress: Vec<u64>,
    /// The invariant violations found.
    pub(crate) violations: Vec<String>,
}

/// Number of names that all clients use.
pub(crate) const SHARED_NAMES: usize = 3;

impl Oracle {
    pub(crate) fn new() -> Self {
        let names = (0..SHARED_NAMES).map(|_| History::default()).collect();
        Self { names, ..Self::default() }
    }

    /// Returns the violations in the histories of shared objects.
    pub(crate) fn histories(&self) -> Vec<String> {
        let names = self.names.iter().flat_map(History::violations);
        names.chain(self.directory.violations()).chain(self.file.violations()).collect()
    }

    /// Records that a server lost power.
    pub(crate) fn power_was_lost(&mut self, now: Duration) {
        self.power_lost = now;
        self.journal.power_was_lost(now);
    }

    /// Whether a reader may see bit rot: in a copy in doubt, or in a reconciled one.
    pub(crate) fn corruption_may_show(&self, in_doubt: bool) -> bool {
        self.corruption_may_pass && (in_doubt || self.reconciled_in_doubt.is_some())
    }

    /// Whether a fault may have changed the content of a new file that was closed at this time. Inline and packed
    /// content is durable before the masters refer to it.
    pub(crate) fn may_have_lost(&self, inode: InodeId, closed: Duration) -> bool {
        self.unsynced.contains(&inode) && (self.power_lost >= closed || self.corruption_may_pass)
    }

    /// Records that a client died or its session ended. No close or sync will cover its outstanding writes.
    pub(crate) fn incarnation_ended(&mut self, incarnation: usize, now: Duration) {
        self.shared_files.incarnation_ended(incarnation, now);
        self.small_files.incarnation_ended(incarnation);
        self.journal.complete(incarnation, now, now, Completion::Lost);
    }

    /// Records an invariant violation.
    pub(crate) fn report_violation(&mut self, what: String) {
        self.violations.push(what);
    }
}

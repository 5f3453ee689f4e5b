//! A simulated client process: the production session and file cores, and a runtime for their actions. It makes no
//! decisions, and uses futures and simulated ports in place of threads and sockets.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use mooseng_client::cache::MetaCache;
use mooseng_client::chunk::Located;
use mooseng_client::file::{File, HedgePolicy, KeptLosses};
use mooseng_client::lease::{OpenFiles, Recalls};
use mooseng_client::rpc::{LeaderHint, ReadRouter, RequestIds, Timers};
use mooseng_client::writeback::reservations::Reservations;
use mooseng_client::writeback::{DeferredCommits, DirtyFiles, OpQueue};
use mooseng_client::{ClientConfig, ClientError};
use mooseng_protocol::pb;
use mooseng_types::{CellId, ChunkId, ChunkIndex, ChunkVersion, Consistency, InodeId, ServerId};

use super::contents::Content;
use super::locks::LockState;
use super::write_back::{Contact, DirtyFile, Job};
use crate::bug::Bug;
use crate::oracle::Oracle;
use crate::task::Port;

/// Retry limit of the injected soft-mount bug.
const SOFT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a scripted client keeps closed files and delegated operations dirty.
const SCRIPTED_DELAY: Duration = Duration::from_secs(4);
/// Polling interval of waiting futures that are not woken earlier.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) type Result<T> = std::result::Result<T, ClientError>;

/// The process's in-memory state.
#[derive(Debug)]
pub(super) struct Memory {
    pub(super) leader_hint: LeaderHint,
    pub(super) ids: RequestIds,
    pub(super) session: u64,
    pub(super) sessions_lost: u64,
    pub(super) client_id: Vec<u8>,
    /// Counts of session timeouts noticed, and of subsequent reclaims or replacements.
    pub(super) lapses: u64,
    pub(super) renewals: u64,
    /// How long it had been out of touch when it last lost a session.
    pub(super) lost_after: Duration,
    /// When the last lost session was replaced.
    pub(super) renewed: Duration,
    /// Pieces sent per file, currently and as of the last session loss.
    pub(super) sent: BTreeMap<InodeId, u64>,
    pub(super) sent_before: BTreeMap<InodeId, u64>,
    pub(super) renewing: bool,
    /// The last request to flush before a promotion that it has fulfilled.
    pub(super) flushed_attempt: u64,
    pub(super) opens: OpenFiles,
    pub(super) cache: MetaCache,
    pub(super) recalls: Recalls,
    pub(super) locks: LockState,
    /// Closed files awaiting write-back, and pending acknowledgements with their masters.
    pub(super) held: DirtyFiles<(u64, pb::AcknowledgeForgetRequest)>,
    /// Unsent delegated operations, and pending acknowledgements with their masters.
    pub(super) delegated_ops: OpQueue<(u64, pb::AcknowledgeForgetRequest)>,
    pub(super) unsaved: BTreeMap<InodeId, DirtyFile>,
    /// How long a closed file waits to be batched.
    pub(super) close_delay: Duration,
    /// The contents that need only the masters, while they are not in flight.
    pub(super) ready: BTreeMap<InodeId, Content>,
    /// Whether a closed file has lost its content.
    pub(super) has_lost_content: bool,
    pub(super) reservations: Reservations,
    /// Commits that `fdatasync` has deferred, and pending acknowledgements with their inodes and masters.
    pub(super) commits: DeferredCommits<(Vec<InodeId>, u64, pb::AcknowledgeForgetRequest)>,
    /// Background work that has not started.
    pub(super) jobs: Vec<Job>,
    pub(super) contact: Contact,
    pub(super) files: BTreeMap<InodeId, File>,
    pub(super) kept_losses: KeptLosses,
    pub(super) stamp: u64,
    /// The leader hint's term, session and read-lease epoch under which the open files were reported.
    pub(super) listed_under: Option<(u64, u64, u64)>,
    /// For an injected bug: the first locations received for a file's chunks.
    pub(super) places: BTreeMap<(InodeId, ChunkIndex), Vec<Located>>,
    /// For an injected bug: versions that have been written.
    pub(super) written: BTreeSet<(ChunkId, ChunkVersion)>,
    /// Addresses of the servers of its leases.
    pub(super) addresses: BTreeMap<ServerId, String>,
    /// Servers that reported having no copy. The masters may have deleted it after this client's session ended.
    pub(super) without_copy: BTreeSet<ServerId>,
    /// Reads of copies in doubt, as no other was left.
    pub(super) in_doubt_reads: u64,
    /// Chunkserver latencies, and the servers that reads avoid.
    pub(super) pace: HedgePolicy,
    /// The timers for the round-trip time that the masters have reported.
    pub(super) timers: Timers,
    /// Chooses the master for reads of counters.
    pub(super) router: ReadRouter,
}

/// The process. Clones share its state.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) port: Port,
    memory: Rc<RefCell<Memory>>,
    pub(super) oracle: Rc<RefCell<Oracle>>,
    /// The cell that it accesses.
    pub(super) cell: CellId,
    pub(super) bug: Option<Bug>,
}

impl Process {
    pub(crate) fn new(
        port: Port,
        oracle: Rc<RefCell<Oracle>>,
        cell: CellId,
        masters: u64,
        bug: Option<Bug>,
    ) -> Self {
        let first = port.rng(|rng| rng.below(masters));
        let addresses: Vec<String> =
            (0..masters).map(|n| format!("m{}", (first + n) % masters + 1)).collect();
        let scripted = oracle.borrow().scripted;
        let delay = || if scripted { SCRIPTED_DELAY } else { port.rng(|rng| rng.ms(1, 1000)) };
        let close_delay = delay();
        let memory = Memory {
            leader_hint: LeaderHint::new(&addresses),
            ids: RequestIds::default(),
            session: 0,
            sessions_lost: 0,
            client_id: port.rng(|rng| rng.bytes(16)),
            lapses: 0,
            renewals: 0,
            lost_after: Duration::ZERO,
            renewed: Duration::ZERO,
            sent: BTreeMap::new(),
            sent_before: BTreeMap::new(),
            renewing: false,
            flushed_attempt: 0,
            opens: OpenFiles::default(),
            // Only read leases make cache entries valid.
            cache: MetaCache::new(Duration::ZERO),
            recalls: Recalls::default(),
            locks: LockState::default(),
            held: DirtyFiles::new(close_delay),
            delegated_ops: OpQueue::new(delay()),
            unsaved: BTreeMap::new(),
            close_delay,
            ready: BTreeMap::new(),
            has_lost_content: false,
            reservations: Reservations::default(),
            commits: DeferredCommits::default(),
            jobs: Vec::new(),
            contact: Contact::default(),
            files: BTreeMap::new(),
            kept_losses: KeptLosses::default(),
            stamp: 0,
            listed_under: None,
            places: BTreeMap::new(),
            addresses: BTreeMap::new(),
            without_copy: BTreeSet::new(),
            written: BTreeSet::new(),
            in_doubt_reads: 0,
            pace: HedgePolicy::default(),
            timers: Timers::default(),
            router: ReadRouter::new(Consistency::Strong, Duration::ZERO),
        };
        Self { port, memory: Rc::new(RefCell::new(memory)), oracle, cell, bug }
    }

    /// Adapts the timers to the round-trip time in a session reply.
    pub(super) fn learn_regions(&self, regions: Option<&pb::RegionMap>) {
        let Some(regions) = regions else { return };
        let (timers, mut memory) = (Timers::new(regions.rtt_max()), self.memory());
        memory.timers = timers;
        memory.leader_hint.set_timers(timers);
        memory.delegated_ops.set_timers(timers);
        memory.pace.set_timers(timers);
    }

    /// Whether a copy in doubt was read since the count was `in_doubt_reads`.
    pub(super) fn read_in_doubt_since(&self, in_doubt_reads: u64) -> bool {
        self.memory().in_doubt_reads != in_doubt_reads
    }

    /// Whether a scenario directs this client.
    pub(super) fn is_scripted(&self) -> bool {
        self.oracle.borrow().scripted
    }

    pub(super) fn memory(&self) -> RefMut<'_, Memory> {
        self.memory.borrow_mut()
    }

    pub(crate) fn session(&self) -> u64 {
        self.memory().session
    }

    /// How many sessions have expired under the process.
    pub(crate) fn sessions_lost(&self) -> u64 {
        self.memory().sessions_lost
    }

    /// Whether the masters were entitled to end its last lost session.
    pub(super) fn exceeded_reclaim_window(&self) -> bool {
        self.memory().lost_after >= crate::config::SESSION_RECLAIM
    }

    /// Returns the retry limit: unlimited, as on a default mount.
    pub(super) fn patience(&self) -> Duration {
        match self.bug {
            Some(Bug::GiveUpOnTimer) => SOFT_TIMEOUT,
            _ => Duration::from_millis(ClientConfig::RETRY_FOREVER),
        }
    }

    /// Whether its session has ended and is not yet replaced.
    pub(crate) fn is_renewing(&self) -> bool {
        self.memory().renewing
    }

    /// Returns when the current session began; the previous one had ended by then.
    pub(crate) fn renewed(&self) -> Duration {
        self.memory().renewed
    }

    /// How many pieces of a file it has begun to send.
    pub(crate) fn sent(&self, inode: InodeId) -> u64 {
        self.memory().sent.get(&inode).copied().unwrap_or(0)
    }

    /// Like `sent`, as of the end of the last lost session.
    pub(crate) fn sent_before_renewal(&self, inode: InodeId) -> u64 {
        self.memory().sent_before.get(&inode).copied().unwrap_or(0)
    }

    pub(super) fn stamp(&self) -> u64 {
        let mut memory = self.memory();
        memory.stamp += 1;
        memory.stamp
    }
}

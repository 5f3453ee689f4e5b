//! A simulated client process: the production session and file cores, and a runtime for their actions. It makes no
//! decisions, and uses futures and simulated ports in place of threads and sockets.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use mooseng_client::chunk::Located;
use mooseng_client::file::{
    At, Event, Explained, File, KeptLosses, Operation, Pace, Plan, ReadStep, Rules, Step, Told,
};
use mooseng_client::session::{
    Belief, Closed, HeldFiles, Kind, MetaCache, Next, OpenFiles, OwnChanges, Recalls, RequestIds, Retry,
};
use mooseng_client::{ClientConfig, ClientError};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ChunkId, ChunkIndex, ChunkVersion, FsError, InodeId, ServerId};

use super::letter::{Touch, Unsaved};
use crate::oracle::Oracle;
use crate::plant::Plant;
use crate::task::Port;

/// Retry limit of the injected soft-mount bug.
const SOFT_PATIENCE: Duration = Duration::from_secs(20);
/// Polling interval of waiting futures that are not woken earlier.
const LOOK: Duration = Duration::from_millis(10);

pub(crate) type Result<T> = std::result::Result<T, ClientError>;

/// The process's in-memory state.
#[derive(Debug)]
pub(super) struct Memory {
    pub(super) belief: Belief,
    ids: RequestIds,
    pub(super) session: u64,
    sessions_lost: u64,
    client_id: Vec<u8>,
    /// Counts of session timeouts noticed, and of subsequent reclaims or replacements.
    pub(super) lapses: u64,
    pub(super) renewals: u64,
    /// How long it had been out of touch when it last lost a session.
    lost_after: Duration,
    /// When the last lost session was replaced.
    renewed: Duration,
    /// Pieces sent per file, currently and as of the last session loss.
    pub(super) sent: BTreeMap<InodeId, u64>,
    sent_before: BTreeMap<InodeId, u64>,
    renewing: bool,
    pub(super) opens: OpenFiles,
    pub(super) cache: MetaCache,
    pub(super) recalls: Recalls,
    /// Closed files awaiting write-back, and pending acknowledgements with their masters.
    pub(super) held: HeldFiles<(u64, pb::AcknowledgeForgetRequest)>,
    /// Unsent delegated operations, and pending acknowledgements with their masters.
    pub(super) own: OwnChanges<(u64, pb::AcknowledgeForgetRequest)>,
    pub(super) unsaved: BTreeMap<InodeId, Unsaved>,
    pub(super) touch: Touch,
    files: BTreeMap<InodeId, File>,
    kept_losses: KeptLosses,
    stamp: u64,
    /// The leader hint's term, session and read-lease epoch under which the open files were reported.
    pub(super) told: Option<(u64, u64, u64)>,
    /// For an injected bug: the first locations received for a file's chunks.
    pub(super) places: BTreeMap<(InodeId, ChunkIndex), Vec<Located>>,
    /// For an injected bug: versions that have been written.
    pub(super) written: BTreeSet<(ChunkId, ChunkVersion)>,
    /// Addresses of the servers of its leases.
    pub(super) addresses: BTreeMap<ServerId, String>,
    /// Servers that reported having no copy. The masters may have deleted it after this client's session ended.
    pub(super) without_copy: BTreeSet<ServerId>,
    /// Reads of copies in doubt, as no other was left.
    pub(super) doubtful_reads: u64,
    /// Chunkserver latencies, and the servers that reads avoid.
    pub(super) pace: Pace,
}

/// The process. Clones share its state.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) port: Port,
    memory: Rc<RefCell<Memory>>,
    pub(super) oracle: Rc<RefCell<Oracle>>,
    /// The cell that it accesses.
    pub(super) cell: CellId,
    pub(super) plant: Option<Plant>,
}

/// The number in a master's address.
fn number_of(address: &str) -> u64 {
    address.strip_prefix('m').and_then(|digits| digits.parse().ok()).unwrap_or(1)
}

impl Process {
    pub(crate) fn new(
        port: Port,
        oracle: Rc<RefCell<Oracle>>,
        cell: CellId,
        masters: u64,
        plant: Option<Plant>,
    ) -> Self {
        let first = port.rng(|rng| rng.below(masters));
        let addresses: Vec<String> =
            (0..masters).map(|n| format!("m{}", (first + n) % masters + 1)).collect();
        let memory = Memory {
            belief: Belief::new(&addresses),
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
            opens: OpenFiles::default(),
            // Only read leases make cache entries valid.
            cache: MetaCache::new(Duration::ZERO),
            recalls: Recalls::default(),
            held: HeldFiles::new(port.rng(|rng| rng.ms(1, 1000))),
            own: OwnChanges::new(port.rng(|rng| rng.ms(1, 1000))),
            unsaved: BTreeMap::new(),
            touch: Touch::default(),
            files: BTreeMap::new(),
            kept_losses: KeptLosses::default(),
            stamp: 0,
            told: None,
            places: BTreeMap::new(),
            addresses: BTreeMap::new(),
            without_copy: BTreeSet::new(),
            written: BTreeSet::new(),
            doubtful_reads: 0,
            pace: Pace::default(),
        };
        Self { port, memory: Rc::new(RefCell::new(memory)), oracle, cell, plant }
    }

    /// Whether a copy in doubt was read since the count was `doubtful_reads`.
    pub(super) fn has_doubted_since(&self, doubtful_reads: u64) -> bool {
        self.memory().doubtful_reads != doubtful_reads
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
    pub(super) fn was_away_beyond_reclaim(&self) -> bool {
        self.memory().lost_after >= crate::world::SESSION_RECLAIM
    }

    /// Returns the retry limit: unlimited, as on a default mount.
    fn patience(&self) -> Duration {
        match self.plant {
            Some(Plant::GiveUpOnTimer) => SOFT_PATIENCE,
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

    /// A request that changes nothing.
    pub(crate) async fn query<R: Rpc>(
        &self,
        what: &'static str,
        make: impl Fn(u64) -> R,
    ) -> Result<R::Reply> {
        self.tell_changes().await?;
        self.query_now(what, make).await
    }

    /// Like `query`, without first sending pending delegated operations.
    pub(super) async fn query_now<R: Rpc>(
        &self,
        what: &'static str,
        make: impl Fn(u64) -> R,
    ) -> Result<R::Reply> {
        loop {
            let session = self.session();
            match self.tries_in(session, what, || make(session)).await {
                (Err(error), _) if error.is(FsError::SessionExpired) => {}
                (other, _) => return other,
            }
        }
    }

    /// Sends a modifying request; every attempt uses the same number.
    pub(crate) async fn change<R: Rpc>(
        &self,
        kind: Kind,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        self.tell_changes().await?;
        self.numbered(kind, what, make).await
    }

    /// Like `change`, without first sending pending delegated operations.
    pub(super) async fn numbered<R: Rpc>(
        &self,
        kind: Kind,
        what: &'static str,
        make: impl Fn(pb::RequestMeta) -> R,
    ) -> Result<R::Reply> {
        loop {
            let session = self.session();
            let number = RefCell::new(self.memory().ids.begin());
            let mut tries = RefCell::new(0u32);
            let meta = || {
                let mut number = number.borrow_mut();
                *tries.borrow_mut() += 1;
                if *tries.borrow() > 1 && self.plant == Some(Plant::FreshNumbers) {
                    self.memory().ids.end(*number);
                    *number = self.memory().ids.begin();
                }
                pb::RequestMeta { session, seq: *number, acked_below: self.memory().ids.acked_below() }
            };
            let (result, in_doubt) = self.tries_in(session, what, || make(meta())).await;
            *tries.get_mut() = 0;
            if self.session() == session {
                self.memory().ids.end(*number.borrow());
            }
            match result {
                Err(error) if error.is(FsError::SessionExpired) => {
                    if let Some(error) = kind.expired(what, in_doubt) {
                        return Err(error);
                    }
                }
                other => return other,
            }
        }
    }

    /// Tries a request under one session, which is reclaimed if it has lapsed.
    async fn tries_in<R: Rpc>(
        &self,
        session: u64,
        what: &'static str,
        make: impl Fn() -> R,
    ) -> (Result<R::Reply>, bool) {
        let mut in_doubt = false;
        loop {
            let renewals = self.memory().renewals;
            let (answer, is_in_doubt) = self.tries(what, &make).await;
            in_doubt |= is_in_doubt;
            if !answer.as_ref().is_err_and(|error| error.is(FsError::SessionExpired)) {
                return (answer, in_doubt);
            }
            if let Err(error) = self.renew(session, renewals).await {
                return (Err(error), in_doubt);
            }
            if self.session() != session {
                return (answer, in_doubt);
            }
        }
    }

    async fn tries<R: Rpc>(&self, what: &'static str, make: impl Fn() -> R) -> (Result<R::Reply>, bool) {
        let mut retry = Retry::new(what, self.port.now(), self.patience());
        loop {
            let believed = self.memory().belief.now();
            let master = number_of(&believed.leader);
            let timeout = self.port.rng(|rng| rng.ms(250, 700));
            let request = make();
            self.port.note(|| format!("to master {master}: {what}"));
            let error = match self.port.ask_master(master, &request, timeout).await {
                Ok(reply) => return (Ok(reply), retry.is_in_doubt()),
                Err(error) => error,
            };
            self.port.note(|| format!("{what}: {error}"));
            if matches!(error, CallError::Transport(_)) {
                self.port.hang_up(master);
            }
            let (now, random) = (self.port.now(), self.port.rng(|rng| rng.below(u64::MAX)));
            let (next, _) = retry.failed(&mut self.memory().belief, &believed, &error, false, now, random);
            match next {
                Next::Again => {}
                Next::Pause(time) | Next::Await(time) => self.port.sleep(time).await,
                Next::End(error) => return (Err(error), retry.is_in_doubt()),
            }
        }
    }

    /// Opens the first session, reclaims one that has lapsed, or replaces one that has ended; once, however many tasks notice.
    pub(crate) async fn renew(&self, expired: u64, renewals: u64) -> Result<()> {
        while self.memory().renewing {
            self.port.sleep(LOOK).await;
        }
        if self.session() != expired || self.memory().renewals != renewals {
            return Ok(());
        }
        self.memory().renewing = true;
        self.memory().lapses += u64::from(expired != 0);
        if self.plant == Some(Plant::NeverReclaim) {
            self.memory().client_id = self.port.rng(|rng| rng.bytes(16));
        }
        let client_id = self.memory().client_id.clone();
        let request = pb::OpenSessionRequest {
            client_id: client_id.into(),
            name: "client".into(),
            replaces: false,
            cell: self.cell.raw().into(),
            read_epoch: 0,
        };
        let (opened, _) = self.tries("open a session", || request.clone()).await;
        let mut memory = self.memory();
        memory.renewing = false;
        let opened = opened?;
        memory.renewals += 1;
        memory.told = None;
        if opened.session == expired {
            return Ok(());
        }
        memory.lost_after = memory.touch.silence(self.port.now());
        memory.sessions_lost += u64::from(expired != 0);
        memory.renewed = self.port.now();
        memory.sent_before = memory.sent.clone();
        memory.session = opened.session;
        memory.ids = RequestIds::default();
        Ok(())
    }

    /// Runs `what` on a file's core, after informing it of lapsed and lost sessions.
    pub(super) fn with<T>(&self, inode: InodeId, what: impl FnOnce(&mut File) -> T) -> T {
        let mut memory = self.memory();
        let (lapses, lost, stamp) = (memory.lapses, memory.sessions_lost, memory.stamp);
        let rules = Rules { patience: self.patience(), durable: true, parts_from: 1 };
        let seed = u32::try_from(stamp).unwrap_or(0);
        let Memory { files, kept_losses, .. } = &mut *memory;
        let file = files.entry(inode).or_insert_with(|| {
            let mut file = File::new(inode, rules, seed, lost);
            kept_losses.give_back(&mut file);
            file
        });
        if self.plant != Some(Plant::OutliveSession) {
            file.session_lapsed(lapses);
            file.session_lost(lost);
        }
        what(file)
    }

    /// Files that are known.
    pub(super) fn known(&self) -> Vec<InodeId> {
        self.memory().files.keys().copied().collect()
    }

    /// Runs an operation of a file to its end.
    pub(crate) async fn run<O: Operation>(&self, inode: InodeId, mut operation: O) -> Result<O::Output> {
        loop {
            let now = self.port.now();
            match self.with(inode, |file| operation.next(file, now)) {
                Step::Done(result) => {
                    self.with(inode, |file| operation.abandon(file));
                    return result;
                }
                Step::Wait(until) => {
                    let time = until.map_or(LOOK, |until| until.saturating_sub(now)).min(LOOK);
                    self.port.sleep(time.max(Duration::from_micros(100))).await;
                }
                Step::Do(action) => {
                    let asked = self.stamp();
                    self.port.note(|| format!("{inode} {asked}: {action:?}"));
                    let event = self.carry_out(inode, action).await;
                    self.port.note(|| format!("{inode} {asked}: {event:?}"));
                    if let Err(error) = self.happened(inode, event, asked) {
                        self.with(inode, |file| operation.abandon(file));
                        return Err(error);
                    }
                }
            }
        }
    }

    fn happened(&self, inode: InodeId, event: Event, asked: u64) -> Result<()> {
        let at = At { now: self.port.now(), asked, told: self.stamp() };
        self.with(inode, |file| file.happened(event, at))
    }

    /// Opens a file. Returns the handle through which write-back errors are reported.
    pub(crate) async fn open(&self, inode: InodeId) -> Result<Told> {
        let number = self.memory().opens.begin(inode);
        let asked = self.stamp();
        let opened =
            self.query("open", |session| pb::OpenRequest { session, inode: inode.raw(), number }).await;
        self.memory().opens.end(inode, opened.is_ok());
        let opened = opened?;
        let opened = mooseng_client::messages::opened(opened)?;
        let told = self.stamp();
        let now = self.port.now();
        let explained = self.with(inode, |file| {
            if self.plant != Some(Plant::OldAttributes) || file.seen().is_none() {
                file.learn_opened(opened, asked, told);
            }
            Explained::new(file, now)
        });
        self.run(inode, explained).await?;
        Ok(self.with(inode, |file| {
            file.opened(None);
            file.begin_told()
        }))
    }

    /// Starts creating an open file and returns its open number.
    pub(crate) fn begin_create(&self) -> u64 {
        self.memory().opens.begin_create()
    }

    /// Records the result of the create.
    pub(crate) fn end_create(&self, number: u64, made: Option<&pb::Attr>) {
        self.memory().opens.end_create(number, made.map(|attr| InodeId::from_raw(attr.inode)));
    }

    pub(crate) fn close(&self, inode: InodeId) {
        self.memory().opens.closed(inode);
    }

    /// Reports closed files to the masters, and drops those without remaining state.
    pub(super) async fn tell_closed(&self) -> Result<()> {
        let taken = {
            let memory = &mut *self.memory();
            let (cache, files) = (RefCell::new(&mut memory.cache), &memory.files);
            memory.opens.take_closed(|inode| {
                // The delegation is dropped before the check, so that later closes do not defer write-back.
                cache.borrow_mut().undelegate(inode);
                files.get(&inode).is_none_or(File::may_be_forgotten)
            })
        };
        let Some(Closed { inodes: closed, release }) = taken else { return Ok(()) };
        if let Some((number, told)) = release {
            let inodes: Vec<u64> = told.iter().map(|inode| inode.raw()).collect();
            self.query("release", |session| pb::ReleaseRequest { session, inodes: inodes.clone(), number })
                .await?;
        }
        for inode in closed {
            let memory = &mut *self.memory();
            if memory.opens.is_known(inode) || !memory.files.get(&inode).is_none_or(File::may_be_forgotten) {
                continue;
            }
            if let Some(mut file) = memory.files.remove(&inode) {
                memory.kept_losses.keep(&mut file);
            }
        }
        Ok(())
    }

    /// Reads as a program does.
    pub(crate) async fn read(&self, inode: InodeId, offset: u64, length: u64) -> Result<Vec<u8>> {
        self.look_again(inode).await;
        let plan = self.plan(inode, offset, length).await?;
        self.read_plan(inode, &plan).await
    }

    /// Refreshes a file's attributes if the masters reported a change by another client.
    async fn look_again(&self, inode: InodeId) {
        let changes = self.memory().opens.changes(inode);
        let (Some(changes), asked) = (changes, self.ask()) else { return };
        let told = self
            .query("getattr", |session| pb::GetAttrRequest { inode: inode.raw(), session, delegate: false })
            .await;
        let Ok(reply) = told else { return };
        self.learn(&reply, asked);
        if let Ok(attr) = mooseng_protocol::convert::attr(reply.attr) {
            let now = self.stamp();
            self.with(inode, |file| file.learn(attr, asked.stamp, now));
            let mut memory = self.memory();
            if memory.cache.attr(inode, self.port.now()).is_some_and(|known| known.is_leased()) {
                memory.opens.looked_at(inode, changes);
            }
        }
    }

    pub(super) async fn read_plan(&self, inode: InodeId, plan: &Plan) -> Result<Vec<u8>> {
        let mut base = Vec::new();
        for span in &plan.base {
            self.read_span(inode, span, &mut base).await?;
        }
        Ok(plan.finish(base.into()).to_vec())
    }

    pub(super) async fn plan(&self, inode: InodeId, offset: u64, length: u64) -> Result<Plan> {
        loop {
            let now = self.port.now();
            match self.with(inode, |file| file.read(offset, length, now)) {
                ReadStep::Ready(plan) => return Ok(plan),
                ReadStep::Wait(_) => self.port.sleep(LOOK).await,
                ReadStep::Do(action) => {
                    let asked = self.stamp();
                    let event = self.carry_out(inode, action).await;
                    self.happened(inode, event, asked)?;
                }
            }
        }
    }
}

//! A simulated master machine: the real core and the real log, on a disk that can lose power and a store that holds
//! only what was written to it.

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_master::core::{CoreConfig, DeskConfig, Effect, GroupConfig, Limits, MasterCore, Now};
use mooseng_master::group::{self, Peer, level_needed};
use mooseng_master::raft::log::{LogOpenError, LogOptions, Segments};
use mooseng_master::raft::{HardState, LogEntry, Persist};
use mooseng_meta::{
    Batch, Command, ContentCommand, Entry, Member, Membership, MemoryStore, MetaStore, RepairCommand,
};
use mooseng_protocol::token::TokenKey;
use mooseng_types::level::SUPPORTED;
use mooseng_types::{CellId, ChunkId, ChunkVersion, ClusterId, Levels, MasterId, ServerId, Tuning};

use crate::Happening;
use crate::clock::MachineClock;
use crate::disk::FusedDisk;
use crate::entropy::{Rng, SeededEntropy};
use crate::invariants::Appended;
use crate::plant::Plant;
use crate::rows::Rows;

pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);
pub(crate) const SECRET: [u8; 32] = [7; 32];
/// Small, so that a run rotates through many segments.
const SEGMENT_BYTES: u64 = 4 << 10;
const LOG_DIR: &str = "/log";
/// Short timeouts, so that briefly absent servers are sometimes declared lost.
pub(crate) const REPAIR: Limits = Limits {
    tuning: Tuning {
        repair_delay: Duration::from_millis(1200),
        quarantine: Duration::from_secs(2),
        session_reclaim: Duration::from_secs(1),
        ..Tuning::DEFAULT
    },
    patience_in_danger: Duration::from_millis(400),
    report_lag: Duration::from_millis(600),
    job_timeout: Duration::from_secs(3),
    fetches: 4,
    fetch_bytes: 64 << 20,
    verifications: 4,
    removals: 4,
    quarantine_unknown_s: 60,
};
const ELECTION: Duration = Duration::from_millis(250);
/// The goal: copies per chunk.
pub(crate) const COPIES: usize = 2;

/// A job of the log writer for one group. Jobs run in order.
#[derive(Debug)]
enum Work {
    Append(Persist),
    /// Replaces the store with a snapshot's, then restarts the log after the snapshot.
    Install(Arc<MemoryStore>, Persist),
    Purge {
        index: u64,
        term: u64,
    },
}

/// Number of full segments beyond which the oldest must be released.
const FULL_MAX: usize = 6;
/// The stores of a machine, by cell.
pub(crate) type Stores = BTreeMap<CellId, Rows>;

/// The master process.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) core: MasterCore,
    segments: Segments,
    waiting: VecDeque<(CellId, Work)>,
    writing: Vec<(CellId, Work)>,
    /// The entries of batches that are not durable yet, by batch number.
    appended: BTreeMap<CellId, VecDeque<(u64, Vec<Appended>)>>,
    flushing: BTreeMap<CellId, (Arc<dyn MetaStore>, Arc<Batch>)>,
    /// The stores of received snapshots.
    pub(crate) incoming: BTreeMap<CellId, Arc<MemoryStore>>,
    /// Whether the rows come from a snapshot and the log has not yet been restarted after it.
    switched: bool,
}

/// The machine.
#[derive(Debug)]
pub(crate) struct Master {
    pub(crate) number: u64,
    /// The member's incarnation: the number of times its disk was replaced.
    life: u32,
    pub(crate) clock: MachineClock,
    pub(crate) disk: FusedDisk,
    pub(crate) rows: Stores,
    /// Increases with every start, to distinguish events for an earlier process from events for this one.
    pub(crate) incarnation: u64,
    pub(crate) running: Option<Running>,
    pub(crate) rng: Rng,
    /// The format levels of the running release; the next process may have others.
    pub(crate) levels: Levels,
    /// Log writes that begin before this time are slow.
    pub(crate) stalled_until: Duration,
    /// How long a lapsed session is kept.
    pub(crate) session_reclaim: Duration,
    /// Whether the previous process ended between installing a snapshot's rows and restarting its log.
    cut: bool,
    /// Number of starts that have repaired that state.
    pub(crate) cuts_mended: u64,
    masters: u64,
    plant: Option<Plant>,
}

/// The outcome of a log write, which the runtime would act on immediately.
#[derive(Debug)]
pub(crate) enum Done {
    /// These entries are durable.
    Written(Vec<(CellId, Appended)>),
    /// The disk failed and the process has ended.
    Died,
}

/// The effects of a step of the core, other than disk work.
#[derive(Debug, Default)]
pub(crate) struct Performed {
    pub(crate) effects: Vec<Effect>,
    /// Whether the log writer must start.
    pub(crate) write: bool,
    /// The cells whose store writers must start.
    pub(crate) flush: Vec<CellId>,
    /// Whether a snapshot replaces the existing state.
    pub(crate) installs: bool,
}

/// The outcome of a start.
#[derive(Debug)]
pub(crate) enum Started {
    Running,
    /// The machine lost power during startup.
    Dark,
    /// The disk is full; the start must be retried.
    NoRoom,
    /// The disk has a format level that this release does not support.
    TooOld,
}

pub(crate) fn address(id: u64) -> String {
    format!("m{id}")
}

impl Master {
    /// Creates a machine with an empty disk or, if `founded`, as a member of a group of all masters.
    pub(crate) fn new(
        number: u64,
        masters: u64,
        cells: &[CellId],
        founded: bool,
        rng: &mut Rng,
        plant: Option<Plant>,
    ) -> Self {
        let rows = new_stores(cells);
        if founded {
            rows.values().for_each(|rows| found(rows, masters));
        }
        Self {
            number,
            life: 0,
            clock: MachineClock::new(rng),
            disk: new_disk(),
            rows,
            incarnation: 0,
            running: None,
            rng: rng.fork(),
            levels: SUPPORTED,
            stalled_until: Duration::ZERO,
            session_reclaim: REPAIR.tuning.session_reclaim,
            cut: false,
            cuts_mended: 0,
            masters,
            plant,
        }
    }

    /// Returns the member id: node number and incarnation.
    pub(crate) fn id(&self) -> MasterId {
        id_of(self.number, self.life)
    }

    /// Erases all of the machine's data. The process must not be running.
    pub(crate) fn wipe(&mut self) {
        self.life += 1;
        self.cut = false;
        self.disk = new_disk();
        let cells: Vec<CellId> = self.rows.keys().copied().collect();
        self.rows = new_stores(&cells);
    }

    fn config(&self) -> CoreConfig {
        let peer = |id| Peer { id, name: address(id), address: address(id) };
        CoreConfig {
            group: GroupConfig {
                id: self.id(),
                name: address(self.number),
                address: address(self.number),
                peers: (1..=self.masters).map(peer).collect(),
                heartbeat: Duration::from_millis(50),
                election: ELECTION,
                log_keep_bytes: 3 << 10,
                levels: self.levels,
                lost_group: false,
            },
            desk: DeskConfig {
                cluster: CLUSTER,
                copies: COPIES as _,
                session_timeout: Duration::from_millis(2500),
                repair: Limits {
                    tuning: Tuning { session_reclaim: self.session_reclaim, ..REPAIR.tuning },
                    ..REPAIR
                },
            },
        }
    }

    /// Starts a process of a release that supports these format levels. An error is an invariant violation: a power cut
    /// made the log unreadable.
    pub(crate) fn start(&mut self, time: Duration, levels: Levels) -> Result<Started, String> {
        self.incarnation += 1;
        self.levels = levels;
        let options = LogOptions {
            dir: PathBuf::from(LOG_DIR),
            segment_bytes: SEGMENT_BYTES,
            cluster: CLUSTER,
            master: self.id(),
        };
        let opened = Segments::open(Arc::new(self.disk.clone()), options);
        let (mut segments, mut recovered) = match opened {
            Ok(opened) => opened,
            Err(_) if self.disk.blown() => return Ok(Started::Dark),
            Err(LogOpenError::Io { source, .. }) if source.kind() == ErrorKind::StorageFull => {
                return Ok(Started::NoRoom);
            }
            Err(error) => return Err(format!("master {} cannot open its log: {error}", self.number)),
        };
        let mut groups = Vec::new();
        let mut now = self.clock.now(time).mono;
        let mut mended = false;
        for (cell, rows) in &self.rows {
            let failed = |error| format!("master {}: {error}", self.number);
            let mut recovered = recovered.remove(cell).unwrap_or_default();
            let begins = recovered.purged;
            let base = rows.open().map_err(failed)?.base();
            if let Err(error) = segments.begin_behind(*cell, base, &mut recovered) {
                let full = error.kind() == ErrorKind::StorageFull;
                return Ok(if full && !self.disk.blown() { Started::NoRoom } else { Started::Dark });
            }
            mended |= recovered.purged != begins;
            match self.plant {
                Some(Plant::TruncateTail) => drop(recovered.entries.pop()),
                Some(Plant::ForgetAnswers) => rows.forget_answers(),
                Some(Plant::DoubleApply) => rows.go_back(&mut recovered),
                _ => {}
            }
            let state = match self.plant {
                Some(Plant::ReplaceAtOnce) if self.incarnation > 1 => rows.open_replaced(self.id()),
                _ => rows.open(),
            };
            let state = state.map_err(failed)?;
            if !levels.has(level_needed(&state, &recovered.entries)) {
                return Ok(Started::TooOld);
            }
            groups.push((state, recovered));
        }
        self.cuts_mended += u64::from(std::mem::take(&mut self.cut) && mended);
        if self.plant == Some(Plant::VoteAtOnce) {
            now = now.saturating_sub(4 * ELECTION);
        }
        let entropy: Arc<dyn Entropy> = SeededEntropy::door(self.rng.fork());
        let others = groups.split_off(1);
        let Some(root) = groups.pop() else { return Err(format!("master {} has no group", self.number)) };
        let core = MasterCore::new(&self.config(), TokenKey::new(&SECRET), root, others, now, &entropy);
        self.running = Some(Running {
            core,
            segments,
            waiting: VecDeque::new(),
            writing: Vec::new(),
            appended: BTreeMap::new(),
            flushing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            switched: false,
        });
        Ok(Started::Running)
    }

    /// Kills the process in the middle of any disk I/O. Returns whether it was running.
    pub(crate) fn stop(&mut self) -> bool {
        let Some(mut running) = self.running.take() else { return false };
        for (cell, (store, batch)) in std::mem::take(&mut running.flushing) {
            if let Some(rows) = self.rows.get_mut(&cell).filter(|_| self.rng.chance(500)) {
                rows.write(&*store, &batch);
            }
        }
        let operations = match self.rng.below(4) {
            0 => 0,
            1 => 1000,
            _ => self.rng.below(6),
        };
        self.disk.arm(operations);
        if !running.writing.is_empty() {
            // Data that has not reached the disk is lost; it was never acknowledged.
            drop(running.write(&mut self.rows, self.plant));
        }
        self.cut |= running.switched;
        self.disk.mend();
        true
    }

    /// Returns the index of the last entry whose rows are in a cell's store.
    pub(crate) fn store_index(&self, cell: CellId) -> u64 {
        let state = self.rows.get(&cell).and_then(|rows| rows.open().ok());
        state.map_or(0, |state| state.applied_index())
    }

    /// Returns the voters of each cell according to the stores, or `None` if the process is not running.
    pub(crate) fn stored_voters(&self) -> Option<Vec<Vec<MasterId>>> {
        self.running.as_ref()?;
        self.rows.values().map(|rows| Some(rows.open().ok()?.membership().voters())).collect()
    }

    /// Completes the pending write to a cell's store.
    pub(crate) fn flushed(&mut self, now: Now, cell: CellId) {
        let (Some(running), Some(rows)) = (self.running.as_mut(), self.rows.get_mut(&cell)) else { return };
        if let Some((store, batch)) = running.flushing.remove(&cell) {
            if self.plant == Some(Plant::StaleSnapshot) {
                rows.keep_older();
            }
            rows.write(&*store, &batch);
            if self.plant != Some(Plant::FlushBeforeWrite) {
                running.core.flushed(now, cell);
            }
        }
    }

    pub(crate) fn now(&self, time: Duration) -> Now {
        self.clock.now(time)
    }
}

impl Running {
    /// Takes the core's effects and handles those that concern the disks.
    pub(crate) fn perform(&mut self, now: Now, plant: Option<Plant>) -> Performed {
        let mut done = Performed::default();
        loop {
            let effects = self.core.take_effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                let Effect::Group(cell, effect) = effect else {
                    done.effects.push(effect);
                    continue;
                };
                match effect {
                    group::Effect::Persist(batch) => {
                        let number = batch.number;
                        let appended = batch.entries.iter().map(|entry| self.appended(cell, entry)).collect();
                        self.appended.entry(cell).or_default().push_back((number, appended));
                        let incoming = batch.snapshot.and_then(|_| self.incoming.remove(&cell));
                        done.installs |= incoming.is_some();
                        let work = match incoming {
                            Some(store) => Work::Install(store, batch),
                            None => Work::Append(batch),
                        };
                        self.waiting.push_back((cell, work));
                        if plant == Some(Plant::AckBeforeSync) {
                            self.core.persisted(cell, number);
                        }
                    }
                    group::Effect::Purge { index, term } => {
                        self.waiting.push_back((cell, Work::Purge { index, term }));
                    }
                    group::Effect::Flush(store, batch) => {
                        done.flush.push(cell);
                        self.flushing.insert(cell, (store, batch));
                        if plant == Some(Plant::FlushBeforeWrite) {
                            self.core.flushed(now, cell);
                        }
                    }
                    other => done.effects.push(Effect::Group(cell, other)),
                }
            }
        }
        if self.writing.is_empty() && !self.waiting.is_empty() {
            self.writing = self.waiting.drain(..).collect();
            done.write = true;
        }
        done
    }

    fn appended(&self, cell: CellId, entry: &LogEntry) -> Appended {
        let (index, term) = (entry.index, entry.term);
        let node = self.core.groups().get(cell).map(group::Group::node);
        let before = node.and_then(|node| node.term_of(index - 1)).filter(|term| *term > 0);
        let checksum = crc32c::crc32c(&entry.data);
        let command = Entry::decode(&entry.data).ok().map(|entry| entry.command);
        let (happening, reshapes) = match command {
            Some(Command::Repair(RepairCommand::Reshape { chunk, version, .. })) => {
                (Some(Happening::Reshape), Some((chunk, version)))
            }
            Some(Command::Content(ContentCommand::GrantParts { .. })) => (Some(Happening::Direct), None),
            _ => (None, None),
        };
        Appended { index, term, before, checksum, counts: command.and_then(counts), reshapes, happening }
    }

    /// Runs one round of the log writer. Returns the number of the last durable batch of each cell.
    fn write(&mut self, stores: &mut Stores, plant: Option<Plant>) -> std::io::Result<BTreeMap<CellId, u64>> {
        let (mut batches, mut purge, mut last) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        for (cell, work) in self.writing.drain(..) {
            match work {
                Work::Append(mut batch) => {
                    if plant == Some(Plant::ForgetVote) {
                        batch.hard_state = HardState::default();
                    }
                    last.insert(cell, batch.number);
                    batches.push((cell, batch));
                }
                Work::Install(snapshot, batch) => {
                    self.segments.append(&batches)?;
                    batches.clear();
                    stores.insert(cell, Rows::of(cell, snapshot));
                    self.switched = true;
                    last.insert(cell, batch.number);
                    batches.push((cell, batch));
                }
                Work::Purge { index, term } => drop(purge.insert(cell, (index, term))),
            }
        }
        self.segments.append(&batches)?;
        self.switched = false;
        self.segments.prepare()?;
        for (cell, (index, term)) in purge {
            self.segments.purge(cell, index, term)?;
        }
        Ok(last)
    }

    /// Completes the log writer's current round.
    pub(crate) fn written(&mut self, now: Now, stores: &mut Stores, plant: Option<Plant>) -> Done {
        let Ok(last) = self.write(stores, plant) else { return Done::Died };
        let mut durable = Vec::new();
        for (cell, number) in last {
            self.core.persisted(cell, number);
            let appended = self.appended.entry(cell).or_default();
            while let Some((_, entries)) = appended.pop_front_if(|(of, _)| *of <= number) {
                durable.extend(entries.into_iter().map(|entry| (cell, entry)));
            }
        }
        for (cell, index) in self.segments.holders(FULL_MAX) {
            self.core.let_go(now, cell, index);
        }
        Done::Written(durable)
    }
}

/// Returns the additional copy that a command records in a chunk's row, if any.
fn counts(command: Command) -> Option<(ServerId, ChunkId, ChunkVersion)> {
    match command {
        Command::Repair(RepairCommand::AddReplica { chunk, version, server }) => {
            Some((server, chunk, version))
        }
        _ => None,
    }
}

fn new_stores(cells: &[CellId]) -> Stores {
    cells.iter().map(|cell| (*cell, Rows::new(*cell))).collect()
}

fn id_of(number: u64, life: u32) -> MasterId {
    MasterId::new(u16::try_from(number).unwrap_or(u16::MAX), life)
}

fn new_disk() -> FusedDisk {
    let disk = FusedDisk::new(1 << 30);
    // Creating an empty directory in memory cannot fail.
    drop(mooseng_env::Disk::create_dir_all(&disk, &PathBuf::from(LOG_DIR)));
    disk
}

/// Writes the initial state of a group of all masters.
fn found(rows: &Rows, masters: u64) {
    let Ok(mut state) = rows.open() else { return };
    let member = |number| Member {
        id: id_of(number, 0),
        name: address(number),
        address: address(number),
        voter: true,
        wants_vote: true,
    };
    state.found(1, 1, Membership { epoch: 1, members: (1..=masters).map(member).collect() });
    if let Some(batch) = state.freeze() {
        rows.store().write(&batch);
    }
}

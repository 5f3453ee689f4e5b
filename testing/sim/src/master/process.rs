//! A running master process: the production core, and the log and store writers that perform its disk effects.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use mooseng_master::core::{Effect, MasterCore, Now};
use mooseng_master::group::{self};
use mooseng_master::raft::log::Segments;
use mooseng_master::raft::{HardState, LogEntry, Persist};
use mooseng_meta::{
    Batch, ClusterCommand, Command, ContentCommand, Entry, MemoryStore, MetaStore, RepairCommand,
};
use mooseng_types::{CellId, ChunkId, ChunkVersion, FormatVersion, ServerId};

use crate::bug::Bug;
use crate::counts::CountedEvent;
use crate::invariants::Appended;
use crate::rows::Rows;

/// A job of the log writer for one group. Jobs run in order.
#[derive(Debug)]
pub(super) enum Work {
    Append(Persist),
    /// Replaces the store with a snapshot's, then restarts the log after the snapshot.
    Install(Arc<MemoryStore>, Persist),
    Purge {
        index: u64,
        term: u64,
    },
    /// Empties the log of a closed store.
    Reset {
        is_final: bool,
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
    pub(super) segments: Segments,
    pub(super) waiting: VecDeque<(CellId, Work)>,
    pub(super) writing: Vec<(CellId, Work)>,
    /// The entries of batches that are not durable yet, by batch number.
    pub(super) appended: BTreeMap<CellId, VecDeque<(u64, Vec<Appended>)>>,
    pub(super) flushing: BTreeMap<CellId, (Arc<dyn MetaStore>, Arc<Batch>)>,
    /// The stores of received snapshots.
    pub(crate) incoming: BTreeMap<CellId, Arc<MemoryStore>>,
    /// Whether the rows come from a snapshot and the log has not yet been restarted after it.
    pub(super) switched: bool,
    /// The cells whose logs the writer's current round has emptied.
    pub(super) reset: Vec<CellId>,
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

impl Running {
    /// Takes the core's effects and handles those that concern the disks.
    pub(crate) fn perform(&mut self, now: Now, bug: Option<Bug>) -> Performed {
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
                        if bug == Some(Bug::AckBeforeSync) {
                            self.core.persisted(cell, number);
                        }
                    }
                    group::Effect::Purge { index, term } => {
                        self.waiting.push_back((cell, Work::Purge { index, term }));
                    }
                    group::Effect::Flush(store, batch) => {
                        done.flush.push(cell);
                        self.flushing.insert(cell, (store, batch));
                        if bug == Some(Bug::FlushBeforeWrite) {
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

    /// Returns the last term and vote that the log has of a cell.
    pub(crate) fn hard_state(&self, cell: CellId) -> HardState {
        self.segments.hard_state(cell)
    }

    /// Has the log writer empty a cell's log, after its pending work.
    pub(crate) fn reset_log(&mut self, cell: CellId, is_final: bool) {
        self.incoming.remove(&cell);
        self.waiting.push_back((cell, Work::Reset { is_final }));
    }

    fn appended(&self, cell: CellId, entry: &LogEntry) -> Appended {
        let (index, term) = (entry.index, entry.term);
        let node = self.core.groups().get(cell).map(group::Group::node);
        let before = node.and_then(|node| node.term_of(index - 1)).filter(|term| *term > 0);
        let checksum = crc32c::crc32c(&entry.data);
        let (stamp, command) =
            Entry::decode(&entry.data).ok().map(|entry| (entry.stamp, entry.command)).unzip();
        let format_version = self.core.groups().get(cell).map(|group| group.state().format_version());
        let stamp = stamp.filter(|_| format_version >= Some(FormatVersion::REGIONS));
        let adjusts_clock = matches!(command, Some(Command::Cluster(ClusterCommand::AdjustClock { .. })));
        let (counted_event, reshapes) = match command {
            Some(Command::Repair(RepairCommand::Reshape { chunk, version, .. })) => {
                (Some(CountedEvent::Reshape), Some((chunk, version)))
            }
            Some(Command::Content(ContentCommand::GrantParts { .. })) => (Some(CountedEvent::Direct), None),
            _ => (None, None),
        };
        let counts = command.and_then(counts);
        Appended { index, term, before, checksum, stamp, adjusts_clock, counts, reshapes, counted_event }
    }

    /// Runs one round of the log writer. Returns the number of the last durable batch of each cell.
    pub(super) fn write(
        &mut self,
        stores: &mut Stores,
        bug: Option<Bug>,
    ) -> std::io::Result<BTreeMap<CellId, u64>> {
        let (mut batches, mut purge, mut last) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        for (cell, work) in self.writing.drain(..) {
            match work {
                Work::Append(mut batch) => {
                    if bug == Some(Bug::ForgetVote) {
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
                Work::Reset { is_final } => {
                    self.segments.append(&batches)?;
                    batches.clear();
                    purge.remove(&cell);
                    self.segments.reset(cell, is_final)?;
                    self.reset.push(cell);
                }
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
    pub(crate) fn written(&mut self, now: Now, stores: &mut Stores, bug: Option<Bug>) -> Done {
        let Ok(last) = self.write(stores, bug) else { return Done::Died };
        let mut durable = Vec::new();
        for (cell, number) in last {
            self.core.persisted(cell, number);
            let appended = self.appended.entry(cell).or_default();
            while let Some((_, entries)) = appended.pop_front_if(|(of, _)| *of <= number) {
                durable.extend(entries.into_iter().map(|entry| (cell, entry)));
            }
        }
        for cell in std::mem::take(&mut self.reset) {
            self.appended.remove(&cell);
            self.core.store_closed(now, cell);
        }
        for (cell, index) in self.segments.holders(FULL_MAX) {
            self.core.release_log(now, cell, index);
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

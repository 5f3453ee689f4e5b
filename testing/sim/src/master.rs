//! A simulated master machine: the real core and the real log, on a disk that can lose power and a store that holds
//! only what was written to it.

mod process;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_master::core::{CoreConfig, GroupConfig, Limits, MasterCore, Now, ServiceConfig};
use mooseng_master::group::{Peer, required_version};
use mooseng_master::raft::log::{LogOpenError, LogOptions, Segments};
use mooseng_meta::{Member, Membership, MetaState, MetaStore as _};
use mooseng_protocol::token::TokenKey;
use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{CellId, FormatVersions, MasterId, Tuning};

use crate::bug::Bug;
use crate::clock::MachineClock;
use crate::config::{CLUSTER, SECRET};
use crate::disk::FusedDisk;
use crate::entropy::{Rng, SeededEntropy};
use crate::net::region_name;
use crate::rows::Rows;
use process::Stores;
pub(crate) use process::{Done, Performed, Running};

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

/// The machine.
#[derive(Debug)]
pub(crate) struct Master {
    pub(crate) number: u64,
    /// The member's incarnation: the number of times its disk was replaced.
    member_incarnation: u32,
    pub(crate) clock: MachineClock,
    pub(crate) disk: FusedDisk,
    pub(crate) rows: Stores,
    /// The cells whose stores are marked as out of service.
    pub(crate) closed: BTreeSet<CellId>,
    /// The cells of its configuration, whose stores a new disk has too.
    configured: Vec<CellId>,
    /// Increases with every start, to distinguish events for an earlier process from events for this one.
    pub(crate) incarnation: u64,
    pub(crate) running: Option<Running>,
    pub(crate) rng: Rng,
    /// The format versions of the running release; the next process may have others.
    pub(crate) levels: FormatVersions,
    /// Log writes that begin before this time are slow.
    pub(crate) stalled_until: Duration,
    /// How long a lapsed session is kept.
    pub(crate) session_reclaim: Duration,
    /// Whether the previous process ended between installing a snapshot's rows and restarting its log.
    install_interrupted: bool,
    /// Number of starts that have repaired that state.
    pub(crate) installs_repaired: u64,
    /// The region and the round-trip time in its configuration.
    region: &'static str,
    rtt_max: Duration,
    masters: u64,
    bug: Option<Bug>,
}

/// The outcome of a start.
#[derive(Debug)]
pub(crate) enum Started {
    Running,
    /// The machine lost power during startup.
    PowerLost,
    /// The disk is full; the start must be retried.
    NoSpace,
    /// The disk has a format version that this release does not support.
    TooOld,
}

pub(crate) fn address(id: u64) -> String {
    format!("m{id}")
}

impl Master {
    /// Creates a machine with an empty disk or, if `bootstrapped`, as a member of a group of all masters.
    pub(crate) fn new(
        number: u64,
        masters: u64,
        cells: &[CellId],
        bootstrapped: bool,
        rng: &mut Rng,
        bug: Option<Bug>,
    ) -> Self {
        let rows = new_stores(cells);
        if bootstrapped {
            rows.values().for_each(|rows| bootstrap(rows, masters));
        }
        Self {
            number,
            member_incarnation: 0,
            clock: MachineClock::new(rng),
            disk: new_disk(),
            rows,
            closed: BTreeSet::new(),
            configured: cells.to_vec(),
            incarnation: 0,
            running: None,
            rng: rng.fork(),
            levels: SUPPORTED,
            stalled_until: Duration::ZERO,
            session_reclaim: REPAIR.tuning.session_reclaim,
            install_interrupted: false,
            installs_repaired: 0,
            region: "",
            rtt_max: Duration::ZERO,
            masters,
            bug,
        }
    }

    /// Returns the member id: node number and incarnation.
    pub(crate) fn id(&self) -> MasterId {
        id_of(self.number, self.member_incarnation)
    }

    /// Configures the master for a stretched cluster.
    pub(crate) fn place(&mut self, region: usize, rtt_max: Duration) {
        let region = region + usize::from(self.bug == Some(Bug::MisplaceMasters));
        (self.region, self.rtt_max) = (region_name(region), rtt_max);
    }

    /// Erases all of the machine's data. The process must not be running.
    pub(crate) fn wipe(&mut self) {
        self.member_incarnation += 1;
        self.install_interrupted = false;
        self.disk = new_disk();
        self.rows = new_stores(&self.configured);
        self.closed.clear();
    }

    /// Replaces all of the machine's data by a backup of the root cell. The process must not be running.
    pub(crate) fn restore(&mut self, backup: Rows, term: u64) {
        let Ok(mut state) = backup.open() else { return };
        let group = Membership { epoch: state.membership().epoch + 1, ..state.membership().clone() };
        state.restore_backup(term, group);
        state.freeze().into_iter().for_each(|batch| backup.store().write(&batch));
        (self.disk, self.rows) = (new_disk(), Stores::from([(CellId::ROOT, backup)]));
    }

    fn config(&self) -> CoreConfig {
        let peer = |id| Peer { id, name: address(id), address: address(id) };
        CoreConfig {
            group: GroupConfig {
                region: self.region.into(),
                rtt_max: self.rtt_max,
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
            desk: ServiceConfig {
                cluster: CLUSTER,
                copies: COPIES as _,
                session_timeout: Duration::from_millis(2500) + 8 * self.rtt_max,
                repair: Limits {
                    tuning: Tuning { session_reclaim: self.session_reclaim, ..REPAIR.tuning },
                    report_lag: REPAIR.report_lag + 2 * self.rtt_max,
                    job_timeout: REPAIR.job_timeout + 16 * self.rtt_max,
                    ..REPAIR
                },
            },
        }
    }

    fn log_options(&self) -> LogOptions {
        LogOptions {
            dir: PathBuf::from(LOG_DIR),
            segment_bytes: SEGMENT_BYTES,
            cluster: CLUSTER,
            master: self.id(),
        }
    }

    /// Starts a process of a release that supports these format versions. An error is an invariant violation: a power cut
    /// made the log unreadable.
    pub(crate) fn start(&mut self, time: Duration, levels: FormatVersions) -> Result<Started, String> {
        self.incarnation += 1;
        self.levels = levels;
        let opened = Segments::open(Arc::new(self.disk.clone()), self.log_options());
        let (mut segments, mut recovered) = match opened {
            Ok(opened) => opened,
            Err(_) if self.disk.blown() => return Ok(Started::PowerLost),
            Err(LogOpenError::Io { source, .. }) if source.kind() == ErrorKind::StorageFull => {
                return Ok(Started::NoSpace);
            }
            Err(error) => return Err(format!("master {} cannot open its log: {error}", self.number)),
        };
        let mut groups = Vec::new();
        let mut now = self.clock.now(time).mono;
        let mut repaired = false;
        for (cell, rows) in &self.rows {
            let failed = |error| format!("master {}: {error}", self.number);
            let mut recovered = recovered.remove(cell).unwrap_or_default();
            let (begins, base) = (recovered.purged, rows.open().map_err(failed)?.base());
            let aligned = if self.closed.contains(cell) {
                let is_removed = |(root, _): &(MetaState, _)| root.cell_map().was_removed(*cell);
                segments.reset(*cell, groups.first().is_some_and(is_removed))
            } else {
                segments.align_with_store(*cell, base, &mut recovered).map(drop)
            };
            if let Err(error) = aligned {
                let full = error.kind() == ErrorKind::StorageFull;
                return Ok(if full && !self.disk.blown() { Started::NoSpace } else { Started::PowerLost });
            }
            if self.closed.contains(cell) {
                continue;
            }
            repaired |= recovered.purged != begins;
            rows.inject_at_start(self.bug, &mut recovered);
            let state = match self.bug {
                Some(Bug::ReplaceAtOnce) if self.incarnation > 1 => rows.open_replaced(self.id()),
                _ => rows.open(),
            };
            let state = state.map_err(failed)?;
            if !levels.has(required_version(&state, &recovered.entries)) {
                return Ok(Started::TooOld);
            }
            groups.push((state, recovered));
        }
        self.installs_repaired += u64::from(std::mem::take(&mut self.install_interrupted) && repaired);
        if self.bug == Some(Bug::VoteAtOnce) {
            now = now.saturating_sub(4 * ELECTION);
        }
        let entropy: Arc<dyn Entropy> = SeededEntropy::shared(self.rng.fork());
        let others = groups.split_off(1);
        let Some(root) = groups.pop() else { return Err(format!("master {} has no group", self.number)) };
        let mut core = MasterCore::new(&self.config(), TokenKey::new(&SECRET), root, others, now, &entropy);
        self.closed.iter().for_each(|cell| core.store_closed(self.clock.now(time), *cell));
        self.running = Some(Running {
            core,
            segments,
            waiting: VecDeque::new(),
            writing: Vec::new(),
            appended: BTreeMap::new(),
            flushing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            switched: false,
            reset: Vec::new(),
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
            drop(running.write(&mut self.rows, self.bug));
        }
        self.install_interrupted |= running.switched;
        self.disk.disarm();
        true
    }

    /// Cuts the power. Nothing that was unsynced or still being written survives.
    pub(crate) fn lose_power(&mut self) {
        self.running = None;
        self.disk.power_cut(&mut self.rng, 0);
    }

    /// Returns the index of the last entry whose rows are in a cell's store.
    pub(crate) fn store_index(&self, cell: CellId) -> u64 {
        let state = self.rows.get(&cell).and_then(|rows| rows.open().ok());
        state.map_or(0, |state| state.applied_index())
    }

    /// Returns the stored voters of each cell that has no region, or `None` if the process is not running.
    pub(crate) fn stored_voters(&self) -> Option<Vec<Vec<MasterId>>> {
        self.running.as_ref()?;
        let in_service = self.rows.iter().filter(|(cell, _)| !self.closed.contains(cell));
        let states: Vec<_> = in_service.map(|(_, rows)| rows.open().ok()).collect::<Option<_>>()?;
        Some(
            states
                .iter()
                .filter(|it| it.cells().home_region().is_empty())
                .map(|it| it.membership().voters())
                .collect(),
        )
    }

    /// Completes the pending write to a cell's store.
    pub(crate) fn flushed(&mut self, now: Now, cell: CellId) {
        let (Some(running), Some(rows)) = (self.running.as_mut(), self.rows.get_mut(&cell)) else { return };
        if let Some((store, batch)) = running.flushing.remove(&cell) {
            if self.bug == Some(Bug::StaleSnapshot) {
                rows.keep_older();
            }
            match self.bug {
                Some(Bug::LoseDegradedState) => rows.write_unless_degraded(&*store, &batch),
                _ => rows.write(&*store, &batch),
            }
            if self.bug != Some(Bug::FlushBeforeWrite) {
                running.core.flushed(now, cell);
            }
        }
    }

    pub(crate) fn now(&self, time: Duration) -> Now {
        self.clock.now(time)
    }
}

fn new_stores(cells: &[CellId]) -> Stores {
    cells.iter().map(|cell| (*cell, Rows::new(*cell))).collect()
}

fn id_of(number: u64, incarnation: u32) -> MasterId {
    MasterId::new(u16::try_from(number).unwrap_or(u16::MAX), incarnation)
}

fn new_disk() -> FusedDisk {
    let disk = FusedDisk::new(1 << 30);
    // Creating an empty directory in memory cannot fail.
    drop(mooseng_env::Disk::create_dir_all(&disk, &PathBuf::from(LOG_DIR)));
    disk
}

/// Writes the initial state of a group of all masters.
fn bootstrap(rows: &Rows, masters: u64) {
    let Ok(mut state) = rows.open() else { return };
    let member = |number| Member {
        id: id_of(number, 0),
        name: address(number),
        address: address(number),
        voter: true,
        wants_vote: true,
    };
    state.bootstrap(1, 1, Membership { epoch: 1, members: (1..=masters).map(member).collect() });
    if let Some(batch) = state.freeze() {
        rows.store().write(&batch);
    }
}

//! Drives a primary with writers and its mirror, injects faults, and compares the two cells. Two members of a shared
//! directory take the same places; both then have writers.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use mooseng_meta::{MetaState, RoleState, Snapshots, Source};
use mooseng_types::{CellId, ChunkId};

use super::history::{self, History, Tree};
use super::status::{Answer, Status};
use crate::client::Step;
use crate::invariants::all_copies_exist;
use crate::net::{NodeAddr, REGIONS};
use crate::oracle::Oracle;
use crate::world::World;
use crate::world::scenario::driver::Driver;

/// The operator repeats its request at this interval.
const SLICE: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_secs(120);
/// The duration of random faults.
const FAULTS_FOR: Duration = Duration::from_secs(8);
/// The number of steps that a writer has queued at most.
const QUEUED: usize = 3;

/// The machine that a sweep crashes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Victim {
    /// 0 for the primary's side, and 1 for the mirror's.
    side: usize,
    is_master: bool,
}

impl Victim {
    pub(super) const ALL: [Self; 4] = [
        Self { side: 0, is_master: true },
        Self { side: 1, is_master: true },
        Self { side: 0, is_master: false },
        Self { side: 1, is_master: false },
    ];
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Faults {
    None,
    /// One crash, after this many steps.
    Crash {
        steps: usize,
        victim: Victim,
    },
    Random,
}

/// The replicated state of rounds and promotions in a cell. Each change of it is a step.
type Progress = (RoleState, Snapshots, Vec<(CellId, Source)>, (usize, usize));

pub(super) struct Pair<'a, 'b> {
    pub(super) driver: &'a mut Driver<'b>,
    /// The primary and the mirror, each with its region.
    sides: [(CellId, usize); 2],
    /// Both cells must match it.
    pub(super) oracle: Rc<RefCell<Oracle>>,
    statuses: Vec<Status>,
    history: History,
    writers: Vec<usize>,
    /// The request to flush that the writers have answered, after which they write no more.
    flushed: Option<u64>,
    /// The remaining steps before a crash, and the victim's cell and region.
    crash: Option<(usize, (CellId, usize), bool)>,
    has_crashed: bool,
    random_until: Duration,
    /// The applied index and the progress of both cells, by region.
    seen: [(u64, Option<Progress>); 2],
}

impl<'a, 'b> Pair<'a, 'b> {
    /// Starts with a primary in region 0.
    pub(super) fn new(driver: &'a mut Driver<'b>, primary: CellId) -> Self {
        let oracle = Rc::new(RefCell::new(Oracle { scripted: true, ..Oracle::new() }));
        driver.world.oracles.insert(primary, Rc::clone(&oracle));
        Self {
            driver,
            sides: [(primary, 0), (primary, 1)],
            oracle,
            statuses: Vec::new(),
            history: History::default(),
            writers: Vec::new(),
            flushed: None,
            crash: None,
            has_crashed: false,
            random_until: Duration::ZERO,
            seen: Default::default(),
        }
    }

    pub(super) fn set_mirror(&mut self, mirror: CellId) {
        self.sides[1].0 = mirror;
        self.driver.world.oracles.insert(mirror, Rc::clone(&self.oracle));
        self.statuses = self.sides.map(|side| Status::watch(self.driver.world, side)).into();
    }

    pub(super) fn world(&mut self) -> &mut World {
        self.driver.world
    }

    /// Returns the primary and the mirror.
    pub(super) fn cells(&self) -> [CellId; 2] {
        self.sides.map(|(cell, _)| cell)
    }

    /// Returns the primary's region.
    pub(super) fn home(&self) -> usize {
        self.sides[0].1
    }

    /// Returns the chunkservers of a side.
    pub(super) fn servers(&self, side: usize) -> Vec<u32> {
        servers_in(self.driver.world, self.sides[side].1)
    }

    /// Returns the numbers of the writers in the primary's region.
    pub(super) fn home_writers(&self) -> [usize; 2] {
        [self.home(), self.home() + REGIONS]
    }

    /// Starts two writers in the primary's region, and one at the other member of a shared directory.
    pub(super) fn start_writers(&mut self) {
        (self.writers, self.flushed) = (self.home_writers().into(), None);
        self.home_writers().into_iter().for_each(|writer| self.start_at(writer, 0));
        if self.oracle.borrow().is_shared {
            self.writers.push(self.sides[1].1);
            self.start_at(self.sides[1].1, 1);
        }
    }

    /// Starts a scripted client of the primary, instead of the writers.
    pub(super) fn start_client(&mut self) -> usize {
        self.start_at(self.home(), 0);
        self.home()
    }

    fn start_at(&mut self, client: usize, side: usize) {
        self.driver.world.scripts.insert(client, Rc::default());
        self.driver.world.start_client_in(client, self.sides[side].0);
    }

    /// Runs until a client has completed its steps and these.
    pub(super) fn perform(&mut self, client: usize, steps: impl IntoIterator<Item = Step>) {
        self.driver.start(client, steps);
        self.run_until("a client's steps", |_| {}, |world| world.scripts[&client].borrow().is_empty());
    }

    /// Lets the writers complete their steps, and kills them.
    pub(super) fn stop_writers(&mut self) {
        let writers = std::mem::take(&mut self.writers);
        let is_idle = |world: &World| world.scripts.values().all(|steps| steps.borrow().is_empty());
        self.run_until("the writers", |_| {}, is_idle);
        writers.into_iter().for_each(|writer| self.driver.world.end_client(writer));
    }

    /// Sets whether a writer that restarts may find its cell read-only.
    pub(super) fn allow_read_only(&mut self, is_allowed: bool) {
        self.oracle.borrow_mut().may_be_read_only = is_allowed;
    }

    pub(super) fn inject(&mut self, faults: Faults) {
        (self.crash, self.has_crashed) = (None, false);
        match faults {
            Faults::None => {}
            Faults::Crash { steps, victim } => {
                self.driver.world.note(format!("{victim:?} will crash after {steps} steps"));
                self.crash = Some((steps, self.sides[victim.side], victim.is_master));
            }
            Faults::Random => self.random_until = self.driver.world.time + FAULTS_FOR,
        }
    }

    /// Whether the last procedure had enough steps for its crash.
    pub(super) fn has_crashed(&self) -> bool {
        self.has_crashed
    }

    /// Lets this many milliseconds pass.
    pub(super) fn work(&mut self, ms: u64) {
        let until = self.driver.world.time + Duration::from_millis(ms);
        self.run_until("time to pass", |_| {}, |world| world.time >= until);
    }

    /// Runs the writers and the faults, and repeats `act`, until `done` holds.
    pub(super) fn run_until(&mut self, what: &str, act: impl Fn(&mut World), done: impl Fn(&World) -> bool) {
        let deadline = self.driver.world.time + TIMEOUT;
        while !self.driver.world.has_violation() && !done(self.driver.world) {
            if self.driver.world.time >= deadline {
                return self.report(format!("scenario: timed out waiting for {what}"));
            }
            if let Some(problem) = self.statuses.iter_mut().find_map(|it| it.check(self.driver.world)) {
                return self.report(problem);
            }
            act(self.driver.world);
            self.direct_writers();
            self.random_fault();
            let Self { driver, history, seen, crash, sides, .. } = self;
            let mut is_due = false;
            driver.world.advance(driver.world.time + SLICE, |world| {
                history.observe(world, sides[0].0);
                let steps =
                    sides.iter().filter(|(cell, region)| has_stepped(world, *cell, &mut seen[*region]));
                if let (1.., Some((left, ..))) = (steps.count(), &mut *crash) {
                    is_due = *left == 0;
                    *left = left.saturating_sub(1);
                }
                is_due || done(world)
            });
            if let Some((_, side, is_master)) = self.crash.take_if(|_| is_due) {
                self.crash_machine(side, is_master);
                self.has_crashed = true;
            }
        }
    }

    /// Keeps the writers busy. When the primary asks them to flush, they finish their steps and answer, as a mount does.
    fn direct_writers(&mut self) {
        let attempt =
            self.driver.world.state_of(self.sides[0].0).and_then(|state| state.role().flush_attempt());
        let request = attempt.filter(|_| attempt > self.flushed);
        self.flushed = self.flushed.max(attempt);
        for writer in self.writers.clone() {
            let queued = self.driver.world.scripts.get(&writer).map_or(0, |steps| steps.borrow().len());
            let work =
                (self.flushed.is_none() && queued < QUEUED).then_some([Step::AnyChange, Step::AnyChange]);
            let steps = work.into_iter().flatten().chain(request.map(Step::AnswerFlush));
            self.driver.start(writer, steps);
        }
    }

    fn random_fault(&mut self) {
        let world = &mut *self.driver.world;
        if world.time >= self.random_until || !world.rng.chance(250) {
            return;
        }
        let (side, span) = (usize::from(world.rng.chance(500)), world.rng.ms(100, 4000));
        match world.rng.below(4) {
            // A cut replaces an earlier one, and must not end an isolation.
            0 if !self.writers.is_empty() => world.cut_link(side, 1 - side, span),
            1 => {
                let is_master = world.rng.chance(500);
                self.crash_machine(self.sides[side], is_master);
            }
            _ => world.machine_fault(),
        }
    }

    fn crash_machine(&mut self, (cell, region): (CellId, usize), is_master: bool) {
        let world = &mut *self.driver.world;
        let power = world.rng.chance(500);
        if is_master {
            world.leader_of(cell).into_iter().for_each(|leader| world.crash_master(leader, power));
        } else {
            let servers = servers_in(world, region);
            world.rng.pick(&servers).into_iter().for_each(|index| world.crash_server(*index, power));
        }
    }

    /// Requires that the promoted mirror has a former state of the primary, and resets the oracle to that state. Returns
    /// the files that were lost.
    pub(super) fn roll_back(&mut self) -> Tree {
        let [old, new] = self.cells();
        self.run_until("both leaders", |_| {}, |world| [old, new].iter().all(|it| serves_reads(world, *it)));
        let trees = history::tree_of(self.driver.world, old).zip(history::tree_of(self.driver.world, new));
        let Some((old, promoted)) = trees.filter(|_| !self.driver.world.has_violation()) else {
            return Tree::new();
        };
        let writers = self.oracle.borrow_mut().private.split_off(self.history.first_writer);
        let at_cut = self.history.writers_at(&promoted, &writers);
        self.oracle.borrow_mut().private.extend(at_cut.clone().unwrap_or(writers));
        at_cut.err().into_iter().for_each(|problem| self.report(format!("mirror_is_a_cut: {problem}")));
        history::unshipped(old, &promoted)
    }

    pub(super) fn exchange_roles(&mut self) {
        self.sides.reverse();
    }

    /// Returns each source with its subscriber, and what is reported about that.
    fn links(&self) -> Vec<(CellId, CellId, Answer)> {
        let [primary, mirror] = self.cells();
        let subscribers =
            self.statuses.iter().filter(|it| it.cell == mirror || self.oracle.borrow().is_shared);
        subscribers
            .map(|it| (if it.cell == mirror { primary } else { mirror }, it.cell, Rc::clone(&it.answer)))
            .collect()
    }

    /// Requires equal trees if the reported recovery points are later than the last change.
    pub(super) fn check_recovery_points(&mut self, last_change: Duration) {
        let are_later =
            self.links().iter().all(|(.., answer)| answer.get().is_some_and(|it| it.time > last_change));
        let [one, other] =
            self.cells().map(|cell| history::tree_of(self.driver.world, cell).unwrap_or_default());
        if are_later && one != other {
            self.report(format!(
                "recovery_point_is_readable: it lacks {:#?}",
                history::differences(&one, &other)
            ));
        }
    }

    /// Has the next [`Self::settle`] read the files of all earlier writers too.
    pub(super) fn audit_everything_next(&mut self) {
        self.history.first_writer = 0;
    }

    /// Stops the writers and the faults, waits until the mirror equals the primary, and audits what was written last.
    pub(super) fn settle(&mut self) {
        (self.crash, self.random_until) = (None, Duration::ZERO);
        self.driver.world.stop_faults();
        self.stop_writers();
        let [primary, mirror] = self.cells();
        let links = self.links();
        self.run_until(
            "the mirror to catch up",
            |_| {},
            |world| links.iter().all(|it| is_current(world, it)),
        );
        if self.oracle.borrow().copies_may_be_missing {
            let has_copies = |world: &World, cell| {
                world.state_of(cell).is_some_and(|it| all_copies_exist(it, &world.copies_on_disk()))
            };
            self.run_until(
                "the lost copies",
                |_| {},
                |world| has_copies(world, primary) && has_copies(world, mirror),
            );
        }
        let world = &mut *self.driver.world;
        let trees = history::tree_of(world, primary).zip(history::tree_of(world, mirror));
        let Some((tree, mirrored)) = trees.filter(|_| !world.has_violation()) else { return };
        if tree != mirrored {
            return self.report(format!("mirror_converges: {:#?}", history::differences(&tree, &mirrored)));
        }
        let private = self.oracle.borrow().private[self.history.first_writer..].to_vec();
        for (cell, region) in self.sides {
            let recent =
                Rc::new(RefCell::new(Oracle { scripted: true, private: private.clone(), ..Oracle::new() }));
            world.audit_cell(cell, &recent, 2 * REGIONS + region);
            recent
                .take()
                .violations
                .into_iter()
                .for_each(|it| world.report_violation(format!("{cell}: {it}")));
        }
        self.history = History::starting_at(tree, self.oracle.borrow().private.len());
    }

    /// Requires that no snapshot or round has left chunks behind. The final audit finds any copies without rows.
    pub(super) fn finish(&mut self) {
        let cells = self.cells();
        let is_clean =
            |world: &World| cells.iter().all(|it| world.state_of(*it).is_some_and(|it| detached(it).0 == 0));
        self.run_until("the detached chunks to be deleted", |_| {}, is_clean);
        self.statuses.drain(..).for_each(|it| self.driver.world.end_task(it.task));
    }

    /// Reports a violation, unless it follows another.
    pub(super) fn report(&mut self, violation: String) {
        let world = &mut *self.driver.world;
        if world.has_violation() {
            return;
        }
        self.statuses.iter().for_each(|it| world.note(format!("{} reports {:?}", it.cell, it.answer.get())));
        for (cell, _) in self.sides {
            let state = world.state_of(cell).map(progress);
            world.note(format!("{cell}: {state:?}"));
        }
        world.describe();
        world.report_violation(violation);
    }
}

/// Whether a cell's leader has applied its whole log. A master that has restarted leads before that.
fn serves_reads(world: &World, cell: CellId) -> bool {
    world.masters.values().any(|master| {
        let group = master.running.as_ref().and_then(|it| it.core.groups().get(cell));
        group.is_some_and(|group| group.node().may_serve_reads(master.now(world.time).mono))
    })
}

fn servers_in(world: &World, region: usize) -> Vec<u32> {
    (0..world.shape.servers()).filter(|it| world.region_of(NodeAddr::Server(*it)) == region).collect()
}

/// Whether a subscriber has the present state of its source, and reports that as its recovery point.
fn is_current(world: &World, (source, subscriber, answer): &(CellId, CellId, Answer)) -> bool {
    let base = || Some(world.state_of(*source)?.cuts().snapshots().subscriber(*subscriber)?.base?.raw());
    answer.get().is_some_and(|it| Some(it.snapshot) == base())
        && has_acknowledged(world, *source, *subscriber)
}

/// Whether the mirror has acknowledged a round after which the primary has not changed.
pub(super) fn has_acknowledged(world: &World, primary: CellId, mirror: CellId) -> bool {
    let Some(state) = world.leader_of(primary).and(world.leader_of(mirror)).and(world.state_of(primary))
    else {
        return false;
    };
    let subscriber = state.cuts().snapshots().subscriber(mirror).filter(|it| it.open.is_none());
    subscriber.and_then(|it| it.base).is_some_and(|base| !state.cuts().has_changes_since(base))
}

/// Returns the number of a cell's detached chunks, and of those that are committed.
fn detached(state: &MetaState) -> (usize, usize) {
    let mut rows = state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX);
    rows.retain(|(_, row)| row.is_detached());
    (rows.len(), rows.iter().filter(|(_, row)| !row.is_uncommitted()).count())
}

fn progress(state: &MetaState) -> Progress {
    (state.role(), state.cuts().snapshots().clone(), state.imports().sources(), detached(state))
}

/// Whether a cell has taken a step since `seen`, which is updated.
fn has_stepped(world: &World, cell: CellId, seen: &mut (u64, Option<Progress>)) -> bool {
    let Some(state) = world.state_of(cell).filter(|state| state.applied_index() > seen.0) else {
        return false;
    };
    let mut now = progress(state);
    // The writers change the backlogs.
    now.1.snapshots.clear();
    std::mem::replace(seen, (state.applied_index(), Some(now))).1 != seen.1
}

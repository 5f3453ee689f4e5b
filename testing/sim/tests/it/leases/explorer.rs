//! Explores all schedules depth first, visiting no state twice.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use super::checker::Claim;
use super::operation::Op;
use super::world::{Actors, Choice, World};
use super::{Bounds, Bug};

/// Maximum number of idle waits while a program is blocked.
const WAITS_MAX: usize = 12;

/// After the first pause, a client's read leases have expired but the masters still wait for it. After the second, they
/// have stopped waiting and its session has ended.
const PAUSES_MS: [u32; 2] = [2200, 3300];

/// Search statistics.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stats {
    pub(super) states: usize,
    /// Complete schedules.
    pub(super) schedules: usize,
    /// The length of the longest schedule.
    pub(super) depth: usize,
    /// Distinct histories of the masters.
    pub(super) masters: usize,
}

pub(super) struct Explorer {
    actors: Actors,
    seen: HashSet<u64>,
    checked: HashMap<u64, bool>,
    path: Vec<Choice>,
    stats: Stats,
}

fn fingerprint(of: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

impl Explorer {
    pub(super) fn new(bug: Option<Bug>) -> Self {
        let (seen, checked) = (HashSet::new(), HashMap::new());
        Self { actors: Actors::new(bug), seen, checked, path: Vec::new(), stats: Stats::default() }
    }

    /// Explores every state within these bounds. An error describes a violation and the steps that led to it.
    pub(super) fn run(&mut self, bounds: Bounds) -> Result<Stats, String> {
        let world = self.begin(bounds);
        self.stats = Stats::default();
        self.seen.clear();
        self.path.clear();
        let masters = self.actors.master.count();
        let result = self.explore(&world, bounds, 0);
        self.stats.masters = self.actors.master.count() - masters;
        let path = std::mem::take(&mut self.path);
        result.map(|()| self.stats).map_err(|broken| format!("{broken}\n{}", self.describe(bounds, &path)))
    }

    /// Describes the steps and messages of a path.
    fn describe(&mut self, bounds: Bounds, path: &[Choice]) -> String {
        let mut world = self.begin(bounds);
        let mut text = format!("within {bounds:?}:\n");
        for choice in path {
            let before = world.clone();
            world.step(&mut self.actors, *choice);
            text += &format!("  {choice:?}{}\n", world.sent_since(&before));
        }
        text
    }

    /// Builds the initial state: each client has one directory delegated to it, or both have both directories cached.
    /// The first directory contains a file.
    fn begin(&mut self, bounds: Bounds) -> World {
        let mut world = World::new(bounds.is_prompt);
        for client in 0..2 {
            self.quiesce(&mut world, &[Choice::Renew(client)]);
        }
        let first =
            [(0, Op::List(0)), (1, Op::List(1)), (0, Op::Create(0)), (1, Op::Create(1)), (1, Op::Unlink(1))];
        for (client, op) in first {
            self.quiesce(&mut world, &[Choice::Begin(client, op)]);
        }
        for _ in 0..if bounds.are_both_known { 2 } else { 0 } {
            self.quiesce(&mut world, &[Choice::Wait]);
            for (client, op) in (0..2).flat_map(|client| Op::queries().map(move |op| (client, op))) {
                self.quiesce(&mut world, &[Choice::Begin(client, op)]);
            }
        }
        world.reset_change_log(&self.actors);
        world
    }

    /// Applies these steps and all that follow from them.
    fn quiesce(&mut self, world: &mut World, choices: &[Choice]) {
        choices.iter().for_each(|choice| world.step(&mut self.actors, *choice));
        while let Some(choice) = world.moves(&self.actors).first().copied() {
            world.step(&mut self.actors, choice);
        }
    }

    fn explore(&mut self, world: &World, bounds: Bounds, waits: usize) -> Result<(), String> {
        if !self.seen.insert(fingerprint(&(world, bounds))) {
            return Ok(());
        }
        self.stats.states += 1;
        self.stats.depth = self.stats.depth.max(self.path.len());
        self.check(world)?;
        if waits > WAITS_MAX {
            return Err("an operation never completes".to_owned());
        }
        let choices = self.choices(world, bounds);
        if choices.is_empty() {
            self.stats.schedules += 1;
        }
        for (choice, bounds) in choices {
            let mut next = world.clone();
            self.path.push(choice);
            next.step(&mut self.actors, choice);
            self.explore(&next, bounds, if choice == Choice::Wait { waits + 1 } else { waits })?;
            self.path.pop();
        }
        Ok(())
    }

    /// Returns the possible next steps, each with the remaining bounds.
    fn choices(&self, world: &World, bounds: Bounds) -> Vec<(Choice, Bounds)> {
        let moves = world.moves(&self.actors);
        let mut choices: Vec<(Choice, Bounds)> = moves.into_iter().map(|choice| (choice, bounds)).collect();
        let alive = || (0..2).filter(|client| !world.slots[*client].is_dead);
        for client in alive().filter(|client| world.slots[*client].busy.is_none()) {
            if let Some(left) = bounds.operations[client].checked_sub(1) {
                let mut after = bounds;
                after.operations[client] = left;
                let operations = bounds.scope.operations(client).into_iter();
                choices.extend(operations.map(|op| (Choice::Begin(client, op), after)));
            }
        }
        // A fault in a final state reveals nothing.
        if choices.is_empty() {
            return choices;
        }
        if let Some(pauses) = bounds.pauses.checked_sub(1) {
            choices.extend(PAUSES_MS.map(|ms| (Choice::Pause(ms), Bounds { pauses, ..bounds })));
        }
        if let Some(cuts) = bounds.cuts.checked_sub(1) {
            choices.extend(alive().map(|client| (Choice::Cut(client), Bounds { cuts, ..bounds })));
        }
        if let Some(crashes) = bounds.crashes.checked_sub(1) {
            choices.extend(alive().map(|client| (Choice::Crash(client), Bounds { crashes, ..bounds })));
        }
        if let Some(elections) = bounds.elections.checked_sub(1) {
            choices.push((Choice::Elect, Bounds { elections, ..bounds }));
        }
        choices
    }

    /// Checks every result so far, and every result that a client would serve from its cache.
    fn check(&mut self, world: &World) -> Result<(), String> {
        self.must_fit(world, world.result, "a program got a stale result")?;
        for client in (0..2).filter(|client| !world.slots[*client].is_dead) {
            let seen = self.actors.clients[client].seen(world.slots[client].at);
            for (op, answer) in &seen.cached {
                self.must_fit(
                    world,
                    Claim::Query(*op, *answer, world.ended()),
                    "a client would serve a stale cache entry",
                )?;
            }
        }
        if !world.is_busy() && world.moves(&self.actors).is_empty() {
            let namespace = world.namespace(&self.actors);
            self.must_fit(world, Claim::End(namespace), "the masters' state contradicts the replies")?;
        }
        Ok(())
    }

    fn must_fit(&mut self, world: &World, claim: Claim, broken: &str) -> Result<(), String> {
        let change_log = &world.change_log;
        let fits =
            *self.checked.entry(fingerprint(&(change_log, claim))).or_insert_with(|| change_log.fits(claim));
        if fits { Ok(()) } else { Err(format!("{broken}: {claim:?} in {change_log:?}")) }
    }
}

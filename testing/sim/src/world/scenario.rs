//! Directed scenarios: scripted workloads with faults that are triggered by conditions instead of by chance.
//!
//! A scenario drives the same cores and checks the same invariants as a random run, and ends with the same audit. The
//! seed decides only latencies, clocks and placement, so an injected bug shows by construction. `driver` has the
//! commands that scripts use; the other modules have the scripts, by subject.

mod cells;
mod chains;
mod consistency;
mod data;
mod driver;
mod fitness;
mod leases;
mod liveness;
mod locks;
mod masters;
mod mirrors;
mod quotas;
mod raft;
mod regions;
mod repair;
mod restores;
mod small_files;
mod tails;
mod trees;

use std::time::Duration;

use super::{Event, Outcome, Shape, World};
use crate::bug::Bug;
use driver::Driver;

/// The configured round-trip time of a stretched cluster.
const RTT_MAX: Duration = Duration::from_millis(100);

/// A named script for a cluster of some shape.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    name: &'static str,
    shape: Shape,
    script: fn(&mut Driver<'_>),
}

impl Scenario {
    const fn new(name: &'static str, shape: Shape, script: fn(&mut Driver<'_>)) -> Self {
        Self { name, shape, script }
    }

    /// Returns all scenarios.
    pub fn all() -> impl Iterator<Item = Self> {
        [
            masters::ALL,
            data::ALL,
            chains::ALL,
            leases::ALL,
            small_files::ALL,
            tails::ALL,
            locks::ALL,
            repair::ALL,
            liveness::ALL,
            regions::ALL,
            consistency::ALL,
            cells::ALL,
            mirrors::ALL,
            trees::ALL,
            quotas::ALL,
            restores::ALL,
            raft::ALL,
            fitness::ALL,
        ]
        .into_iter()
        .flatten()
        .copied()
    }

    /// Returns the scenario with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::all().find(|scenario| scenario.name == name)
    }

    /// Returns its command-line name.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.name
    }

    /// Returns the shape that determines its masters and chunkservers.
    #[must_use]
    pub fn shape(self) -> Shape {
        self.shape
    }

    /// Runs the scenario to the end, or to the first violation. A condition that never occurs is reported as a
    /// violation of `scenario`. With `detail`, the log has every request.
    #[must_use]
    pub fn run(self, seed: u64, bug: Option<Bug>, detail: bool) -> Outcome {
        let mut world = World::new(seed, self.shape, bug, true);
        world.detail = detail;
        if let Some(geography) = self.shape.geography() {
            world.place_machines(geography, RTT_MAX);
        }
        world.run(|world| {
            let mut driver = Driver { world };
            (self.script)(&mut driver);
            driver.finish();
        })
    }
}

/// The events that a scenario delays, and the filter that selects them.
#[derive(Debug)]
pub(super) struct Delayed {
    filter: fn(&Event) -> bool,
    events: Vec<Event>,
}

impl World {
    /// Returns the event, unless a scenario delays it.
    pub(super) fn unless_delayed(&mut self, event: Event) -> Option<Event> {
        match &mut self.delayed {
            Some(delayed) if (delayed.filter)(&event) => {
                delayed.events.push(event);
                None
            }
            _ => Some(event),
        }
    }
}

/// Runs a script that injects a bug itself, because the released enum `Bug` cannot grow. Every seed must violate one of
/// the invariants, and some seed the first.
#[cfg(test)]
fn assert_violates(shape: Shape, invariants: &[&str], script: fn(&mut Driver<'_>)) {
    let seeds = if std::env::var_os("MOOSENG_TEST_FULL").is_some_and(|it| it == "1") { 10 } else { 1 };
    let mut found = Vec::new();
    for seed in 1..=seeds {
        let violations = Scenario::new("with-bug", shape, script).run(seed, None, false).violations;
        let violated = invariants.iter().position(|name| violations.iter().any(|it| it.contains(name)));
        assert!(violated.is_some(), "seed {seed}: {violations:#?}");
        found.extend(violated);
    }
    assert!(found.contains(&0), "no seed violates {}", invariants[0]);
}

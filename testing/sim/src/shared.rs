//! Random histories of a shared directory (`docs/design/shared-directories.md`).
//!
//! Each member is a real `MetaState`, and each link runs the real `Publisher` and `Subscriber`. There is no Raft, client
//! or chunkserver: commands apply at once, and a map holds the bytes of the chunks.
//!
//! In reading order: `history` generates and shrinks the steps; `world` runs them; `changes` is the workload and `rounds`
//! the replication; `member` is one cell and `tree` what it shows; `model` is the oracle.

mod changes;
mod history;
mod member;
mod model;
mod rounds;
mod tree;
mod world;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::history::History;
use self::world::World;
use crate::{Bug, Counts, Outcome};

/// How often each kind of event occurred, by name.
pub type Coverage = BTreeMap<&'static str, u64>;

/// A broken invariant.
#[derive(Clone, Debug)]
struct Violation {
    invariant: &'static str,
    detail: String,
}

type Checked<T = ()> = Result<T, Violation>;

fn require(holds: bool, invariant: &'static str, detail: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation { invariant, detail: detail() }) }
}

/// Runs the history of a seed. With `detail`, a failing history is shrunk first, and the outcome has a log.
#[must_use]
pub fn run(seed: u64, bug: Option<Bug>, detail: bool) -> (Outcome, Coverage) {
    let mut history = History::generate(seed);
    if detail && let Err(first) = execute(&history, bug, false).1 {
        history.shrink(|it| execute(it, bug, false).1.is_err_and(|it| it.invariant == first.invariant));
    }
    let (world, result) = execute(&history, bug, detail);
    let mut trace = DefaultHasher::new();
    world.members.iter().for_each(|it| (it.state.applied_index(), it.state.digest()).hash(&mut trace));
    let outcome = Outcome {
        violations: result.err().map(|it| format!("{}: {}", it.invariant, it.detail)).into_iter().collect(),
        trace: trace.finish(),
        simulated: world.now,
        completed: world.coverage.get("change").copied().unwrap_or(0),
        counts: Counts::default(),
        log: world.log.unwrap_or_default(),
    };
    (outcome, world.coverage)
}

fn execute(history: &History, bug: Option<Bug>, has_log: bool) -> (World, Checked) {
    let mut world = World::new(history, bug, has_log);
    let result = catch_unwind(AssertUnwindSafe(|| world.run(history))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<&str>().map(ToString::to_string);
        let detail = text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default();
        Err(Violation { invariant: "no_panic", detail })
    });
    (world, result)
}

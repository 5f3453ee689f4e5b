//! Model-checks all schedules of a few operations by two clients on two directories, using the production cores for
//! read leases and delegated namespace operations.
//!
//! The search is exhaustive: [`explorer`] tries every possible step in every state and visits no state twice. The
//! masters' core runs unmodified ([`master`]), as do the clients' session cores ([`client`]). After each step
//! [`checker`] checks every result, and every result that a client would serve from its cache. A failure is printed
//! step by step and is reproducible.
//!
//! Not covered: content and open files, hard links, nested directories, the kernel's cache, and a deposed leader that
//! still acts as leader. Replies reach a client in order; invalidations may arrive earlier or later.
//!
//! The default bounds take about a minute. `MOOSENG_SCHEDULES=all` combines all operations on both directories with
//! each fault, which takes far longer and several gigabytes of memory.
#![expect(clippy::unwrap_used, reason = "a test's panic is its verdict")]

mod actor;
mod checker;
mod client;
mod explorer;
mod master;
mod operation;
mod world;

use std::time::Duration;

use mooseng_types::{InodeId, TimeNs};

use self::explorer::Explorer;
use self::operation::Scope;

const DIRECTORIES: [InodeId; 2] = [InodeId::from_raw(2), InodeId::from_raw(3)];
/// The one name that each directory may contain.
const NAME: &[u8] = b"f";
const FIRST_MODE: u16 = 0o700;
/// The mode that each client sets. Neither includes all permissions of the other.
const MODES: [u16; 2] = [0o750, 0o705];
const TERM: Duration = Duration::from_secs(2);

/// The bounds of a search.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Bounds {
    /// Whether both clients start with both directories cached.
    are_both_known: bool,
    /// Whether session renewals are answered immediately.
    is_prompt: bool,
    scope: Scope,
    /// Operations per client.
    operations: [u8; 2],
    pauses: u8,
    cuts: u8,
    elections: u8,
    crashes: u8,
}

/// An injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// A client acknowledges an invalidation but keeps serving the entry from its cache.
    AckWithoutInvalidating,
    /// A client uses its read leases after the masters report them expired.
    KeepExpired,
    /// A client does not report the directories that it has changed to a new leader.
    HideDelegation,
    /// A client sends its changes in the wrong order.
    FlushBackwards,
    /// A client applies a pushed change to the wrong name.
    PushMisplaced,
}

/// Returns the wall-clock time at `now` after the start.
fn wall(now: Duration) -> TimeNs {
    TimeNs::from_timespec(1_700_000_000, 0).plus_ms(u64::try_from(now.as_millis()).unwrap())
}

/// Explores all schedules within these bounds, for both initial cache states.
#[expect(clippy::print_stdout, reason = "the size of the search is useful output")]
fn explore(bug: Option<Bug>, bounds: Bounds) -> Result<(), String> {
    let is_long = std::env::var_os("MOOSENG_SCHEDULES").is_some_and(|value| value == "all");
    let scope = if is_long { Scope::All } else { bounds.scope };
    let mut explorer = Explorer::new(bug);
    for are_both_known in [false, true] {
        let bounds = Bounds { are_both_known, scope, ..bounds };
        let stats = explorer.run(bounds)?;
        println!("{bounds:?}: {stats:?}");
    }
    Ok(())
}

fn holds(bounds: Bounds) {
    explore(None, bounds).unwrap_or_else(|broken| panic!("{broken}"));
}

#[test]
fn concurrent_operations_are_linearizable() {
    holds(Bounds { operations: [1, 1], ..Bounds::default() });
    for operations in [[2, 1], [1, 2]] {
        holds(Bounds { operations, scope: Scope::First, ..Bounds::default() });
    }
}

#[test]
fn client_crash_loses_only_a_suffix_of_its_changes() {
    holds(Bounds { operations: [1, 1], crashes: 1, ..Bounds::default() });
    holds(Bounds { operations: [2, 1], scope: Scope::Few, is_prompt: true, crashes: 1, ..Bounds::default() });
}

#[test]
fn broken_connection_loses_no_change_or_ack() {
    holds(Bounds { operations: [1, 1], scope: Scope::First, is_prompt: true, cuts: 1, ..Bounds::default() });
}

#[test]
fn new_leader_serves_no_stale_result() {
    holds(Bounds {
        operations: [1, 1],
        scope: Scope::Few,
        is_prompt: true,
        elections: 1,
        ..Bounds::default()
    });
}

#[test]
fn paused_client_serves_no_stale_entry() {
    holds(Bounds { operations: [1, 1], scope: Scope::Few, is_prompt: true, pauses: 1, ..Bounds::default() });
}

/// Asserts that an injected bug causes the expected violation.
fn is_found(bug: Bug, bounds: Bounds, broken: &str) {
    let found = explore(Some(bug), Bounds { scope: Scope::First, is_prompt: true, ..bounds });
    assert!(found.as_ref().is_err_and(|found| found.contains(broken)), "{bug:?}: {found:?}");
}

#[test]
fn ack_without_invalidation_is_detected() {
    let bounds = Bounds { operations: [1, 1], ..Bounds::default() };
    is_found(Bug::AckWithoutInvalidating, bounds, "a client would serve a stale cache entry");
}

#[test]
fn use_of_expired_lease_is_detected() {
    let bounds = Bounds { operations: [1, 1], pauses: 1, ..Bounds::default() };
    is_found(Bug::KeepExpired, bounds, "a client would serve a stale cache entry");
}

#[test]
fn unreported_delegation_is_detected() {
    let bounds = Bounds { operations: [1, 1], elections: 1, ..Bounds::default() };
    is_found(Bug::HideDelegation, bounds, "a program got a stale result");
}

#[test]
fn reordered_flush_is_detected() {
    let bounds = Bounds { operations: [2, 0], ..Bounds::default() };
    is_found(Bug::FlushBackwards, bounds, "the masters' state contradicts the replies");
}

#[test]
fn misapplied_push_is_detected() {
    let bounds = Bounds { operations: [1, 1], ..Bounds::default() };
    is_found(Bug::PushMisplaced, bounds, "a client would serve a stale cache entry");
}

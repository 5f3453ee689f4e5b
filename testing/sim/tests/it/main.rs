//! Simulations with fixed seeds: all invariants must hold, equal seeds must give equal runs, and every injected bug
//! must be found. By default each shape runs with a few seeds; `MOOSENG_TEST_FULL=1` runs many.

mod bugs;
mod delegated_ops;
mod determinism;
mod leases;
mod paths;
mod rebuild;
mod seeds;
mod shared_dirs;
mod worlds;

/// Whether to run all seeds and the deeper explorations.
fn is_full_run() -> bool {
    std::env::var_os("MOOSENG_TEST_FULL").is_some_and(|value| value == "1")
}

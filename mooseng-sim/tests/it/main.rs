//! Simulations with fixed seeds: all invariants must hold, equal seeds must give equal runs, and every injected bug
//! must be found.

mod bugs;
mod delegated_ops;
mod leases;
mod seeds;
mod worlds;

//! Simulations with fixed seeds: all invariants must hold, equal seeds must give equal runs, and every injected bug
//! must be found.

mod leases;
mod own_changes;
mod plants;
mod seeds;
mod worlds;

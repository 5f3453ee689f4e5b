//! Reed–Solomon coding: computes `m` parity shards for `k` data shards, and rebuilds lost shards from any `k` others.
//!
//! This crate contains only the arithmetic: no files, threads or chunks. The client and the chunkserver both use it.
//!
//! **The code is an on-disk format** and must never change: GF(2⁸) with the polynomial 0x11d, and the generator of
//! [`ErasureCoder`]. Golden vectors pin it (`tests/golden.rs`).

mod coder;
mod compat;
mod factor;
mod field;
mod kernel;
mod matrix;
mod sketch;
mod totals;

pub use coder::{CodingError, ErasureCoder};
pub use kernel::Kernel;
pub use sketch::{Agreement, Sketch, Sketcher, compare};
pub use totals::{computed_parity_bytes, rebuilt_data_bytes};

/// The maximum number of data shards.
pub const DATA_MAX: usize = 32;
/// The maximum number of parity shards.
pub const PARITY_MAX: usize = 16;

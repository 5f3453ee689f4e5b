//! Sketches: short linear digests of shards. The code is also linear, so the sketches of a stripe satisfy the same
//! parity equations as its shards. Shards on different servers can thus be verified without transferring them.
//!
//! A shard is cut into rows of 4 KiB, which are summed with a pseudo-random factor each. Each byte of the sketch is
//! then a sum of that sum's bytes, again with pseudo-random factors.
//!
//! Servers of different releases compare sketches, so the algorithm must never change. Golden values pin it.

use std::sync::LazyLock;

use crate::coder::{CodingError, check_count};
use crate::field::multiply;
use crate::kernel::{Kernel, OutputMode, Recipe};
use crate::matrix::Matrix;

/// Bytes that are summed as one row.
const ROW: usize = 4096;
const LENGTH: usize = 4;

/// Recipes that multiply a row by each non-zero factor.
static TIMES: LazyLock<Vec<Recipe>> =
    LazyLock::new(|| (1..=u8::MAX).map(|factor| Recipe::new(&[&[factor]])).collect());

/// The digest of a shard. Different shards collide with a probability of 1 in 2³².
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sketch(pub [u8; LENGTH]);

/// Computes the sketch of a shard that is read sequentially.
#[derive(Clone, Debug)]
pub struct Sketcher {
    kernel: Kernel,
    sum: Vec<u8>,
    rows: u64,
}

/// Whether the shards of a stripe are consistent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Agreement {
    /// All shards are consistent.
    All,
    /// All shards are consistent except the one with this zero-based index.
    AllBut(usize),
    /// The shards are inconsistent, and the wrong ones cannot be identified.
    None,
}

impl Default for Sketcher {
    fn default() -> Self {
        Self { kernel: Kernel::fastest(), sum: vec![0; ROW], rows: 0 }
    }
}

impl Sketcher {
    /// Adds the next bytes of the shard. Only the last call may end at an offset that is not a multiple of 4096.
    pub fn add(&mut self, bytes: &[u8]) {
        for row in bytes.chunks(ROW) {
            if let Some(times) = TIMES.get(scramble(self.rows) as usize % TIMES.len()) {
                times.compute(self.kernel, &[row], &mut [&mut self.sum[..row.len()]], OutputMode::Accumulate);
            }
            self.rows += 1;
        }
    }

    /// Returns the sketch of the added bytes. Trailing zeros do not change it.
    #[must_use]
    pub fn finish(&self) -> Sketch {
        let mut sketch = [0; LENGTH];
        for (at, sum) in (0..).zip(&self.sum) {
            let factors = scramble(!at).to_le_bytes();
            // No factor is 0, so that a change of a single byte is always detected.
            let products = factors.map(|factor| multiply(factor.max(1), *sum));
            for (byte, product) in sketch.iter_mut().zip(products) {
                *byte ^= product;
            }
        }
        Sketch(sketch)
    }
}

/// Checks a stripe for consistency, given the sketches of all `k` + `m` shards in order. With two or more parity
/// shards, a single wrong shard is identified. Two swapped data shards would look like one wrong parity shard; their
/// checksums distinguish that case.
pub fn compare(k: usize, m: usize, sketches: &[Sketch]) -> Result<Agreement, CodingError> {
    check_count(sketches.len(), k + m)?;
    let generator = Matrix::generator(k, m);
    let (data, parity) = sketches.split_at(k);
    let times = |factor: u8, sketch: [u8; LENGTH]| sketch.map(|byte| multiply(factor, byte));
    let add = |one: [u8; LENGTH], other: [u8; LENGTH]| std::array::from_fn(|at| one[at] ^ other[at]);
    // The syndrome of a parity shard is its sketch XOR the sketch that the data shards imply. It is zero if they agree.
    let syndrome = |(row, parity): (usize, &Sketch)| {
        generator
            .row(row)
            .iter()
            .zip(data)
            .fold(parity.0, |sum, (factor, data)| add(sum, times(*factor, data.0)))
    };
    let syndromes: Vec<[u8; LENGTH]> = (k..).zip(parity).map(syndrome).collect();
    let mismatched: Vec<usize> = (0..m).filter(|row| syndromes[*row] != [0; LENGTH]).collect();
    Ok(match mismatched[..] {
        [] => Agreement::All,
        _ if m < 2 => Agreement::None,
        // A wrong data shard would show in every syndrome, so a single mismatch is the parity shard's own fault.
        [row] => Agreement::AllBut(k + row),
        // Parity shard 0 is the plain sum, so its syndrome equals the error of a wrong data shard.
        _ => {
            let explains = |shard: &usize| {
                (0..m).all(|row| syndromes[row] == times(generator.row(k + row)[*shard], syndromes[0]))
            };
            (0..k).find(explains).map_or(Agreement::None, Agreement::AllBut)
        }
    })
}

/// Maps each number to a distinct pseudo-random one (the finalizer of SplitMix64).
fn scramble(number: u64) -> u64 {
    let mixed = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

#[cfg(test)]
mod tests;

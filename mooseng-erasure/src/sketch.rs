//! A few bytes that stand for a part. The code is linear and so is a sketch: the sketches of a stripe's parts go together exactly as the
//! parts do. So parts on different servers are compared, and none is sent.
//!
//! Servers of different releases compare theirs: how a sketch is made can never change. Golden values hold it.

use std::sync::LazyLock;

use crate::coder::{CodingError, all_there};
use crate::field::multiply;
use crate::kernel::{Kernel, Onto, Recipe};
use crate::matrix::Matrix;

/// Bytes that are added up as one row.
const ROW: usize = 4096;
const LENGTH: usize = 4;

/// To multiply a row by each factor but 0.
static TIMES: LazyLock<Vec<Recipe>> =
    LazyLock::new(|| (1..=u8::MAX).map(|factor| Recipe::new(&[&[factor]])).collect());

/// What stands for a part. Parts that differ have the same one once in 2³² times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sketch(pub [u8; LENGTH]);

/// A sketch that is being made, of a part that is read from its start to its end.
#[derive(Clone, Debug)]
pub struct Sketcher {
    kernel: Kernel,
    sum: Vec<u8>,
    rows: u64,
}

/// Whether the parts of a stripe go together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Agreement {
    /// All of them do.
    All,
    /// All but this one, counted from 0.
    AllBut(usize),
    /// They do not, and nothing tells which of them are wrong.
    None,
}

impl Default for Sketcher {
    fn default() -> Self {
        Self { kernel: Kernel::fastest(), sum: vec![0; ROW], rows: 0 }
    }
}

impl Sketcher {
    /// Adds the next bytes of the part. Only the last ones may end elsewhere than at a multiple of 4096 bytes.
    pub fn add(&mut self, bytes: &[u8]) {
        for row in bytes.chunks(ROW) {
            if let Some(times) = TIMES.get(scramble(self.rows) as usize % TIMES.len()) {
                times.make(self.kernel, &[row], &mut [&mut self.sum[..row.len()]], Onto::Outputs);
            }
            self.rows += 1;
        }
    }

    /// The sketch of what was added. Zeros at the end of a part do not change it.
    #[must_use]
    pub fn finish(&self) -> Sketch {
        let mut sketch = [0; LENGTH];
        for (at, sum) in (0..).zip(&self.sum) {
            let factors = scramble(!at).to_le_bytes();
            // No factor is 0, so that a single byte always counts.
            let products = factors.map(|factor| multiply(factor.max(1), *sum));
            sketch.iter_mut().zip(products).for_each(|(byte, product)| *byte ^= product);
        }
        Sketch(sketch)
    }
}

/// Whether the parts go together whose sketches these are: all parts of `k` + `m`, in order. With two parity parts or more, a single wrong
/// part is known by that. Two data parts in each other's place would look like one wrong parity part; their checksums tell them apart.
pub fn compare(k: usize, m: usize, sketches: &[Sketch]) -> Result<Agreement, CodingError> {
    all_there(sketches.len(), k + m)?;
    let generator = Matrix::generator(k, m);
    let (data, parity) = sketches.split_at(k);
    let times = |factor: u8, sketch: [u8; LENGTH]| sketch.map(|byte| multiply(factor, byte));
    let add = |one: [u8; LENGTH], other: [u8; LENGTH]| std::array::from_fn(|at| one[at] ^ other[at]);
    // What each parity part is too much by.
    let excess = |(row, parity): (usize, &Sketch)| {
        generator
            .row(row)
            .iter()
            .zip(data)
            .fold(parity.0, |sum, (factor, data)| add(sum, times(*factor, data.0)))
    };
    let excess: Vec<[u8; LENGTH]> = (k..).zip(parity).map(excess).collect();
    let wrong: Vec<usize> = (0..m).filter(|row| excess[*row] != [0; LENGTH]).collect();
    Ok(match wrong[..] {
        [] => Agreement::All,
        _ if m < 2 => Agreement::None,
        [row] => Agreement::AllBut(k + row),
        // Parity part 0 is the plain sum: it has too much what a wrong data part has too much.
        _ => {
            let explains = |part: &usize| {
                (0..m).all(|row| excess[row] == times(generator.row(k + row)[*part], excess[0]))
            };
            (0..k).find(explains).map_or(Agreement::None, Agreement::AllBut)
        }
    })
}

/// Another number for each, without a pattern (the finalizer of SplitMix64).
fn scramble(number: u64) -> u64 {
    let mixed = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

#[cfg(test)]
mod tests;

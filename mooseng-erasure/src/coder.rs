//! Operations on shards: encode, rebuild, verify and update parity.

use std::sync::{Arc, OnceLock};

use quick_cache::sync::Cache;

use crate::kernel::{Kernel, OutputMode, Recipe};
use crate::matrix::Matrix;
use crate::{DATA_MAX, PARITY_MAX, totals};

/// The number of cached decoding recipes: more than exist for 4+2, and enough for those in use at one time.
const RECIPES_MAX: usize = 256;
/// Bytes of each shard that are compared at once.
const COMPARED: usize = 16 << 10;

/// A coding error: either the caller's mistake, or too many shards are lost.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CodingError {
    /// The numbers of data and parity shards are unsupported.
    #[error("unsupported code with {k} data and {m} parity shards: the limits are 1 to 32 and 0 to 16")]
    Shape {
        /// The number of data shards.
        k: usize,
        /// The number of parity shards.
        m: usize,
    },
    /// A call that needs all shards was given too few or too many.
    #[error("got {given} shards, need {needed}")]
    Count {
        /// The number of shards given.
        given: usize,
        /// The number of shards required.
        needed: usize,
    },
    /// A shard index is out of range or repeated.
    #[error("shard {index} is out of range or duplicated")]
    Index {
        /// The zero-based index.
        index: usize,
    },
    /// The shards have different lengths.
    #[error("shards have different lengths")]
    Length,
}

/// A code with `k` data shards and `m` parity shards. Shards are numbered from 0, data first.
///
/// Parity shard `r` is the sum of all data shards `c`, each times (k ⊕ c) / ((k + r) ⊕ c): a Cauchy matrix with columns
/// scaled so that parity shard 0 is plain XOR. Any `k` shards suffice to rebuild all others.
#[derive(Debug)]
pub struct ErasureCoder {
    k: usize,
    m: usize,
    kernel: Kernel,
    generator: Matrix,
    parity: Recipe,
    /// Decoding recipes, keyed by the bitmaps of available and wanted shards.
    lost: Cache<(u64, u64), Arc<Recipe>>,
}

impl ErasureCoder {
    /// Creates a coder that uses the fastest kernel on this machine.
    pub fn new(k: usize, m: usize) -> Result<Self, CodingError> {
        Self::with_kernel(k, m, Kernel::fastest())
    }

    /// Returns the process-wide coder for this shape, so that each inverse matrix is computed once.
    pub fn shared(k: usize, m: usize) -> Result<&'static Self, CodingError> {
        static CODERS: [[OnceLock<Box<ErasureCoder>>; PARITY_MAX + 1]; DATA_MAX + 1] =
            [const { [const { OnceLock::new() }; PARITY_MAX + 1] }; DATA_MAX + 1];
        let slot = CODERS.get(k).and_then(|row| row.get(m)).ok_or(CodingError::Shape { k, m })?;
        if let Some(coder) = slot.get() {
            return Ok(coder);
        }
        let coder = Self::new(k, m)?;
        Ok(slot.get_or_init(|| Box::new(coder)))
    }

    /// Creates a coder with the given kernel, or the scalar kernel if this machine does not support it.
    pub fn with_kernel(k: usize, m: usize, kernel: Kernel) -> Result<Self, CodingError> {
        if !(1..=DATA_MAX).contains(&k) || m > PARITY_MAX {
            return Err(CodingError::Shape { k, m });
        }
        let kernel = if kernel.is_supported() { kernel } else { Kernel::Scalar };
        let generator = Matrix::generator(k, m);
        let rows: Vec<_> = (k..k + m).map(|row| generator.row(row)).collect();
        let parity = Recipe::new(&rows);
        Ok(Self { k, m, kernel, generator, parity, lost: Cache::new(RECIPES_MAX) })
    }

    /// Returns the number of data shards.
    #[must_use]
    pub fn k(&self) -> usize {
        self.k
    }

    /// Returns the number of parity shards.
    #[must_use]
    pub fn m(&self) -> usize {
        self.m
    }

    /// Computes all parity shards from all data shards.
    pub fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<(), CodingError> {
        check_count(data.len(), self.k)?;
        check_count(parity.len(), self.m)?;
        common_length(data.iter().map(|shard| shard.len()).chain(parity.iter().map(|shard| shard.len())))?;
        // The process-wide totals count computed bytes of data shards, here none, and of parity shards.
        totals::count(0, parity.iter().map(|shard| shard.len()).sum());
        self.parity.compute(self.kernel, data, parity, OutputMode::Overwrite);
        Ok(())
    }

    /// Rebuilds the `wanted` data or parity shards from `k` or more available ones, of which it uses the first `k`.
    pub fn rebuild(
        &self,
        available: &[(usize, &[u8])],
        wanted: &mut [(usize, &mut [u8])],
    ) -> Result<(), CodingError> {
        let available =
            available.get(..self.k).ok_or(CodingError::Count { given: available.len(), needed: self.k })?;
        let known = self.bits(available.iter().map(|(index, _)| *index))?;
        let missing = self.bits(wanted.iter().map(|(index, _)| *index))?;
        common_length(
            available.iter().map(|(_, shard)| shard.len()).chain(wanted.iter().map(|(_, shard)| shard.len())),
        )?;
        let length = wanted.first().map_or(0, |(_, shard)| shard.len());
        let data_shards = wanted.iter().filter(|(index, _)| *index < self.k).count();
        totals::count(data_shards * length, (wanted.len() - data_shards) * length);
        // A recipe expects shards in index order.
        let mut inputs: Vec<_> = available.to_vec();
        inputs.sort_unstable_by_key(|(index, _)| *index);
        let inputs: Vec<_> = inputs.into_iter().map(|(_, shard)| shard).collect();
        let mut outputs: Vec<_> = wanted.iter_mut().map(|(index, shard)| (*index, &mut **shard)).collect();
        outputs.sort_unstable_by_key(|(index, _)| *index);
        let mut outputs: Vec<_> = outputs.into_iter().map(|(_, shard)| shard).collect();
        self.recipe(known, missing)?.compute(self.kernel, &inputs, &mut outputs, OutputMode::Overwrite);
        Ok(())
    }

    /// Whether the parity shards match the data shards. `shards` holds all shards, in order.
    pub fn verify(&self, shards: &[&[u8]]) -> Result<bool, CodingError> {
        check_count(shards.len(), self.k + self.m)?;
        common_length(shards.iter().map(|shard| shard.len()))?;
        let (data, parity) = shards.split_at(self.k);
        let length = data.first().map_or(0, |shard| shard.len());
        let mut computed = vec![0; self.m * COMPARED.min(length)];
        for from in (0..length).step_by(COMPARED) {
            let to = length.min(from + COMPARED);
            let data: Vec<_> = data.iter().map(|shard| &shard[from..to]).collect();
            let mut computed: Vec<_> =
                computed.chunks_mut(COMPARED.min(length)).map(|shard| &mut shard[..to - from]).collect();
            self.parity.compute(self.kernel, &data, &mut computed, OutputMode::Overwrite);
            if computed.iter().zip(parity).any(|(computed, shard)| **computed != shard[from..to]) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Updates the parity shards for a change of one data shard. `change` is the old data XOR the new data.
    pub fn update(&self, index: usize, change: &[u8], parity: &mut [&mut [u8]]) -> Result<(), CodingError> {
        if index >= self.k {
            return Err(CodingError::Index { index });
        }
        check_count(parity.len(), self.m)?;
        common_length(parity.iter().map(|shard| shard.len()).chain([change.len()]))?;
        let factors: Vec<_> =
            (self.k..self.k + self.m).map(|row| &self.generator.row(row)[index..=index]).collect();
        Recipe::new(&factors).compute(self.kernel, &[change], parity, OutputMode::Accumulate);
        Ok(())
    }

    /// Returns a bitmap of the given shard indexes.
    fn bits(&self, indexes: impl Iterator<Item = usize>) -> Result<u64, CodingError> {
        let mut bits = 0;
        for index in indexes {
            // `% 64` only keeps the shift from overflowing; such an index is rejected next.
            let bit = 1_u64 << (index % 64);
            if index >= self.k + self.m || bits & bit != 0 {
                return Err(CodingError::Index { index });
            }
            bits |= bit;
        }
        Ok(bits)
    }

    fn recipe(&self, available: u64, wanted: u64) -> Result<Arc<Recipe>, CodingError> {
        self.lost.get_or_insert_with(&(available, wanted), || {
            let indexes = |bits: u64| (0..self.k + self.m).filter(move |index| bits >> index & 1 != 0);
            // Any k rows of the generator are independent. Their inverse maps the available shards to the data shards,
            // and the rows of the wanted shards map those to the result.
            let inverse = self.generator.select(indexes(available)).inverted();
            let inverse = inverse.ok_or(CodingError::Shape { k: self.k, m: self.m })?;
            let rows = self.generator.select(indexes(wanted)).times(&inverse);
            let rows: Vec<_> = (0..wanted.count_ones() as usize).map(|row| rows.row(row)).collect();
            Ok(Arc::new(Recipe::new(&rows)))
        })
    }
}

pub(crate) fn check_count(given: usize, needed: usize) -> Result<(), CodingError> {
    if given == needed { Ok(()) } else { Err(CodingError::Count { given, needed }) }
}

fn common_length(mut lengths: impl Iterator<Item = usize>) -> Result<(), CodingError> {
    let first = lengths.next();
    if lengths.all(|length| Some(length) == first) { Ok(()) } else { Err(CodingError::Length) }
}

#[cfg(test)]
mod tests;

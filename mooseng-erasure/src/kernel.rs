//! The hot loop: sums of products over long slices. Each CPU type has its own vector multiplication ([`Kernel`]); the
//! surrounding loop is shared (`combine!`).

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
#[cfg(target_arch = "x86_64")]
mod gfni;
#[cfg(target_arch = "aarch64")]
mod neon;
mod scalar;

use crate::DATA_MAX;
use crate::factor::Factor;

/// Bytes of each output that one loop iteration produces.
const BLOCK: usize = 64;
type Block = [u8; BLOCK];

/// Outputs computed in one pass over the inputs. Their sums stay in registers.
const ROWS_MAX: usize = 4;
/// Bytes of each input processed at a time when several passes are needed, so that later passes hit the CPU cache.
const STRETCH: usize = 16 << 10;

/// An implementation of vector multiplication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Kernel {
    /// Portable, one byte at a time.
    Scalar,
    /// Two table look-ups for 32 bytes (x86-64).
    Avx2,
    /// Two table look-ups for 64 bytes (x86-64).
    Avx512,
    /// One instruction for 32 bytes (x86-64).
    Gfni,
    /// Two table look-ups for 16 bytes (AArch64).
    Neon,
}

impl Kernel {
    /// All kernels, the fastest last.
    pub const ALL: [Self; 5] = [Self::Scalar, Self::Neon, Self::Avx2, Self::Avx512, Self::Gfni];

    /// Whether this machine supports the kernel.
    #[must_use]
    pub fn is_supported(self) -> bool {
        match self {
            Self::Scalar => true,
            #[cfg(target_arch = "x86_64")]
            Self::Avx2 => std::arch::is_x86_feature_detected!("avx2"),
            #[cfg(target_arch = "x86_64")]
            Self::Avx512 => {
                std::arch::is_x86_feature_detected!("avx512f")
                    && std::arch::is_x86_feature_detected!("avx512bw")
            }
            #[cfg(target_arch = "x86_64")]
            Self::Gfni => {
                std::arch::is_x86_feature_detected!("avx2") && std::arch::is_x86_feature_detected!("gfni")
            }
            #[cfg(target_arch = "aarch64")]
            Self::Neon => std::arch::is_aarch64_feature_detected!("neon"),
            #[cfg(not(all(target_arch = "x86_64", target_arch = "aarch64")))]
            _ => false,
        }
    }

    /// Returns the fastest kernel that this machine supports.
    #[must_use]
    pub fn fastest() -> Self {
        Self::ALL.into_iter().rfind(|kernel| kernel.is_supported()).unwrap_or(Self::Scalar)
    }
}

/// The coefficients that compute outputs as sums of products of inputs, one for each input and output.
#[derive(Clone, Debug)]
pub(crate) struct Recipe {
    inputs: usize,
    /// For each group of up to [`ROWS_MAX`] outputs, and for each input in turn, the factors of the group.
    groups: Vec<Group>,
}

#[derive(Clone, Debug)]
enum Group {
    One(Vec<[Factor; 1]>),
    Two(Vec<[Factor; 2]>),
    Three(Vec<[Factor; 3]>),
    Four(Vec<[Factor; 4]>),
}

/// How a pass treats the existing content of the outputs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OutputMode {
    /// The outputs are overwritten.
    Overwrite,
    /// The sums are added to the outputs.
    Accumulate,
}

impl Recipe {
    /// Creates a recipe. `rows` holds the factors of each output.
    pub(crate) fn new(rows: &[&[u8]]) -> Self {
        let inputs = rows.first().map_or(0, |row| row.len());
        let groups = rows.chunks(ROWS_MAX).map(|rows| match rows.len() {
            1 => Group::One(factors(rows, inputs)),
            2 => Group::Two(factors(rows, inputs)),
            3 => Group::Three(factors(rows, inputs)),
            _ => Group::Four(factors(rows, inputs)),
        });
        Self { inputs, groups: groups.collect() }
    }

    /// Computes the outputs. All slices must have the same length, and their numbers must match the recipe.
    pub(crate) fn compute(
        &self,
        kernel: Kernel,
        inputs: &[&[u8]],
        outputs: &mut [&mut [u8]],
        mode: OutputMode,
    ) {
        let Some(length) = outputs.first().map(|output| output.len()) else { return };
        assert!(inputs.len() == self.inputs && inputs.len() <= DATA_MAX, "a slice for each input");
        // A single group needs one pass, so it takes the whole length at once. `step_by` does not accept 0.
        let stretch = if self.groups.len() > 1 { STRETCH } else { length.max(1) };
        for from in (0..length).step_by(stretch) {
            let to = length.min(from + stretch);
            let mut slices = [&[][..]; DATA_MAX];
            for (slice, input) in slices.iter_mut().zip(inputs) {
                *slice = &input[from..to];
            }
            let inputs = &slices[..inputs.len()];
            let mut outputs = outputs.iter_mut().map(|output| &mut output[from..to]);
            for group in &self.groups {
                match group {
                    Group::One(factors) => pass(kernel, factors, inputs, take(&mut outputs), mode),
                    Group::Two(factors) => pass(kernel, factors, inputs, take(&mut outputs), mode),
                    Group::Three(factors) => pass(kernel, factors, inputs, take(&mut outputs), mode),
                    Group::Four(factors) => pass(kernel, factors, inputs, take(&mut outputs), mode),
                }
            }
        }
    }
}

/// Transposes the rows of a group: returns, for each input, its factor in each output.
fn factors<const ROWS: usize>(rows: &[&[u8]], inputs: usize) -> Vec<[Factor; ROWS]> {
    (0..inputs).map(|input| std::array::from_fn(|row| Factor::new(rows[row][input]))).collect()
}

/// Takes the next `ROWS` outputs.
fn take<'a, const ROWS: usize>(outputs: &mut impl Iterator<Item = &'a mut [u8]>) -> [&'a mut [u8]; ROWS] {
    std::array::from_fn(|_| outputs.next().unwrap_or_default())
}

/// Computes a group of outputs: full blocks with the kernel, the remainder byte by byte.
fn pass<const ROWS: usize>(
    kernel: Kernel,
    factors: &[[Factor; ROWS]],
    inputs: &[&[u8]],
    mut outputs: [&mut [u8]; ROWS],
    mode: OutputMode,
) {
    let mut blocks = [&[][..]; DATA_MAX];
    for (blocks, input) in blocks.iter_mut().zip(inputs) {
        *blocks = input.as_chunks::<BLOCK>().0;
    }
    let blocks = &blocks[..inputs.len()];
    // The number of blocks that the vector kernel computes. The scalar loop at the end starts after them.
    let kernel_blocks = match kernel {
        Kernel::Scalar => 0,
        _ => blocks.first().map_or(0, |blocks| blocks.len()),
    };
    let output_blocks = outputs.each_mut().map(|output| output.as_chunks_mut::<BLOCK>().0);
    // An output whose factors are all 1 is a plain XOR, and needs no multiplication. Only the first output can be one:
    // when encoding, and when one shard is lost.
    let plain = factors.iter().all(|factors| factors[0] == Factor::ONE);
    match kernel {
        #[cfg(target_arch = "x86_64")]
        Kernel::Avx2 => avx2::combine(factors, blocks, output_blocks, plain, mode),
        #[cfg(target_arch = "x86_64")]
        Kernel::Avx512 => avx512::combine(factors, blocks, output_blocks, plain, mode),
        #[cfg(target_arch = "x86_64")]
        Kernel::Gfni => gfni::combine(factors, blocks, output_blocks, plain, mode),
        #[cfg(target_arch = "aarch64")]
        Kernel::Neon => neon::combine(factors, blocks, output_blocks, plain, mode),
        _ => {}
    }
    scalar::combine(factors, inputs, &mut outputs, kernel_blocks * BLOCK, mode);
}

/// Generates the loop for one CPU type. `load`, `store`, `zero`, `add` and `multiply` come from the invoking module.
/// With `PLAIN`, the first output is the plain sum.
macro_rules! combine {
    ($feature:literal, $lanes:literal) => {
        #[target_feature(enable = $feature)]
        fn rows<const ROWS: usize, const PLAIN: bool>(
            factors: &[[Factor; ROWS]],
            inputs: &[&[Block]],
            outputs: [&mut [Block]; ROWS],
            mode: OutputMode,
        ) {
            let mut outputs = outputs;
            for at in 0..outputs[0].len() {
                let mut sums = [[zero(); BLOCK / $lanes]; ROWS];
                if mode == OutputMode::Accumulate {
                    for (sums, output) in sums.iter_mut().zip(&outputs) {
                        for (sum, bytes) in sums.iter_mut().zip(output[at].as_chunks().0) {
                            *sum = load(bytes);
                        }
                    }
                }
                for (input, factors) in inputs.iter().zip(factors) {
                    for (lane, bytes) in input[at].as_chunks().0.iter().enumerate() {
                        let bytes = load(bytes);
                        for (row, (sums, factor)) in sums.iter_mut().zip(factors).enumerate() {
                            let product = if PLAIN && row == 0 { bytes } else { multiply(factor, bytes) };
                            sums[lane] = add(sums[lane], product);
                        }
                    }
                }
                for (sums, output) in sums.iter().zip(&mut outputs) {
                    for (sum, bytes) in sums.iter().zip(output[at].as_chunks_mut().0) {
                        store(*sum, bytes);
                    }
                }
            }
        }

        /// Computes all full blocks. This machine must support the kernel.
        pub(super) fn combine<const ROWS: usize>(
            factors: &[[Factor; ROWS]],
            inputs: &[&[Block]],
            outputs: [&mut [Block]; ROWS],
            plain: bool,
            mode: OutputMode,
        ) {
            if plain {
                // SAFETY: a kernel is used only where the machine has its instructions (`Kernel::is_supported`).
                unsafe { rows::<ROWS, true>(factors, inputs, outputs, mode) }
            } else {
                // SAFETY: as above.
                unsafe { rows::<ROWS, false>(factors, inputs, outputs, mode) }
            }
        }
    };
}
use combine;

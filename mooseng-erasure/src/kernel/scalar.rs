//! The portable scalar kernel. It also handles the remainders of the other kernels and is their reference in tests.

use super::OutputMode;
use crate::factor::Factor;

/// Computes all bytes from offset `from`.
pub(super) fn combine<const ROWS: usize>(
    factors: &[[Factor; ROWS]],
    inputs: &[&[u8]],
    outputs: &mut [&mut [u8]; ROWS],
    from: usize,
    mode: OutputMode,
) {
    for (row, output) in outputs.iter_mut().enumerate() {
        let output = &mut output[from..];
        if mode == OutputMode::Overwrite {
            output.fill(0);
        }
        for (input, factors) in inputs.iter().zip(factors) {
            let bytes = output.iter_mut().zip(&input[from..]);
            for (sum, byte) in bytes {
                *sum ^= factors[row].times(*byte);
            }
        }
    }
}

//! A coefficient, precomputed for each multiplication kernel.

use crate::field::multiply;

/// The coefficient by which a shard is multiplied. Aligned so that no table spans two CPU cache lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(C, align(16))]
pub(crate) struct Factor {
    /// The products with 0 to 15, for the low nibble.
    pub(crate) low: [u8; 16],
    /// The products with 0, 16, … 240, for the high nibble.
    pub(crate) high: [u8; 16],
    /// The multiplication as a bit matrix for `GF2P8AFFINEQB`: bit i of a product is the parity of the input bits
    /// selected by byte 7 - i.
    pub(crate) bits: u64,
}

impl Factor {
    /// The identity.
    pub(crate) const ONE: Self = Self::new(1);

    pub(crate) const fn new(value: u8) -> Self {
        let mut low = [0; 16];
        let mut high = [0; 16];
        let mut rows = [0; 8];
        let mut at = 0;
        while at < 16 {
            low[at] = multiply(value, at as u8);
            high[at] = multiply(value, (at as u8) << 4);
            at += 1;
        }
        let mut input_bit = 0;
        while input_bit < 8 {
            let product = multiply(value, 1 << input_bit);
            let mut output_bit = 0;
            while output_bit < 8 {
                rows[7 - output_bit] |= (product >> output_bit & 1) << input_bit;
                output_bit += 1;
            }
            input_bit += 1;
        }
        Self { low, high, bits: u64::from_le_bytes(rows) }
    }

    /// Returns the product with one byte.
    pub(crate) const fn times(&self, byte: u8) -> u8 {
        self.low[(byte & 15) as usize] ^ self.high[(byte >> 4) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Emulates the instruction from its specification.
    fn affine(bits: u64, byte: u8) -> u8 {
        let rows = bits.to_le_bytes();
        (0..8).fold(0, |product, bit| product | ((rows[7 - bit] & byte).count_ones() as u8 & 1) << bit)
    }

    #[test]
    fn tables_and_bit_matrix_match_product() {
        for value in 0..=255 {
            let factor = Factor::new(value);
            for byte in 0..=255 {
                let product = multiply(value, byte);
                assert_eq!(
                    (factor.times(byte), affine(factor.bits, byte)),
                    (product, product),
                    "{value} {byte}"
                );
            }
        }
        assert_eq!(Factor::ONE, Factor::new(1));
    }
}

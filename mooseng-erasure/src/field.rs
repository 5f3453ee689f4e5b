//! Arithmetic in GF(2⁸) with the polynomial x⁸ + x⁴ + x³ + x² + 1 (0x11d). Addition is XOR.

/// The polynomial without its x⁸ term.
const REDUCTION: u8 = 0x1d;

/// Returns the product of two elements.
pub(crate) const fn multiply(a: u8, b: u8) -> u8 {
    let mut power = a;
    let mut rest = b;
    let mut product = 0;
    while rest != 0 {
        if rest & 1 != 0 {
            product ^= power;
        }
        let carries = power & 0x80 != 0;
        power <<= 1;
        if carries {
            power ^= REDUCTION;
        }
        rest >>= 1;
    }
    product
}

/// Returns the multiplicative inverse of `a`, or 0 for 0.
pub(crate) const fn invert(a: u8) -> u8 {
    // a²⁵⁵ is 1 for all but 0, so a²⁵⁴ is the inverse: the product of a², a⁴, … a¹²⁸.
    let mut square = a;
    let mut product = 1;
    let mut exponent = 1;
    while exponent < 8 {
        square = multiply(square, square);
        product = multiply(product, square);
        exponent += 1;
    }
    product
}

#[cfg(test)]
mod tests {
    use reed_solomon_erasure::galois_8;

    use super::*;

    #[test]
    fn arithmetic_matches_independent_library() {
        for a in 0..=255 {
            for b in 0..=255 {
                assert_eq!(multiply(a, b), galois_8::mul(a, b), "{a} times {b}");
            }
            if a > 0 {
                assert_eq!(invert(a), galois_8::div(1, a), "1 by {a}");
            }
        }
        assert_eq!(invert(0), 0);
    }
}

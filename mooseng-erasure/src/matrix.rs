//! Matrices over GF(2⁸), for the generator of the code and for decoding.

use crate::field::{invert, multiply};

/// A matrix in row-major order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Matrix {
    columns: usize,
    values: Vec<u8>,
}

impl Matrix {
    /// Returns the generator for `k` + `m` shards. Data rows are the identity. Parity row `r` has the factors 1 / ((k +
    /// r) ⊕ c), each column divided by its first entry, so that parity shard 0 is plain XOR. Any `k` rows are
    /// independent: the parity rows form a Cauchy matrix, and scaling columns preserves that property.
    pub(crate) fn generator(k: usize, m: usize) -> Self {
        let cauchy = |row: usize, column: usize| invert(((k + row) ^ column) as u8);
        let value = |row: usize, column: usize| match row.checked_sub(k) {
            None => u8::from(row == column),
            Some(parity) => multiply(cauchy(parity, column), invert(cauchy(0, column))),
        };
        let values = (0..k + m).flat_map(|row| (0..k).map(move |column| value(row, column)));
        Self { columns: k, values: values.collect() }
    }

    pub(crate) fn row(&self, row: usize) -> &[u8] {
        &self.values[row * self.columns..][..self.columns]
    }

    fn row_mut(&mut self, row: usize) -> &mut [u8] {
        &mut self.values[row * self.columns..][..self.columns]
    }

    /// Returns a matrix of the given rows, in the given order.
    pub(crate) fn select(&self, rows: impl IntoIterator<Item = usize>) -> Self {
        let values = rows.into_iter().flat_map(|row| self.row(row).iter().copied());
        Self { columns: self.columns, values: values.collect() }
    }

    pub(crate) fn times(&self, other: &Self) -> Self {
        let rows = self.values.len() / self.columns;
        let mut product = Self { columns: other.columns, values: vec![0; rows * other.columns] };
        for row in 0..rows {
            for (at, factor) in self.row(row).iter().enumerate() {
                add_multiple(product.row_mut(row), other.row(at), *factor);
            }
        }
        product
    }

    /// Returns the inverse of a square matrix, or `None` if it is singular.
    pub(crate) fn inverted(&self) -> Option<Self> {
        let size = self.columns;
        // Gauss–Jordan elimination: the row operations that turn `left` into the identity turn `right` into the
        // inverse. `right` begins as the identity, which is a generator without parity rows.
        let mut left = self.clone();
        let mut right = Self::generator(size, 0);
        for column in 0..size {
            let pivot = (column..size).find(|row| left.row(*row)[column] != 0)?;
            // Swap the pivot row into place, and scale it so that its entry in this column is 1.
            let scale = invert(left.row(pivot)[column]);
            for matrix in [&mut left, &mut right] {
                let one = matrix.row(pivot).to_vec();
                let other = matrix.row(column).to_vec();
                matrix.row_mut(pivot).copy_from_slice(&other);
                let scaled = one.iter().map(|value| multiply(*value, scale));
                for (place, value) in matrix.row_mut(column).iter_mut().zip(scaled) {
                    *place = value;
                }
            }
            // Clear this column in all other rows. In GF(2⁸), adding is the same as subtracting.
            for row in (0..size).filter(|row| *row != column) {
                let factor = left.row(row)[column];
                for matrix in [&mut left, &mut right] {
                    let pivot = matrix.row(column).to_vec();
                    add_multiple(matrix.row_mut(row), &pivot, factor);
                }
            }
        }
        Some(right)
    }
}

fn add_multiple(to: &mut [u8], from: &[u8], factor: u8) {
    for (to, from) in to.iter_mut().zip(from) {
        *to ^= multiply(*from, factor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_parity_is_xor_and_factors_are_nonzero() {
        for (k, m) in [(1, 1), (4, 2), (8, 3), (8, 4), (16, 4), (32, 16)] {
            let generator = Matrix::generator(k, m);
            assert!(generator.row(k).iter().all(|factor| *factor == 1), "{k}+{m}");
            assert!((k..k + m).all(|row| !generator.row(row).contains(&0)), "{k}+{m}");
        }
    }

    #[test]
    fn inverse_gives_identity_and_singular_matrix_has_none() {
        let generator = Matrix::generator(8, 4);
        let some = generator.select([11, 1, 10, 3, 8, 5, 9, 7]);
        assert_eq!(some.times(&some.inverted().unwrap()), Matrix::generator(8, 0));
        assert_eq!(generator.select([0, 1, 2, 3, 4, 5, 6, 6]).inverted(), None);
    }
}

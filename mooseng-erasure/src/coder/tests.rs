//! Round-trip tests: lost shards are rebuilt correctly with every kernel.

use proptest::prelude::*;

use super::*;

const SHAPES: [(usize, usize); 4] = [(4, 2), (8, 3), (8, 4), (16, 4)];

/// Returns pseudo-random bytes determined by the seed.
fn noise(length: usize, seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    std::iter::repeat_with(next).take(length).collect()
}

fn parts(coder: &ErasureCoder, length: usize, seed: u64) -> Vec<Vec<u8>> {
    let data: Vec<_> =
        (0..coder.k() as u64).map(|part| noise(length, seed.wrapping_add(part * 1000))).collect();
    let mut parity = vec![vec![0xaa; length]; coder.m()];
    let inputs: Vec<_> = data.iter().map(Vec::as_slice).collect();
    let mut outputs: Vec<_> = parity.iter_mut().map(Vec::as_mut_slice).collect();
    coder.encode(&inputs, &mut outputs).unwrap();
    [data, parity].concat()
}

fn slices(parts: &[Vec<u8>]) -> Vec<&[u8]> {
    parts.iter().map(Vec::as_slice).collect()
}

/// Drops the given shards and checks that they are rebuilt.
fn comes_back(coder: &ErasureCoder, parts: &[Vec<u8>], lost: &[usize]) {
    let there: Vec<_> =
        slices(parts).into_iter().enumerate().filter(|(index, _)| !lost.contains(index)).collect();
    let mut made = vec![vec![0x55; parts[0].len()]; lost.len()];
    let mut wanted: Vec<_> = lost.iter().copied().zip(made.iter_mut().map(Vec::as_mut_slice)).collect();
    coder.rebuild(&there, &mut wanted).unwrap();
    for (index, made) in lost.iter().zip(&made) {
        assert!(*made == parts[*index], "part {index} of {}+{}, lost {lost:?}", coder.k(), coder.m());
    }
}

#[test]
fn whatever_is_lost_of_4_2_comes_back() {
    let coder = ErasureCoder::new(4, 2).unwrap();
    let parts = parts(&coder, 1000, 1);
    for one in 0..6 {
        comes_back(&coder, &parts, &[one]);
        (0..6).filter(|other| *other != one).for_each(|other| comes_back(&coder, &parts, &[one, other]));
    }
}

#[test]
fn all_data_parts_come_back_from_parity_alone_where_there_is_as_much() {
    let coder = ErasureCoder::new(16, 16).unwrap();
    comes_back(&coder, &parts(&coder, 70, 2), &(0..16).collect::<Vec<_>>());
}

#[test]
fn every_kernel_of_this_machine_gives_the_same_bytes() {
    for (k, m) in SHAPES.into_iter().chain([(1, 1), (32, 16), (5, 7)]) {
        // The lengths cover full blocks, no block, a remainder, and more than one stretch.
        for length in [0, 1, 63, 64, 1000, 40_000] {
            let of = |kernel| parts(&ErasureCoder::with_kernel(k, m, kernel).unwrap(), length, 3);
            let expected = of(Kernel::Scalar);
            for kernel in Kernel::ALL.into_iter().filter(|kernel| kernel.is_here()) {
                assert!(of(kernel) == expected, "{kernel:?}, {k}+{m}, {length} bytes");
            }
        }
    }
}

#[test]
fn calls_that_make_no_sense_are_refused() {
    for (k, m) in [(0, 2), (33, 1), (4, 17)] {
        assert_eq!(ErasureCoder::new(k, m).unwrap_err(), CodingError::Shape { k, m });
    }
    let coder = ErasureCoder::new(2, 1).unwrap();
    let (a, b) = ([1, 2], [3, 4]);
    let encode = |data: &[&[u8]], mut parity: Vec<u8>| coder.encode(data, &mut [&mut parity]);
    assert_eq!(encode(&[&a], vec![0; 2]), Err(CodingError::Count { given: 1, needed: 2 }));
    assert_eq!(encode(&[&a, &b], vec![0; 3]), Err(CodingError::Length));
    let rebuild = |there: &[(usize, &[u8])], index| coder.rebuild(there, &mut [(index, &mut [0; 2])]);
    assert_eq!(rebuild(&[(0, &a)], 1), Err(CodingError::Count { given: 1, needed: 2 }));
    assert_eq!(rebuild(&[(0, &a), (0, &b)], 1), Err(CodingError::Index { index: 0 }));
    assert_eq!(rebuild(&[(0, &a), (1, &b)], 3), Err(CodingError::Index { index: 3 }));
    assert_eq!(coder.update(2, &a, &mut [&mut [0; 2]]), Err(CodingError::Index { index: 2 }));
}

proptest! {
    #[test]
    fn up_to_m_lost_parts_come_back_and_parity_follows_changes(
        k in 1..=DATA_MAX, m in 0..=PARITY_MAX, length in 0..300usize, seed: u64,
        order in Just((0..48usize).collect::<Vec<_>>()).prop_shuffle(), at in any::<prop::sample::Index>(),
    ) {
        let coder = ErasureCoder::new(k, m).unwrap();
        let mut parts = parts(&coder, length, seed);
        let lost: Vec<_> = order.into_iter().filter(|index| *index < k + m).take(m).collect();
        comes_back(&coder, &parts, &lost);

        let (changed, new) = (at.index(k), noise(length, seed ^ 1));
        let change: Vec<_> = parts[changed].iter().zip(&new).map(|(old, new)| old ^ new).collect();
        parts[changed] = new;
        prop_assert_eq!(coder.verify(&slices(&parts)).unwrap(), m == 0 || change.iter().all(|byte| *byte == 0));
        let mut parity: Vec<_> = parts[k..].iter_mut().map(Vec::as_mut_slice).collect();
        coder.update(changed, &change, &mut parity).unwrap();
        prop_assert!(coder.verify(&slices(&parts)).unwrap());
    }
}

#[test]
fn a_shared_coder_keeps_its_inverse_matrices_for_the_next_caller() {
    let mut made = [0];
    ErasureCoder::shared(2, 7).unwrap().rebuild(&[(1, &[5]), (2, &[6])], &mut [(0, &mut made)]).unwrap();
    assert_eq!(made, [5 ^ 6]);
    assert_eq!(ErasureCoder::shared(2, 7).unwrap().lost.len(), 1);
    assert!([(0, 1), (33, 1), (4, 17)].iter().all(|(k, m)| ErasureCoder::shared(*k, *m).is_err()));
}

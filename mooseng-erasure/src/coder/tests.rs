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

fn shards(coder: &ErasureCoder, length: usize, seed: u64) -> Vec<Vec<u8>> {
    let data: Vec<_> =
        (0..coder.k() as u64).map(|shard| noise(length, seed.wrapping_add(shard * 1000))).collect();
    let mut parity = vec![vec![0xaa; length]; coder.m()];
    let inputs: Vec<_> = data.iter().map(Vec::as_slice).collect();
    let mut outputs: Vec<_> = parity.iter_mut().map(Vec::as_mut_slice).collect();
    coder.encode(&inputs, &mut outputs).unwrap();
    [data, parity].concat()
}

fn slices(shards: &[Vec<u8>]) -> Vec<&[u8]> {
    shards.iter().map(Vec::as_slice).collect()
}

/// Drops the given shards and checks that they are rebuilt.
fn is_rebuilt(coder: &ErasureCoder, shards: &[Vec<u8>], lost: &[usize]) {
    let available: Vec<_> =
        slices(shards).into_iter().enumerate().filter(|(index, _)| !lost.contains(index)).collect();
    let mut computed = vec![vec![0x55; shards[0].len()]; lost.len()];
    let mut wanted: Vec<_> = lost.iter().copied().zip(computed.iter_mut().map(Vec::as_mut_slice)).collect();
    coder.rebuild(&available, &mut wanted).unwrap();
    for (index, computed) in lost.iter().zip(&computed) {
        assert!(*computed == shards[*index], "shard {index} of {}+{}, lost {lost:?}", coder.k(), coder.m());
    }
}

#[test]
fn code_4_2_rebuilds_every_loss_pattern() {
    let coder = ErasureCoder::new(4, 2).unwrap();
    let shards = shards(&coder, 1000, 1);
    for one in 0..6 {
        is_rebuilt(&coder, &shards, &[one]);
        (0..6).filter(|other| *other != one).for_each(|other| is_rebuilt(&coder, &shards, &[one, other]));
    }
}

#[test]
fn parity_alone_rebuilds_data_when_m_reaches_k() {
    let coder = ErasureCoder::new(16, 16).unwrap();
    is_rebuilt(&coder, &shards(&coder, 70, 2), &(0..16).collect::<Vec<_>>());
}

#[test]
fn supported_kernels_agree() {
    for (k, m) in SHAPES.into_iter().chain([(1, 1), (32, 16), (5, 7)]) {
        // The lengths cover full blocks, no block, a remainder, and more than one stretch.
        for length in [0, 1, 63, 64, 1000, 40_000] {
            let of = |kernel| shards(&ErasureCoder::with_kernel(k, m, kernel).unwrap(), length, 3);
            let expected = of(Kernel::Scalar);
            for kernel in Kernel::ALL.into_iter().filter(|kernel| kernel.is_supported()) {
                assert!(of(kernel) == expected, "{kernel:?}, {k}+{m}, {length} bytes");
            }
        }
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    for (k, m) in [(0, 2), (33, 1), (4, 17)] {
        assert_eq!(ErasureCoder::new(k, m).unwrap_err(), CodingError::Shape { k, m });
    }
    let coder = ErasureCoder::new(2, 1).unwrap();
    let (a, b) = ([1, 2], [3, 4]);
    let encode = |data: &[&[u8]], mut parity: Vec<u8>| coder.encode(data, &mut [&mut parity]);
    assert_eq!(encode(&[&a], vec![0; 2]), Err(CodingError::Count { given: 1, needed: 2 }));
    assert_eq!(encode(&[&a, &b], vec![0; 3]), Err(CodingError::Length));
    let rebuild = |available: &[(usize, &[u8])], index| coder.rebuild(available, &mut [(index, &mut [0; 2])]);
    assert_eq!(rebuild(&[(0, &a)], 1), Err(CodingError::Count { given: 1, needed: 2 }));
    assert_eq!(rebuild(&[(0, &a), (0, &b)], 1), Err(CodingError::Index { index: 0 }));
    assert_eq!(rebuild(&[(0, &a), (1, &b)], 3), Err(CodingError::Index { index: 3 }));
    assert_eq!(coder.update(2, &a, &mut [&mut [0; 2]]), Err(CodingError::Index { index: 2 }));
}

proptest! {
    #[test]
    fn up_to_m_shards_rebuild_and_parity_tracks_updates(
        k in 1..=DATA_MAX, m in 0..=PARITY_MAX, length in 0..300usize, seed: u64,
        order in Just((0..48usize).collect::<Vec<_>>()).prop_shuffle(), at in any::<prop::sample::Index>(),
    ) {
        let coder = ErasureCoder::new(k, m).unwrap();
        let mut shards = shards(&coder, length, seed);
        let lost: Vec<_> = order.into_iter().filter(|index| *index < k + m).take(m).collect();
        is_rebuilt(&coder, &shards, &lost);

        let (changed, new) = (at.index(k), noise(length, seed ^ 1));
        let change: Vec<_> = shards[changed].iter().zip(&new).map(|(old, new)| old ^ new).collect();
        shards[changed] = new;
        prop_assert_eq!(coder.verify(&slices(&shards)).unwrap(), m == 0 || change.iter().all(|byte| *byte == 0));
        let mut parity: Vec<_> = shards[k..].iter_mut().map(Vec::as_mut_slice).collect();
        coder.update(changed, &change, &mut parity).unwrap();
        prop_assert!(coder.verify(&slices(&shards)).unwrap());
    }
}

#[test]
fn shared_coder_caches_inverse_matrices() {
    let mut computed = [0];
    ErasureCoder::shared(2, 7).unwrap().rebuild(&[(1, &[5]), (2, &[6])], &mut [(0, &mut computed)]).unwrap();
    assert_eq!(computed, [5 ^ 6]);
    assert_eq!(ErasureCoder::shared(2, 7).unwrap().lost.len(), 1);
    assert!([(0, 1), (33, 1), (4, 17)].iter().all(|(k, m)| ErasureCoder::shared(*k, *m).is_err()));
}

//! Tests of sketches against their shards.

use proptest::prelude::*;

use super::*;
use crate::ErasureCoder;

fn sketch(shard: &[u8]) -> Sketch {
    let mut sketcher = Sketcher::default();
    sketcher.add(shard);
    sketcher.finish()
}

fn counting(length: usize, from: usize) -> Vec<u8> {
    (from..from + length).map(|at| (at * 31 + at / 256 * 7) as u8).collect()
}

/// Returns a stripe with shards of this length.
fn stripe(k: usize, m: usize, length: usize, seed: usize) -> Vec<Vec<u8>> {
    let data: Vec<Vec<u8>> = (0..k).map(|shard| counting(length, seed + shard * 1000)).collect();
    let mut parity = vec![vec![0; length]; m];
    let inputs: Vec<_> = data.iter().map(Vec::as_slice).collect();
    let mut outputs: Vec<_> = parity.iter_mut().map(Vec::as_mut_slice).collect();
    ErasureCoder::new(k, m).unwrap().encode(&inputs, &mut outputs).unwrap();
    [data, parity].concat()
}

fn agreement(k: usize, m: usize, shards: &[Vec<u8>]) -> Agreement {
    compare(k, m, &shards.iter().map(|shard| sketch(shard)).collect::<Vec<_>>()).unwrap()
}

#[test]
fn sketch_is_stable_across_kernels_and_splits() {
    let shard = counting(300_000, 5);
    assert_eq!(sketch(&shard), Sketch([25, 197, 92, 6]));
    assert_eq!(sketch(&[]), Sketch([0; 4]));
    for kernel in Kernel::ALL.into_iter().filter(|kernel| kernel.is_supported()) {
        let mut sketcher = Sketcher { kernel, ..Sketcher::default() };
        shard.chunks(3 * ROW).for_each(|piece| sketcher.add(piece));
        assert_eq!(sketcher.finish(), sketch(&shard), "{kernel:?}");
    }
}

#[test]
fn two_parities_locate_one_bad_shard_but_not_two() {
    for (k, m) in [(4, 2), (8, 3), (16, 4), (1, 2)] {
        let right = stripe(k, m, 10_000, 1);
        assert_eq!(agreement(k, m, &right), Agreement::All);
        for mismatched in 0..k + m {
            let mut shards = right.clone();
            shards[mismatched][9_999] ^= 0x40;
            assert_eq!(agreement(k, m, &shards), Agreement::AllBut(mismatched), "{k}+{m}");
            // Use a shard of another stripe.
            shards[mismatched] = stripe(k, m, 10_000, 77)[mismatched].clone();
            assert_eq!(agreement(k, m, &shards), Agreement::AllBut(mismatched), "{k}+{m}");
        }
    }
    let mut shards = stripe(4, 2, 10_000, 1);
    let others = stripe(4, 2, 10_000, 500);
    (shards[0], shards[3]) = (others[0].clone(), others[2].clone());
    assert_eq!(agreement(4, 2, &shards), Agreement::None);
    let mut shards = stripe(4, 1, 10_000, 1);
    shards[2][0] ^= 1;
    assert_eq!(
        agreement(4, 1, &shards),
        Agreement::None,
        "one parity shard detects the error but cannot locate it"
    );
    assert_eq!(agreement(4, 0, &stripe(4, 0, 10_000, 1)), Agreement::All);
    assert!(compare(4, 2, &[Sketch([0; 4]); 5]).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn consistent_stripe_passes_and_changed_shard_is_found(
        (k, m) in (1usize..=32, 2usize..=16),
        length in 1usize..20_000,
        seed in 0usize..1000,
        (mismatched, at, change) in (any::<prop::sample::Index>(), any::<prop::sample::Index>(), 1u8..),
    ) {
        let mut shards = stripe(k, m, length, seed);
        prop_assert_eq!(agreement(k, m, &shards), Agreement::All);
        // Trailing zeros do not affect the sketch.
        shards[0].extend([0; 5000]);
        prop_assert_eq!(agreement(k, m, &shards), Agreement::All);
        let mismatched = mismatched.index(k + m);
        shards[mismatched][at.index(length)] ^= change;
        prop_assert_eq!(agreement(k, m, &shards), Agreement::AllBut(mismatched));
    }
}

//! Tests of sketches against their shards.

use proptest::prelude::*;

use super::*;
use crate::ErasureCoder;

fn sketch(part: &[u8]) -> Sketch {
    let mut sketcher = Sketcher::default();
    sketcher.add(part);
    sketcher.finish()
}

fn counting(length: usize, from: usize) -> Vec<u8> {
    (from..from + length).map(|at| (at * 31 + at / 256 * 7) as u8).collect()
}

/// Returns a stripe with shards of this length.
fn stripe(k: usize, m: usize, length: usize, seed: usize) -> Vec<Vec<u8>> {
    let data: Vec<Vec<u8>> = (0..k).map(|part| counting(length, seed + part * 1000)).collect();
    let mut parity = vec![vec![0; length]; m];
    let inputs: Vec<_> = data.iter().map(Vec::as_slice).collect();
    let mut outputs: Vec<_> = parity.iter_mut().map(Vec::as_mut_slice).collect();
    ErasureCoder::new(k, m).unwrap().encode(&inputs, &mut outputs).unwrap();
    [data, parity].concat()
}

fn agreement(k: usize, m: usize, parts: &[Vec<u8>]) -> Agreement {
    compare(k, m, &parts.iter().map(|part| sketch(part)).collect::<Vec<_>>()).unwrap()
}

#[test]
fn a_sketch_never_changes_and_is_the_same_with_every_kernel_and_however_the_part_is_cut() {
    let part = counting(300_000, 5);
    assert_eq!(sketch(&part), Sketch([25, 197, 92, 6]));
    assert_eq!(sketch(&[]), Sketch([0; 4]));
    for kernel in Kernel::ALL.into_iter().filter(|kernel| kernel.is_here()) {
        let mut sketcher = Sketcher { kernel, ..Sketcher::default() };
        part.chunks(3 * ROW).for_each(|piece| sketcher.add(piece));
        assert_eq!(sketcher.finish(), sketch(&part), "{kernel:?}");
    }
}

#[test]
fn one_wrong_part_is_named_where_two_parity_parts_tell_and_two_wrong_ones_are_not_taken_for_one() {
    for (k, m) in [(4, 2), (8, 3), (16, 4), (1, 2)] {
        let right = stripe(k, m, 10_000, 1);
        assert_eq!(agreement(k, m, &right), Agreement::All);
        for wrong in 0..k + m {
            let mut parts = right.clone();
            parts[wrong][9_999] ^= 0x40;
            assert_eq!(agreement(k, m, &parts), Agreement::AllBut(wrong), "{k}+{m}");
            // Use a shard of another stripe.
            parts[wrong] = stripe(k, m, 10_000, 77)[wrong].clone();
            assert_eq!(agreement(k, m, &parts), Agreement::AllBut(wrong), "{k}+{m}");
        }
    }
    let mut parts = stripe(4, 2, 10_000, 1);
    let others = stripe(4, 2, 10_000, 500);
    (parts[0], parts[3]) = (others[0].clone(), others[2].clone());
    assert_eq!(agreement(4, 2, &parts), Agreement::None);
    let mut parts = stripe(4, 1, 10_000, 1);
    parts[2][0] ^= 1;
    assert_eq!(agreement(4, 1, &parts), Agreement::None, "one parity part tells that, and no more");
    assert_eq!(agreement(4, 0, &stripe(4, 0, 10_000, 1)), Agreement::All);
    assert!(compare(4, 2, &[Sketch([0; 4]); 5]).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn parts_of_a_stripe_go_together_and_a_changed_one_is_found(
        (k, m) in (1usize..=32, 2usize..=16),
        length in 1usize..20_000,
        seed in 0usize..1000,
        (wrong, at, change) in (any::<prop::sample::Index>(), any::<prop::sample::Index>(), 1u8..),
    ) {
        let mut parts = stripe(k, m, length, seed);
        prop_assert_eq!(agreement(k, m, &parts), Agreement::All);
        // Trailing zeros do not affect the sketch.
        parts[0].extend([0; 5000]);
        prop_assert_eq!(agreement(k, m, &parts), Agreement::All);
        let wrong = wrong.index(k + m);
        parts[wrong][at.index(length)] ^= change;
        prop_assert_eq!(agreement(k, m, &parts), Agreement::AllBut(wrong));
    }
}

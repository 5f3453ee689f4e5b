//! Pins the bytes of parity shards, which are an on-disk format. The expected values come from another implementation,
//! written from the definition with logarithm tables.

#![expect(clippy::unwrap_used, reason = "a test: a panic reports the failure")]

use mooseng_erasure::ErasureCoder;

const LENGTH: usize = 4096;

/// Returns the CRC-32C of each parity shard, for data shards filled with counting patterns that start at the shard's
/// index.
fn parity(k: usize, m: usize) -> Vec<u32> {
    let data: Vec<Vec<u8>> = (0..k)
        .map(|shard| (0..LENGTH).map(|at| (at * (2 * shard + 1) + shard + at / 256) as u8).collect())
        .collect();
    let mut parity = vec![vec![0; LENGTH]; m];
    let inputs: Vec<_> = data.iter().map(Vec::as_slice).collect();
    let mut outputs: Vec<_> = parity.iter_mut().map(Vec::as_mut_slice).collect();
    ErasureCoder::new(k, m).unwrap().encode(&inputs, &mut outputs).unwrap();
    parity.iter().map(|shard| crc32c::crc32c(shard)).collect()
}

#[test]
fn parity_matches_golden_vectors_and_definition() {
    assert_eq!(parity(4, 2), [0xf1d8_5cf7, 0x7199_f280]);
    assert_eq!(parity(8, 3), [0x41ba_301f, 0xded8_8052, 0x2a60_885d]);
    assert_eq!(parity(8, 4), [0x41ba_301f, 0xded8_8052, 0x2a60_885d, 0xa3bf_ea12]);
    assert_eq!(parity(16, 4), [0x3714_c968, 0x5652_5f8a, 0xec47_2b20, 0x0702_f9ee]);
    assert_eq!(
        parity(32, 16),
        [
            0xc726_15b5,
            0x1ac1_9783,
            0x8712_877e,
            0xf5b4_7ae5,
            0xce94_338d,
            0x844b_8532,
            0x2b19_85cc,
            0xeac4_8f75,
            0xf868_c669,
            0xa83b_f82a,
            0xc17f_cb62,
            0x8fc5_92a9,
            0xb831_466f,
            0xf529_7aee,
            0x55da_900e,
            0x574c_9208
        ]
    );
}

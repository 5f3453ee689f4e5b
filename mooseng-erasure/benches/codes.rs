//! Benchmarks encoding and reconstruction against two other libraries (`cargo bench -p mooseng-erasure`). The libraries
//! alternate and the best of many rounds counts, because on a shared machine slower rounds measure other load.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::unwrap_used, reason = "a benchmark may panic on failure")]

use std::hint::black_box;
use std::time::{Duration, Instant};

use mooseng_erasure::{ErasureCoder, Kernel};
use reed_solomon_erasure::galois_8::ReedSolomon;

const SHAPES: [(usize, usize); 4] = [(4, 2), (8, 3), (8, 4), (16, 4)];
const LENGTHS: [usize; 3] = [4 << 10, 64 << 10, 1 << 20];
const ROUNDS: usize = 40;
/// Bytes that one library encodes per round.
const ROUND_BYTES: usize = 32 << 20;

/// Runs the runners alternately and returns the best time of each.
fn race<const N: usize>(mut runners: [&mut dyn FnMut(); N], times: usize) -> [Duration; N] {
    let mut best = [Duration::MAX; N];
    for _ in 0..ROUNDS {
        for (runner, best) in runners.iter_mut().zip(&mut best) {
            let started = Instant::now();
            (0..times).for_each(|_| runner());
            *best = started.elapsed().min(*best);
        }
    }
    best
}

fn main() {
    println!("kernel: {:?}; GB of data per second and core, the best of {ROUNDS} rounds", Kernel::fastest());
    println!(
        "{:>5} {:>8} | {:>8} {:>8} {:>8} | {:>12}",
        "code", "shard", "mooseng", "rs-eras.", "rs-simd", "lost shard"
    );
    for (k, m) in SHAPES {
        for length in LENGTHS {
            line(k, m, length);
        }
    }
}

fn line(k: usize, m: usize, length: usize) {
    let data: Vec<Vec<u8>> =
        (0..k).map(|shard| (0..length).map(|at| (at * 7 + shard * 31) as u8).collect()).collect();
    let inputs: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
    let [mut ours, mut theirs, mut rebuilt] = std::array::from_fn(|_| vec![vec![0_u8; length]; m]);
    let (coder, other) = (ErasureCoder::new(k, m).unwrap(), ReedSolomon::new(k, m).unwrap());
    let times = (ROUND_BYTES / (k * length)).max(1);
    let mut one = || {
        let mut parity: Vec<_> = ours.iter_mut().map(Vec::as_mut_slice).collect();
        coder.encode(black_box(&inputs), &mut parity).unwrap();
    };
    let mut two = || other.encode_sep(black_box(&inputs), &mut theirs).unwrap();
    let mut third = reed_solomon_simd::ReedSolomonEncoder::new(k, m, length).unwrap();
    let mut three = || {
        inputs.iter().for_each(|shard| third.add_original_shard(black_box(shard)).unwrap());
        black_box(third.encode().unwrap().recovery_iter().count());
    };
    let mut lost = || {
        // The first data shard is lost and parity shard 1 replaces it, so this is not plain XOR.
        let available: Vec<_> =
            (1..k).map(|shard| (shard, inputs[shard])).chain([(k + 1, inputs[0])]).collect();
        coder.rebuild(black_box(&available), &mut [(0, rebuilt[0].as_mut_slice())]).unwrap();
    };
    let best = race([&mut one, &mut two, &mut three, &mut lost], times);
    let rates = best.map(|time| (times * k * length) as f64 / time.as_secs_f64() / 1e9);
    println!(
        "{:>5} {:>4} KiB | {:>8.1} {:>8.1} {:>8.1} | {:>12.1}",
        format!("{k}+{m}"),
        length >> 10,
        rates[0],
        rates[1],
        rates[2],
        rates[3]
    );
}

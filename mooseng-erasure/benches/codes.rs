//! Benchmarks encoding and reconstruction beside Intel's ISA-L (`cargo bench -p mooseng-erasure`, with Debian's
//! `libisal-dev`). Both get the same coefficients and buffers, and their results are compared. They alternate and the best
//! of many rounds counts, because on a shared machine slower rounds measure other load.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::unwrap_used, reason = "a benchmark may panic on failure")]
#![expect(unsafe_code, reason = "ISA-L is a C library")]

use std::ffi::c_int;
use std::hint::black_box;
use std::time::{Duration, Instant};

use mooseng_erasure::{ErasureCoder, Kernel};

const SHAPES: [(usize, usize); 4] = [(4, 2), (8, 3), (8, 4), (16, 4)];
/// The product codes blocks of 64 KiB. Shards of 1 MiB do not fit into a core's cache.
const LENGTHS: [usize; 3] = [4 << 10, 64 << 10, 1 << 20];
const ROUNDS: usize = 40;
/// Bytes that one library reads per round.
const ROUND_BYTES: usize = 32 << 20;
/// The size of ISA-L's table for one coefficient.
const TABLE_BYTES: usize = 32;

#[link(name = "isal")]
unsafe extern "C" {
    fn ec_init_tables(inputs: c_int, outputs: c_int, coefficients: *const u8, tables: *mut u8);
    fn ec_encode_data(
        length: c_int,
        inputs: c_int,
        outputs: c_int,
        tables: *const u8,
        sources: *const *const u8,
        targets: *const *mut u8,
    );
}

/// Computes output shards from input shards of the same length.
type Coding<'a> = &'a dyn Fn(&[&[u8]], &mut [&mut [u8]]);

/// ISA-L's form of a coding.
struct Isal {
    tables: Vec<u8>,
}

impl Isal {
    /// Learns the coefficients of a coding from what it makes of the identity matrix.
    fn like(coding: Coding<'_>, inputs: usize, outputs: usize) -> Self {
        let identity: Vec<u8> = (0..inputs * inputs).map(|at| u8::from(at / inputs == at % inputs)).collect();
        let mut coefficients = vec![0; outputs * inputs];
        let mut rows: Vec<_> = coefficients.chunks_mut(inputs).collect();
        coding(&identity.chunks(inputs).collect::<Vec<_>>(), &mut rows);
        let mut tables = vec![0; TABLE_BYTES * coefficients.len()];
        // SAFETY: there is a coefficient and a table for each pair of an input and an output.
        unsafe {
            ec_init_tables(inputs as c_int, outputs as c_int, coefficients.as_ptr(), tables.as_mut_ptr())
        };
        Self { tables }
    }

    fn code(&self, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        let length = inputs[0].len();
        assert_eq!(self.tables.len(), TABLE_BYTES * inputs.len() * outputs.len());
        assert!(inputs.iter().all(|it| it.len() == length) && outputs.iter().all(|it| it.len() == length));
        let sources: Vec<_> = inputs.iter().map(|shard| shard.as_ptr()).collect();
        let targets: Vec<_> = outputs.iter_mut().map(|shard| shard.as_mut_ptr()).collect();
        let [length, inputs, outputs] = [length, sources.len(), targets.len()].map(|it| it as c_int);
        // SAFETY: the numbers and the lengths were checked above.
        unsafe {
            ec_encode_data(length, inputs, outputs, self.tables.as_ptr(), sources.as_ptr(), targets.as_ptr())
        };
    }
}

fn main() {
    println!("kernel: {:?}; GB of input per second and core, the best of {ROUNDS} rounds", Kernel::fastest());
    println!(
        "{:>5} {:>8} | {:>21} | {:>21} | {:>21}",
        "", "", "encode", "rebuild one shard", "rebuild m shards"
    );
    println!("{:>5} {:>8}{}", "code", "shard", " | mooseng  ISA-L  ratio".repeat(3));
    for (k, m) in SHAPES {
        let coder = ErasureCoder::new(k, m).unwrap();
        let encode = |data: &[&[u8]], parity: &mut [&mut [u8]]| coder.encode(data, parity).unwrap();
        // The first data shards are lost. The last parity shards replace them, so that no output is a plain XOR.
        let rebuild = |left: &[&[u8]], lost: &mut [&mut [u8]]| {
            let indexes = (lost.len()..k).chain(k + m - lost.len()..k + m);
            let available: Vec<_> = indexes.zip(left.iter().copied()).collect();
            let mut wanted: Vec<_> = lost.iter_mut().map(|shard| &mut **shard).enumerate().collect();
            coder.rebuild(&available, &mut wanted).unwrap();
        };
        for length in LENGTHS {
            let codings: [(Coding<'_>, usize); 3] = [(&encode, m), (&rebuild, 1), (&rebuild, m)];
            let columns = codings.map(|(coding, outputs)| {
                let [ours, theirs] = race(coding, k, outputs, length);
                format!(" | {ours:>7.1} {theirs:>6.1} {:>6.2}", ours / theirs)
            });
            println!("{:>5} {:>4} KiB{}", format!("{k}+{m}"), length >> 10, columns.concat());
        }
    }
}

/// Returns the best rates of a coding and of ISA-L's equivalent, in GB/s.
fn race(ours: Coding<'_>, inputs: usize, outputs: usize, length: usize) -> [f64; 2] {
    let isal = Isal::like(ours, inputs, outputs);
    let codings: [Coding<'_>; 2] = [ours, &|inputs, outputs| isal.code(inputs, outputs)];
    let shard = |number: usize| (0..length).map(|at| (at * 7 + at / 251 + number * 31) as u8).collect();
    let shards: Vec<Vec<u8>> = (0..inputs).map(shard).collect();
    let sources: Vec<&[u8]> = shards.iter().map(Vec::as_slice).collect();
    let mut results = vec![vec![0; length]; outputs];
    let [expected, found] = codings.map(|coding| {
        let mut results = results.clone();
        coding(&sources, &mut results.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>());
        results
    });
    assert!(expected == found, "ISA-L computes other bytes");

    let mut targets: Vec<&mut [u8]> = results.iter_mut().map(Vec::as_mut_slice).collect();
    let (times, mut best) = ((ROUND_BYTES / (inputs * length)).max(1), [Duration::MAX; 2]);
    for _ in 0..ROUNDS {
        for (coding, best) in codings.iter().zip(&mut best) {
            let started = Instant::now();
            (0..times).for_each(|_| coding(black_box(&sources), &mut targets));
            *best = started.elapsed().min(*best);
        }
    }
    best.map(|time| (times * inputs * length) as f64 / time.as_secs_f64() / 1e9)
}

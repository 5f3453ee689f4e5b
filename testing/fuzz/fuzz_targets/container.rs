//! Fuzzes the recovery of a container of packed copies. Every copy that it lists lies within the file, and a second
//! start lists the same ones. Scrubbing and compaction then read them.
#![no_main]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use mooseng_chunkserver::{ChunkEngine, Now};
use mooseng_env::{Disk, Entropy, MemoryDisk};
use mooseng_types::ClusterId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// With a salt of zero, a hash's seed is its position.
const PATH: &str = "/disk/packs/00000001.0000000000000000.pack";
const SECTOR: usize = 512;
const HEAD: usize = 4096;
const ENTRY: usize = 32;

#[derive(Debug)]
struct Constant;

impl Entropy for Constant {
    fn fill(&self, into: &mut [u8]) {
        into.fill(3);
    }
}

fn open(disk: &MemoryDisk) -> std::io::Result<ChunkEngine> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    ChunkEngine::open(
        vec![(disk, "/disk".into())],
        ClusterId::from_bytes([1; 16]),
        &Constant,
        [2; 16],
        String::new(),
    )
}

fn sign(unit: &mut [u8], position: usize) {
    let (content, hash) = unit.split_at_mut(unit.len() - 8);
    hash.copy_from_slice(&xxh3_64_with_seed(content, position as u64).to_le_bytes());
}

/// The input has a mask of torn sectors, 32 bytes of the head, 8 of its bitmap, and the records. An entry whose hash is
/// zero gets the right one.
fn container(data: &[u8]) -> Option<Vec<u8>> {
    let (start, records) = data.split_at_checked(41)?;
    let mut head = [0; HEAD];
    head[..32].copy_from_slice(&start[1..33]);
    head[SECTOR..][..8].copy_from_slice(&start[33..]);
    for (index, sector) in head.chunks_mut(SECTOR).enumerate().take(5) {
        if start[0] & 1 << index == 0 {
            sign(sector, index * SECTOR);
        }
    }
    let mut bytes = [&head, &head, records].concat();
    let (entries, _) = bytes.as_chunks_mut::<ENTRY>();
    for (index, entry) in entries.iter_mut().enumerate().skip(2 * HEAD / ENTRY) {
        if entry[0] == b'R' && entry.ends_with(&[0; 8]) {
            sign(entry, index * ENTRY);
        }
    }
    Some(bytes)
}

fuzz_target!(|data: &[u8]| {
    let disk = MemoryDisk::new(1 << 30);
    drop(open(&disk).expect("an empty disk opens"));
    disk.create_dir_all(Path::new("/disk/packs")).expect("a folder in memory");
    disk.write_whole(Path::new(PATH), container(data).as_deref().unwrap_or(data))
        .expect("the disk has free space");
    let Ok(first) = open(&disk) else { return };
    for copy in first.packed_copies() {
        assert!(copy.range.end <= copy.file.len().expect("a file in memory"), "{:?}", copy.range);
    }
    let listed = first.copies();
    drop(first);
    let second = open(&disk).expect("a recovered disk opens");
    assert_eq!(second.copies(), listed);
    for unix_s in [0, 30 * 86_400] {
        second.run_housekeeping(Now { mono: Duration::from_secs(unix_s), unix_s }, Duration::ZERO);
    }
});

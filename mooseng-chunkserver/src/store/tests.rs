//! Tests the store against a vector model, power cuts, full disks, failing disks and corruption.

mod backups;
mod catalogue;
mod corruption;
mod deliveries;
mod failures;
mod fetch;
mod hotplug;
mod in_doubt;
mod index;
mod invariants;
mod io;
mod killed;
mod leases;
mod new_copies;
mod open;
mod origins;
mod overwrites;
mod packed;
mod parallel_writes;
mod quarantine;
mod shards;
mod shortage;
mod verify;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, FsDisk, MemoryDisk, SystemEntropy};
use mooseng_protocol::checksum;
use mooseng_protocol::token::Token;
use mooseng_types::{BLOCK_SIZE, ChunkId, ChunkVersion, ClusterId, ReplicaId, SessionId};
use proptest::prelude::*;

use super::{Chunk, ReadBytes, ReadRequest, ReadResult, StagedCopy, Store, StoreError, WriteDependency};
use crate::copy_events::{CopyEvent, CopyEvents, PendingReport};
use crate::identity::mark_disk;
use mooseng_env::BufferPool;

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const ROOT: &str = "/disk";
const SPAN: u64 = 5 * BLOCK_SIZE;

fn open(disk: &Arc<dyn Disk>, root: &Path) -> (Store, Arc<CopyEvents>) {
    let events = Arc::<CopyEvents>::default();
    let disks = vec![(Arc::clone(disk), root.to_owned())];
    mark(&**disk, root);
    (Store::open(disks, CLUSTER, 0, Arc::clone(&events)).unwrap(), events)
}

fn mark(disk: &dyn Disk, root: &Path) {
    disk.create_dir_all(root).unwrap();
    mark_disk(disk, &SystemEntropy, root, CLUSTER, ClusterId::from_bytes([1; 16])).unwrap();
}

fn present_event(at: u32, in_doubt: bool) -> CopyEvent {
    CopyEvent::Present { version: version(at), in_doubt, verified: false }
}

fn verified_event(at: u32) -> CopyEvent {
    CopyEvent::Present { version: version(at), in_doubt: false, verified: true }
}

fn memory(capacity: u64) -> (MemoryDisk, Arc<dyn Disk>, Store, Arc<CopyEvents>) {
    let memory = MemoryDisk::new(capacity);
    let disk: Arc<dyn Disk> = Arc::new(memory.clone());
    let (store, events) = open(&disk, Path::new(ROOT));
    (memory, disk, store, events)
}

fn id(raw: u64) -> ReplicaId {
    ReplicaId::full_copy(ChunkId::from_raw(raw))
}

fn version(raw: u32) -> ChunkVersion {
    ChunkVersion::from_raw(raw)
}

fn token(replica: ReplicaId, base: u32, at: u32, create: bool) -> Token {
    Token {
        part: replica,
        base_version: version(base),
        version: version(at),
        read: true,
        write: true,
        create,
        session: SessionId::from_raw(1),
        expiry_unix_s: u64::MAX,
    }
}

fn put(chunk: &Arc<Chunk>, token: &Token, offset: u64, bytes: &[u8]) -> Result<(), StoreError> {
    put_after(chunk, token, WriteDependency::Nothing, offset, bytes)
}

fn put_after(
    chunk: &Arc<Chunk>,
    token: &Token,
    dependency: WriteDependency,
    offset: u64,
    bytes: &[u8],
) -> Result<(), StoreError> {
    let sums = checksum::of_range(chunk.id(), offset, bytes);
    chunk.write(Duration::from_secs(100), token, dependency, offset, bytes, &sums)
}

fn request(oldest: u32, offset: u64, length: u64) -> ReadRequest {
    ReadRequest { oldest: version(oldest), offset, length, verify: false, intact: false, not_in_doubt: false }
}

/// Returns the bytes of a read, verified as a client would.
fn verified(replica: ReplicaId, result: ReadResult) -> (u64, Vec<u8>) {
    let bytes = match result.bytes {
        ReadBytes::Nothing => vec![],
        ReadBytes::Memory { buffer, from, length } => buffer[from..from + length].to_vec(),
        ReadBytes::File(bytes) => {
            let mut read = vec![0; bytes.length];
            bytes.file.read_exact_at(&mut read, bytes.offset).unwrap();
            read
        }
    };
    assert!(checksum::matches(replica, result.offset, &bytes, &result.checksums), "{replica}: bad checksums");
    (result.offset, bytes)
}

/// Reads exactly a range; bytes beyond the copy are left out.
fn get(chunk: &Arc<Chunk>, offset: u64, length: u64) -> Result<Vec<u8>, StoreError> {
    let buffers = BufferPool::new(8 << 20);
    let result = chunk.read(Duration::from_secs(200), &request(0, offset, length), &buffers)?;
    let copy_length = result.copy_length;
    let (start, bytes) = verified(chunk.id(), result);
    let from = offset.min(copy_length).saturating_sub(start) as usize;
    let to = ((offset + length).min(copy_length).saturating_sub(start) as usize).min(bytes.len());
    Ok(bytes[from.min(to)..to].to_vec())
}

#[derive(Clone, Debug)]
enum Step {
    Write { offset: u64, length: usize, fill: u8 },
    Truncate(u64),
    Sync,
    Clean,
    Read { offset: u64, length: u64 },
    Reopen,
}

fn steps(max: usize) -> impl Strategy<Value = Vec<Step>> {
    let near_border = prop_oneof![0..SPAN, (0u64..5, 0u64..3).prop_map(|(b, d)| b * BLOCK_SIZE + d)];
    let length = prop_oneof![1usize..100, 1usize..200_000, Just(BLOCK_SIZE as usize)];
    let step = prop_oneof![
        6 => (near_border.clone(), length, any::<u8>())
            .prop_map(|(offset, length, fill)| Step::Write { offset, length, fill }),
        2 => near_border.clone().prop_map(Step::Truncate),
        1 => Just(Step::Sync),
        1 => Just(Step::Clean),
        4 => (near_border, 1u64..200_000).prop_map(|(offset, length)| Step::Read { offset, length }),
        1 => Just(Step::Reopen),
    ];
    prop::collection::vec(step, 1..max)
}

fn pattern(length: usize, fill: u8) -> Vec<u8> {
    (0..length).map(|i| fill ^ (i / 256) as u8).collect()
}

fn write_model(model: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let (start, end) = (offset as usize, offset as usize + bytes.len());
    if model.len() < end {
        model.resize(end, 0);
    }
    model[start..end].copy_from_slice(bytes);
}

fn check_content(chunk: &Arc<Chunk>, model: &[u8]) {
    let mut at = 0;
    while at < model.len() {
        let length = (model.len() - at).min(1 << 20);
        assert!(get(chunk, at as u64, length as u64).unwrap() == model[at..at + length], "from {at}");
        at += length;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn copies_and_shards_match_vector_model(
        steps in steps(60), owner in prop::collection::vec(0usize..3, 60),
    ) {
        let (_, disk, mut store, _) = memory(u64::MAX);
        let replicas = [0, 1, 48].map(|index| ReplicaId::new(id(0x1ff).chunk(), index).unwrap());
        let tokens = replicas.map(|replica| token(replica, 1, 1, true));
        let mut chunks = replicas.map(|replica| store.find_or_place(replica).unwrap());
        let mut models: [Vec<u8>; 3] = Default::default();
        for (chunk, token) in chunks.iter().zip(&tokens) {
            chunk.truncate(Duration::ZERO, token, 0).unwrap();
        }
        for (step, owner) in steps.into_iter().zip(owner) {
            let (chunk, token, model) = (&chunks[owner], &tokens[owner], &mut models[owner]);
            match step {
                Step::Write { offset, length, fill } => {
                    let bytes = pattern(length, fill);
                    put(chunk, token, offset, &bytes).unwrap();
                    write_model(model, offset, &bytes);
                }
                Step::Truncate(length) => {
                    chunk.truncate(Duration::from_secs(100), token, length).unwrap();
                    model.resize(length as usize, 0);
                }
                Step::Sync => chunk.sync(Duration::from_secs(100), token).unwrap(),
                Step::Clean => chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap(),
                Step::Read { offset, length } => {
                    let end = model.len().min((offset + length) as usize);
                    let expected = &model[end.min(offset as usize)..end];
                    prop_assert!(get(chunk, offset, length).unwrap() == expected);
                }
                Step::Reopen => {
                    // As after a kill: nothing was closed, everything written is in the page cache.
                    drop((chunks, store));
                    store = open(&disk, Path::new(ROOT)).0;
                    chunks = replicas.map(|replica| store.find(replica).unwrap());
                    prop_assert!(store.list().iter().all(|copy| !copy.in_doubt));
                }
            }
        }
        for (chunk, model) in chunks.iter().zip(&models) {
            check_content(chunk, model);
        }
    }

    #[test]
    fn power_cut_keeps_synced_data_readable(
        before in steps(12), after in steps(12), seed: u64, clean: bool,
    ) {
        let (memory, disk, store, _) = memory(u64::MAX);
        let token = token(id(5), 1, 1, true);
        let chunk = store.find_or_place(id(5)).unwrap();
        chunk.truncate(Duration::ZERO, &token, 0).unwrap();
        // Every value that a byte has had since the sync; the last of them is what it was synced with.
        let mut model = Vec::new();
        apply(&chunk, &token, &before, &mut model, &mut |_, _| {});
        chunk.sync(Duration::from_secs(100), &token).unwrap();
        if clean {
            chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap();
        }
        let synced = model.clone();
        let mut written: HashMap<u64, Vec<u8>> = HashMap::new();
        let mut shortest = synced.len();
        apply(&chunk, &token, &after, &mut model, &mut |offset, model| {
            shortest = shortest.min(model.len());
            for at in offset..model.len() as u64 {
                written.entry(at / 512).or_default();
            }
        });
        drop((chunk, store));
        let mut state = seed | 1;
        memory.power_cut(|| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state & 1 == 0
        });
        let (store, events) = open(&disk, Path::new(ROOT));
        prop_assert_eq!(events.take(10), PendingReport::Incremental(vec![]), "the copy was synced, it must not be lost");
        let chunk = store.find(id(5)).unwrap();
        let length = chunk
            .read(Duration::ZERO, &request(1, 0, 1), &BufferPool::new(4 << 20))
            .unwrap()
            .copy_length;
        let remaining = get(&chunk, 0, length.min(1 << 20)).unwrap();
        for (at, byte) in remaining.iter().enumerate().take(synced.len().min(shortest)) {
            if !written.contains_key(&(at as u64 / 512)) {
                prop_assert_eq!(*byte, synced[at], "synced byte {} changed", at);
            }
        }
        if written.is_empty() && shortest == synced.len() {
            prop_assert!(remaining == synced);
        }
    }
}

/// Applies the modifying `steps`; `changed` receives the first offset that may have changed.
fn apply(
    chunk: &Arc<Chunk>,
    token: &Token,
    steps: &[Step],
    model: &mut Vec<u8>,
    changed: &mut dyn FnMut(u64, &Vec<u8>),
) {
    for step in steps {
        match step {
            Step::Write { offset, length, fill } => {
                let bytes = pattern(*length, *fill);
                put(chunk, token, *offset, &bytes).unwrap();
                let from = (model.len() as u64).min(*offset);
                let tail = model.split_off((*offset as usize + length).min(model.len()));
                write_model(model, *offset, &bytes);
                changed(from, model);
                model.extend(tail);
            }
            Step::Truncate(length) => {
                chunk.truncate(Duration::from_secs(100), token, *length).unwrap();
                let from = (model.len() as u64).min(*length);
                model.resize(*length as usize, 0);
                changed(from, model);
            }
            _ => {}
        }
    }
}

/// Writes a clean copy, damages it, and reopens the store.
fn damaged(damage: impl FnOnce(&dyn Disk, PathBuf, PathBuf)) -> (Arc<dyn Disk>, Store, Arc<CopyEvents>) {
    let (_, disk, store, _) = memory(u64::MAX);
    let chunk = store.find_or_place(id(0x2a)).unwrap();
    put(&chunk, &token(id(0x2a), 1, 1, true), 0, &pattern(200_000, 1)).unwrap();
    chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap();
    drop((chunk, store));
    let base = Path::new(ROOT).join("2a/000000000000002a");
    damage(&*disk, base.with_extension("data"), base.with_extension("meta"));
    let (store, events) = open(&disk, Path::new(ROOT));
    (disk, store, events)
}

fn flip(disk: &dyn Disk, path: &Path, at: u64) {
    let file = disk.open(path, OpenMode::Write).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

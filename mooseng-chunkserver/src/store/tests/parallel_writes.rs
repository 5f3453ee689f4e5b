//! Tests the writes and reads of one copy that are at the disk together.

mod gated_disk;

use std::thread::scope;
use std::time::Instant;

use self::gated_disk::{Gate, GatedDisk, PATIENCE};
use super::*;

const PIECE: u64 = 256 << 10;

/// A copy on a disk with a gate.
struct Gated {
    memory: MemoryDisk,
    disk: Arc<dyn Disk>,
    gate: Arc<Gate>,
    store: Store,
    chunk: Arc<Chunk>,
}

fn lease() -> Token {
    token(id(1), 1, 1, true)
}

/// Returns the content of a copy whose pieces have these fills.
fn pieces(fills: &[u8]) -> Vec<u8> {
    fills.iter().flat_map(|fill| pattern(PIECE as usize, *fill)).collect()
}

impl Gated {
    fn with(content: &[u8]) -> Self {
        let memory = MemoryDisk::new(u64::MAX);
        let gate = Arc::<Gate>::default();
        let disk: Arc<dyn Disk> = Arc::new(GatedDisk { memory: memory.clone(), gate: Arc::clone(&gate) });
        let (store, _) = open(&disk, Path::new(ROOT));
        let chunk = store.find_or_place(id(1)).unwrap();
        put(&chunk, &lease(), 0, content).unwrap();
        Self { memory, disk, gate, store, chunk }
    }

    fn write(&self, offset: u64, fill: u8) -> Result<(), StoreError> {
        // A new chunk's token has an origin, which is checked before each write.
        self.chunk.claim(&lease(), 0)?;
        put(&self.chunk, &lease(), offset, &pieces(&[fill]))
    }

    /// Waits until the copy has these [`Chunk::waiters`].
    fn await_waiters(&self, expected: (u32, u32)) {
        let begun = Instant::now();
        while self.chunk.waiters() != expected {
            assert!(begun.elapsed() < PATIENCE, "the waiters are {:?}", self.chunk.waiters());
            std::thread::yield_now();
        }
    }

    fn file_length(&self) -> u64 {
        self.memory
            .open(&self.store.disks()[0].layout().data_path(id(1)), OpenMode::Read)
            .unwrap()
            .len()
            .unwrap()
    }

    /// Restarts the server after a kill, and checks that the copy is intact and has this content.
    fn check_after_kill(self, content: &[u8]) {
        check_content(&self.chunk, content);
        drop((self.chunk, self.store));
        let (store, _) = open(&self.disk, Path::new(ROOT));
        assert!(!store.list()[0].in_doubt);
        let chunk = store.find(id(1)).unwrap();
        assert_eq!(chunk.measure().unwrap().1, content.len() as u64);
        check_content(&chunk, content);
    }
}

#[test]
fn overwrites_of_other_blocks_are_at_the_disk_together() {
    let copy = Gated::with(&pieces(&[1, 1, 1, 1]));
    let offsets = [0, PIECE, 3 * PIECE];
    copy.gate.hold(&offsets);
    scope(|scope| {
        let copy = &copy;
        for offset in offsets {
            scope.spawn(move || copy.write(offset, 2).unwrap());
        }
        let arrived = copy.gate.await_arrivals(3);
        copy.gate.release(&offsets);
        assert_eq!(arrived, offsets);
    });
    copy.check_after_kill(&pieces(&[2, 2, 1, 2]));
}

#[test]
fn reads_are_at_the_disk_together() {
    let copy = Gated::with(&pieces(&[1, 2]));
    let offsets = [0, PIECE];
    copy.gate.hold(&offsets);
    scope(|scope| {
        let chunk = &copy.chunk;
        for offset in offsets {
            scope.spawn(move || get(chunk, offset, PIECE).unwrap());
        }
        let arrived = copy.gate.await_arrivals(2);
        copy.gate.release(&offsets);
        assert_eq!(arrived, offsets);
    });
}

#[test]
fn writes_that_have_waited_for_a_reader_are_at_the_disk_together() {
    let copy = Gated::with(&pieces(&[1, 1, 1]));
    let offsets = [PIECE, 2 * PIECE];
    copy.gate.hold(&offsets);
    let permit = copy.chunk.permit(&mut copy.chunk.lock());
    scope(|scope| {
        let copy = &copy;
        for offset in offsets {
            scope.spawn(move || copy.write(offset, 2).unwrap());
        }
        copy.await_waiters((2, 0));
        drop(permit);
        let arrived = copy.gate.await_arrivals(2);
        copy.gate.release(&offsets);
        assert_eq!(arrived, offsets);
    });
    copy.check_after_kill(&pieces(&[1, 2, 2]));
}

#[test]
fn queued_appends_are_at_the_disk_together() {
    let copy = Gated::with(&pieces(&[1]));
    let offsets = [PIECE, 2 * PIECE, 4 * PIECE];
    let _queued = offsets.map(|offset| copy.chunk.announce_write(&lease(), offset..offset + PIECE));
    copy.gate.hold(&offsets);
    scope(|scope| {
        let copy = &copy;
        for offset in offsets {
            scope.spawn(move || copy.write(offset, 2).unwrap());
        }
        let arrived = copy.gate.await_arrivals(3);
        copy.gate.release(&offsets);
        assert_eq!(arrived, offsets);
    });
    copy.check_after_kill(&[pieces(&[1, 2, 2]), vec![0; PIECE as usize], pieces(&[2])].concat());
}

#[test]
fn copy_that_was_extended_for_a_queued_write_survives_a_kill() {
    let copy = Gated::with(b"short");
    let queued = copy.chunk.announce_write(&lease(), 2 * PIECE..3 * PIECE);
    copy.write(PIECE, 2).unwrap();
    drop(queued);
    let mut expected = vec![0; 3 * PIECE as usize];
    write_model(&mut expected, 0, b"short");
    write_model(&mut expected, PIECE, &pieces(&[2]));
    copy.check_after_kill(&expected);
}

#[test]
fn crash_leaves_no_zeros_in_place_of_a_single_append() {
    let copy = Gated::with(&pieces(&[1]));
    // The append, its repetition, a late repetition of the previous one, a write that has ended, and a fenced one.
    let _queued = [PIECE, PIECE, 0].map(|offset| copy.chunk.announce_write(&lease(), offset..offset + PIECE));
    drop(copy.chunk.announce_write(&lease(), 2 * PIECE..3 * PIECE));
    let _fenced = copy.chunk.announce_write(&token(id(1), 0, 0, true), 2 * PIECE..3 * PIECE);
    copy.gate.hold(&[PIECE]);
    scope(|scope| {
        scope.spawn(|| copy.write(PIECE, 2).unwrap());
        copy.gate.await_arrivals(1);
        let length = copy.file_length();
        copy.gate.release(&[PIECE]);
        assert_eq!(length, PIECE);
    });
}

#[test]
fn everything_else_waits_for_a_write_at_the_disk() {
    let now = Duration::from_secs(200);
    let others: [&(dyn Fn(&Gated) + Sync); 7] = [
        &|copy| copy.chunk.sync(now, &lease()).unwrap(),
        &|copy| copy.chunk.clean_if_idle(now, Duration::ZERO).unwrap(),
        &|copy| copy.chunk.seal().unwrap(),
        &|copy| copy.chunk.truncate(now, &lease(), PIECE).unwrap(),
        &|copy| assert!(get(&copy.chunk, 0, PIECE).unwrap() == pieces(&[2])),
        &|copy| put(&copy.chunk, &lease(), PIECE + 1, b"short").unwrap(),
        &|copy| put(&copy.chunk, &token(id(1), 1, 2, false), PIECE, &pieces(&[3])).unwrap(),
    ];
    for other in others {
        let copy = Gated::with(&pieces(&[1, 1]));
        copy.gate.hold(&[0]);
        scope(|scope| {
            scope.spawn(|| copy.write(0, 2).unwrap());
            copy.gate.await_arrivals(1);
            assert!(copy.chunk.try_lock().is_none());
            let waiter = scope.spawn(|| other(&copy));
            while copy.chunk.waiters().1 == 0 {
                assert!(!waiter.is_finished());
                std::thread::yield_now();
            }
            copy.gate.release(&[0]);
        });
        assert!(get(&copy.chunk, 0, PIECE).unwrap() == pieces(&[2]));
    }
}

#[test]
fn sync_covers_the_running_write() {
    let copy = Gated::with(&pieces(&[1, 1]));
    copy.chunk.sync(Duration::ZERO, &lease()).unwrap();
    copy.gate.hold(&[0]);
    scope(|scope| {
        scope.spawn(|| copy.write(0, 2).unwrap());
        copy.gate.await_arrivals(1);
        scope.spawn(|| copy.chunk.sync(Duration::ZERO, &lease()).unwrap());
        copy.await_waiters((0, 1));
        copy.gate.release(&[0]);
    });
    drop((copy.chunk, copy.store));
    copy.memory.power_cut(|| false);
    let (store, _) = open(&copy.disk, Path::new(ROOT));
    assert!(get(&store.find(id(1)).unwrap(), 0, PIECE).unwrap() == pieces(&[2]));
}

#[test]
fn failed_write_leaves_those_beside_it_intact() {
    let copy = Gated::with(&pieces(&[1, 1, 1]));
    copy.gate.hold(&[0, PIECE, 2 * PIECE]);
    copy.gate.fail(0);
    scope(|scope| {
        let failing = scope.spawn(|| copy.write(0, 2));
        copy.gate.await_arrivals(1);
        let earlier = scope.spawn(|| copy.write(PIECE, 2).unwrap());
        scope.spawn(|| copy.write(2 * PIECE, 2).unwrap());
        copy.gate.await_arrivals(3);
        copy.gate.release(&[PIECE]);
        earlier.join().unwrap();
        copy.gate.release(&[0]);
        assert!(matches!(failing.join().unwrap(), Err(StoreError::NoSpace { .. })));
        copy.gate.release(&[2 * PIECE]);
    });
    let mut expected = pieces(&[1, 2, 2]);
    write_model(&mut expected, 0, &pieces(&[2])[..=PIECE as usize / 2]);
    copy.check_after_kill(&expected);
}

#[test]
fn readers_and_syncs_among_many_writers_see_only_whole_writes() {
    const WRITERS: u64 = 4;
    const ROUNDS: u8 = 6;
    let copy = Gated::with(&[]);
    scope(|scope| {
        let copy = &copy;
        for writer in 0..WRITERS {
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    let offset = (u64::from(round % 3) * WRITERS + writer) * PIECE;
                    let _queued = copy.chunk.announce_write(&lease(), offset..offset + PIECE);
                    copy.write(offset, round).unwrap();
                }
            });
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    // This verifies the bytes against the checksums.
                    get(&copy.chunk, writer * PIECE, 2 * PIECE).unwrap();
                    copy.chunk.sync(Duration::ZERO, &lease()).unwrap();
                    copy.chunk.clean_if_idle(Duration::from_secs(200), Duration::ZERO).unwrap();
                }
            });
        }
    });
    copy.check_after_kill(&pieces(&[3, 3, 3, 3, 4, 4, 4, 4, 5, 5, 5, 5]));
}

//! Tests the checksums of partly overwritten blocks.

use super::*;

const LENGTH: usize = 100_000;
/// The time of [`put`].
const NOW: Duration = Duration::from_secs(100);

/// A dirty copy whose first block an overwrite has verified.
struct Overwritten {
    disk: Arc<dyn Disk>,
    store: Store,
    chunk: Arc<Chunk>,
}

impl Overwritten {
    fn new() -> Self {
        let (_, disk, store, _) = memory(u64::MAX);
        let chunk = store.find_or_place(id(0x2a)).unwrap();
        let copy = Self { disk, store, chunk };
        copy.write(NOW, 0, &pattern(LENGTH, 1)).unwrap();
        copy.write(NOW, 4096, &pattern(4096, 2)).unwrap();
        copy
    }

    fn write(&self, now: Duration, offset: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let sums = checksum::of_range(id(0x2a), offset, bytes);
        self.chunk.write(now, &token(id(0x2a), 1, 1, true), WriteDependency::Nothing, offset, bytes, &sums)
    }

    fn damage(&self, at: u64) {
        flip(&*self.disk, &Path::new(ROOT).join("2a/000000000000002a.data"), at);
    }
}

#[test]
fn repeated_overwrite_never_hides_damage() {
    // Before the range, in it, and after it.
    for at in [0, 8191, 8192, 12_287, 12_288, BLOCK_SIZE - 1] {
        let copy = Overwritten::new();
        copy.damage(at);
        copy.write(NOW, 8192, &pattern(4096, 3)).expect("a verified block is not read again");
        assert!(matches!(get(&copy.chunk, 0, 10), Err(StoreError::Broken { .. })), "damage at {at}");
        assert!(copy.store.list().is_empty());
    }
}

#[test]
fn damage_under_an_overwrite_puts_a_killed_servers_copy_in_doubt() {
    let copy = Overwritten::new();
    copy.damage(100);
    copy.write(NOW, 8192, &pattern(4096, 3)).unwrap();
    let Overwritten { disk, store, chunk } = copy;
    drop((chunk, store));
    let listed = open(&disk, Path::new(ROOT)).0.list();
    assert_eq!(listed.iter().map(|copy| copy.in_doubt).collect::<Vec<_>>(), [true]);
}

#[test]
fn verification_covers_one_block_of_a_dirty_copy_for_a_minute() {
    type Access = fn(&Overwritten) -> Result<(), StoreError>;
    let accesses: [Access; 3] = [
        |copy| copy.write(NOW, 70_000, b"another block"),
        |copy| copy.write(NOW + Duration::from_secs(60), 8192, b"later"),
        |copy| {
            copy.chunk.clean_if_idle(NOW, Duration::ZERO).unwrap();
            copy.write(NOW, 8192, b"dirty again")
        },
    ];
    for access in accesses {
        let copy = Overwritten::new();
        [100, 66_000].into_iter().for_each(|at| copy.damage(at));
        assert!(matches!(access(&copy), Err(StoreError::Broken { .. })));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn overwrites_across_block_and_copy_ends_keep_exact_checksums(
        writes in prop::collection::vec((0usize..3, 0u64..6000, 1usize..6000, any::<u8>()), 1..30),
    ) {
        let copy = Overwritten::new();
        let mut model = pattern(LENGTH, 1);
        write_model(&mut model, 4096, &pattern(4096, 2));
        for (near, distance, length, fill) in writes {
            let offset = [0, BLOCK_SIZE - 5000, model.len() as u64 - 5000][near] + distance;
            copy.write(NOW, offset, &pattern(length, fill)).unwrap();
            write_model(&mut model, offset, &pattern(length, fill));
        }
        check_content(&copy.chunk, &model);
    }
}

//! A scrub finds damage anywhere in a store, and deleted rows return their space.

use std::fs;

use super::*;

fn scrub(store: &FjallStore) -> Result<(), fjall::Error> {
    let mut cursor = ScrubCursor::START;
    while cursor != ScrubCursor::Done {
        store.scrub(&mut cursor)?;
    }
    Ok(())
}

fn tables(store: &FjallStore) -> Vec<PathBuf> {
    fs::read_dir(store.engine().rows.path().join("tables")).unwrap().map(|it| it.unwrap().path()).collect()
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Returns a store with 2 MiB of inline data, whose files change only on request.
fn filled(dir: &Path) -> (FjallStore, Batch) {
    let store = FjallStore::open(dir).unwrap();
    assert!(store.reopen(Compaction::Suspended));
    let noise = |row: u64| {
        (0..512)
            .flat_map(|at| xxhash_rust::xxh3::xxh3_64_with_seed(b"", row << 9 | at).to_le_bytes())
            .collect()
    };
    let rows = (0..512).map(|row| (format!("n{row:08}").into_bytes(), Some(noise(row)))).collect();
    let batch = Batch { applied_index: 1, rows };
    store.write(&batch);
    (store, batch)
}

#[test]
fn scrub_finds_flipped_bits_and_undecodable_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = filled(dir.path());
    let table = tables(&store).remove(0);
    let length = fs::read(&table).unwrap().len();
    for at in [0, length / 2, length - 1500, length - 1] {
        scrub(&store).unwrap();
        flip(&table, at);
        assert!(damage::is_damage(&scrub(&store).unwrap_err()), "byte {at}");
        flip(&table, at);
    }
    store.write(&Batch { applied_index: 2, rows: [(b"w12345678".to_vec(), Some(Bytes::new()))].into() });
    assert!(damage::is_damage(&scrub(&store).unwrap_err()));
}

#[test]
fn damaged_manifest_is_not_opened() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = filled(dir.path());
    let keyspace = store.engine().rows.path().to_owned();
    let manifest = keyspace.join(format!("v{}", fs::read(keyspace.join("current")).unwrap()[0]));
    drop(store);
    for at in (0..fs::read(&manifest).unwrap().len()).step_by(16) {
        flip(&manifest, at);
        assert!(damage::is_damage(&FjallStore::open(dir.path()).unwrap_err()), "byte {at}");
        flip(&manifest, at);
    }
}

#[test]
fn deleted_rows_return_their_space_once_no_view_needs_them() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut batch) = filled(dir.path());
    let on_disk = || tables(&store).iter().map(|it| it.metadata().unwrap().len()).sum::<u64>();
    let view = store.view();
    batch.rows.values_mut().skip(1).for_each(|value| *value = None);
    store.write(&batch);
    store.reclaim(1 << 20).unwrap();
    assert!(on_disk() > 2 << 20 && all(&*view, |_| {}).len() == 512);
    drop(view);
    store.reclaim(1 << 20).unwrap();
    assert!(on_disk() < 64 << 10, "{}", on_disk());
    assert!(store.resume_compaction());
    batch.rows.iter().for_each(|(key, value)| assert_eq!(store.get(key), *value));
}

#[test]
fn view_retains_one_copy_of_the_store_until_it_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    let on_disk = || tables(&store).iter().map(|it| it.metadata().unwrap().len()).sum::<u64>();
    let rewrite = |round: u8| {
        let row = |key: u8| (vec![key], Some(Bytes::from(vec![round; 1 << 16])));
        store.write(&Batch { applied_index: round.into(), rows: (0..160).map(row).collect() });
        store.engine().rows.major_compact().unwrap();
        store.reclaim(u64::MAX).unwrap();
    };
    rewrite(0);
    let (view, one_copy) = (store.view(), on_disk());
    assert_eq!(store.revoke_costly_views(), 0, "it retains nothing yet");
    (1..6).for_each(rewrite);
    assert!(on_disk() < 4 * one_copy, "{} bytes for a store of {one_copy}", on_disk());
    assert!(all(&*view, |_| {}).iter().filter(|(_, value)| value[0] == 0).count() == 160);
    let retained = on_disk();
    assert_eq!(store.revoke_costly_views(), 1);
    assert!(view.is_revoked() && on_disk() <= retained - one_copy);
}

//! Tests of archives, from the stores' views to their rows.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_meta::{BASE, Batch, Membership, MemoryStore, MetaState, MetaStore};
use mooseng_protocol::backup::{ArchiveError, BackupKey};
use mooseng_protocol::pb;
use mooseng_types::{CellId, ClusterId, TimeNs};

use super::archive::Archive;
use super::pages::{PAGE_BYTES, Pages};

fn key() -> BackupKey {
    BackupKey::new(&[1; 32])
}

/// Returns a store in epoch 4 with this many filler rows, four to a page.
pub(crate) fn store(fillers: u8) -> Arc<dyn MetaStore> {
    let mut state = MetaState::open(Arc::new(MemoryStore::new()), CellId::ROOT).unwrap();
    state.bootstrap(1, 1, Membership { epoch: 4, members: vec![] });
    let batch = state.freeze().unwrap();
    state.store().write(&batch);
    let rows = (0..fillers).map(|it| (vec![0xff, it], Some(vec![it; PAGE_BYTES / 4].into()))).collect();
    state.store().write(&Batch { applied_index: 1, rows });
    Arc::clone(state.store())
}

/// Returns the header and the pages of an archive.
pub(crate) fn records(store: &dyn MetaStore, id: &str) -> Vec<Bytes> {
    let pages = Pages {
        view: store.view().into(),
        cell: CellId::ROOT,
        cluster: ClusterId::from_bytes([9; 16]),
        created: TimeNs::from_raw(5),
        servers: vec![],
        key: key(),
    };
    let (mut request, mut records) =
        (pb::ExportMetadataRequest { id: id.into(), ..Default::default() }, vec![]);
    while request.number == 0 || !request.from.is_empty() {
        let reply = pages.read(&request).unwrap();
        records.extend([reply.header, reply.page].into_iter().filter(|it| !it.is_empty()));
        (request.number, request.from) = (request.number + 1, reply.next);
    }
    records
}

fn verify(bytes: &[u8], key: Option<&BackupKey>) -> Result<u64, ArchiveError> {
    Archive::open(bytes, key)?.verify()
}

#[test]
fn archive_has_every_row_and_needs_its_own_pages_in_order() {
    let store = store(9);
    let (own, other) = (records(&*store, "a"), records(&*store, "b"));
    let (bytes, mut read, mut stored) = (own.concat(), vec![], vec![]);
    let mut archive = Archive::open(&bytes[..], Some(&key())).unwrap();
    while let Some(page) = archive.next_page().unwrap() {
        read.extend(page.rows);
    }
    store.view().scan(&[], &mut |key, value| {
        stored.extend((key != BASE).then(|| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))));
        true
    });
    assert!(own.len() == 4 && read == stored);
    let all = [own, other].concat();
    for order in [&[0, 1, 2][..], &[0, 1, 3], &[0, 2, 1, 3], &[0, 1, 6, 3], &[0, 1, 2, 3, 3]] {
        let spliced: Vec<_> = order.iter().map(|at| all[*at].clone()).collect();
        assert!(verify(&spliced.concat(), None).is_err(), "{order:?}");
    }
}

#[test]
fn any_truncation_damage_or_other_key_is_refused() {
    let bytes = records(&*store(0), "a").concat();
    verify(&bytes, None).unwrap();
    assert!(matches!(verify(&bytes, Some(&BackupKey::new(&[2; 32]))), Err(ArchiveError::Foreign)));
    for at in 0..bytes.len() {
        assert!(matches!(verify(&bytes[..at], None), Err(ArchiveError::Truncated)), "{at}");
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(verify(&damaged, None).is_err(), "{at}");
    }
}

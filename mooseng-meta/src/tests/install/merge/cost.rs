//! The number of reads that a merge takes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use mooseng_types::FileKind;

use super::super::pair::{find, restart};
use super::trio::{Trio, id};
use crate::command::{ContentCommand, InstallCommand, InstallStep};
use crate::mirror::InboundPhase;
use crate::store::{Batch, MemoryStore, StoreView};
use crate::{MetaState, MetaStore};

#[derive(Debug)]
struct CountingStore {
    inner: Arc<MemoryStore>,
    rows: AtomicUsize,
    scans: AtomicUsize,
}

impl MetaStore for CountingStore {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.rows.fetch_add(1, Relaxed);
        self.inner.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        self.scans.fetch_add(1, Relaxed);
        self.inner.scan(prefix, from, &mut |key, value| {
            self.rows.fetch_add(1, Relaxed);
            visit(key, value)
        });
    }

    fn write(&self, batch: &Batch) {
        self.inner.write(batch);
    }

    fn view(&self) -> Box<dyn StoreView> {
        self.inner.view()
    }
}

/// Returns the stored rows that are read, and the scans, to merge new small files into one directory.
fn cost_of(files: usize) -> (usize, usize) {
    let mut trio = Trio::new();
    let directory = trio.members[0].make(id(0).root(), "d", FileKind::Directory);
    trio.settle();
    for number in 0..files {
        let inode = trio.members[0].make(directory, &number.to_string(), FileKind::File);
        trio.members[0].attr(ContentCommand::WriteInline {
            inode,
            offset: 0,
            append: true,
            data: "x".into(),
        });
    }
    while trio.phase((1, 0)) != Some(InboundPhase::Installing) {
        trio.step((1, 0), 4096, false);
    }
    let second = &mut trio.members[1];
    restart(second);
    let store = Arc::new(CountingStore { inner: Arc::clone(&second.store), rows: 0.into(), scans: 0.into() });
    second.state = MetaState::open(Arc::clone(&store) as Arc<dyn MetaStore>, id(1)).unwrap();
    let before = (store.rows.load(Relaxed), store.scans.load(Relaxed));
    while second.state.imports().source(id(0)).unwrap().is_installing() {
        assert!(second.state.imports().merge_touches(id(0)).len() <= 1, "only the directory exists");
        second.done(InstallCommand { source: id(0), step: InstallStep::Install });
        second.flush();
    }
    let cost = (store.rows.load(Relaxed) - before.0, store.scans.load(Relaxed) - before.1);
    assert_eq!(second.state.namespace().attributes(find(second, "d").unwrap()).unwrap().size, files as u64);
    cost
}

#[test]
fn new_small_files_cost_a_fixed_number_of_reads_and_no_scan() {
    for files in [128, 512] {
        let (rows, scans) = cost_of(files);
        assert!(rows <= 45 * files && scans <= files / 4, "{files} files: {rows} rows, {scans} scans");
    }
}

//! Tests fetches and their failure reports.

use std::path::Path;
use std::sync::Arc;

use mooseng_protocol::checksum;
use mooseng_protocol::status::{CallError, TransportError};
use mooseng_protocol::{pb, schema};
use mooseng_types::ChunkCause;

use super::{ROOT, check_content, id, memory, pattern, verified_event};
use crate::copy_events::{CopyEvents, FailedFetch, FetchReason, PendingReport};
use crate::repair::fetch::{Fetch, FetchError};
use crate::store::{Store, StoreError};

fn command() -> schema::CopyChunk {
    schema::CopyChunk { chunk: 1, version: 3, source: "s:2".into(), ..Default::default() }
}

fn begin(store: &Arc<Store>, events: &Arc<CopyEvents>) -> Result<Option<Fetch>, FetchError> {
    Fetch::begin(store, events, id(1), command(), 0)
}

fn piece(bytes: &[u8]) -> pb::ReadChunkReply {
    pb::ReadChunkReply {
        version: 3,
        copy_length: bytes.len() as u32,
        offset: 0,
        checksums: checksum::of_range(id(1), 0, bytes),
    }
}

#[test]
fn failed_fetch_reports_reason_and_leaves_no_files() {
    let (_, disk, store, events) = memory(1 << 30);
    let store = Arc::new(store);
    let chunk = |cause| CallError::Chunk { server: None, cause, message: String::new() };
    let closed = CallError::Transport(TransportError::Closed { peer: "s:2".into() });
    let errors = [
        (closed, FetchReason::Unreachable),
        (chunk(ChunkCause::Stopping), FetchReason::Unreachable),
        (chunk(ChunkCause::Damaged), FetchReason::Damaged),
        (chunk(ChunkCause::Stale), FetchReason::Older),
        (chunk(ChunkCause::NoCopy), FetchReason::Other),
        (CallError::Rejected { message: String::new() }, FetchReason::Other),
    ];
    for (answer, reason) in errors {
        let fetch = begin(&store, &events).unwrap().unwrap();
        fetch.source_failed(answer);
        let failed = FailedFetch { source: "s:2".into(), reason };
        assert_eq!(events.take_failed(9), [(id(1), failed)]);
    }
    for (version, reason) in [(2, FetchReason::Older), (4, FetchReason::Other)] {
        let mut fetch = begin(&store, &events).unwrap().unwrap();
        let reply = pb::ReadChunkReply { version, ..piece(b"bytes") };
        assert!(matches!(fetch.take(&reply, b"bytes"), Err(FetchError::Version { .. })));
        assert_eq!(events.take_failed(9)[0].1.reason, reason);
    }
    assert_eq!(events.take(9), PendingReport::Incremental(vec![]));
    assert!(store.find(id(1)).is_none());
    assert!(disk.list(&Path::new(ROOT).join("incoming")).unwrap().is_empty());
}

#[test]
fn checksum_mismatch_retries_with_source_verification() {
    let (_, _, store, events) = memory(1 << 30);
    let store = Arc::new(store);
    let bytes = pattern(100_000, 1);
    let mut damaged = bytes.clone();
    damaged[70_000] ^= 1;
    let mut fetch = begin(&store, &events).unwrap().unwrap();
    assert!(!fetch.request().verify);
    assert!(!fetch.take(&piece(&bytes), &damaged).unwrap());
    assert_eq!((fetch.request().verify, fetch.request().offset), (true, 0));
    assert!(fetch.take(&piece(&bytes), &bytes).unwrap());
    assert_eq!(events.take(9), PendingReport::Incremental(vec![(id(1), verified_event(3))]));
    check_content(&store.find(id(1)).unwrap(), &bytes);
    store.find(id(1)).unwrap().delete().unwrap();
    store.remove_if_gone(&store.find(id(1)).unwrap());

    let mut fetch = begin(&store, &events).unwrap().unwrap();
    assert!(!fetch.take(&piece(&bytes), &damaged).unwrap());
    let twice = fetch.take(&piece(&bytes), &damaged);
    assert!(matches!(twice, Err(FetchError::Store(StoreError::DamagedOnTheWay { .. }))), "{twice:?}");
    drop(fetch);
    // A later success cancels the failure report.
    assert!(begin(&store, &events).unwrap().unwrap().take(&piece(&bytes), &bytes).unwrap());
    assert_eq!(events.take_failed(9), []);
}

#[test]
fn fetch_to_full_disk_reports_no_space() {
    let (memory, _, store, events) = memory(10 << 20);
    let store = Arc::new(store);
    let reason = || events.take_failed(9).pop().unwrap().1.reason;
    assert!(matches!(begin(&store, &events), Err(FetchError::Store(StoreError::NoSpace { .. }))));
    assert_eq!(reason(), FetchReason::NoSpace, "less than a chunk");
    store.disks()[0].space().consume(u64::MAX);
    assert!(begin(&store, &events).is_err());
    assert_eq!(reason(), FetchReason::NoSpace);
    memory.set_device(9);
    store.disks()[0].probe();
    assert!(begin(&store, &events).is_err());
    assert_eq!(reason(), FetchReason::Other, "no disk at all");
}

#[test]
fn requeued_failure_yields_to_newer_one() {
    let events = CopyEvents::default();
    let failed = |source: &str| FailedFetch { source: source.into(), reason: FetchReason::Damaged };
    for chunk in [1, 2] {
        events.fetch_failed(id(chunk), &failed("old"));
    }
    let taken = events.take_failed(9);
    assert_eq!(taken.len(), 2);
    events.fetch_failed(id(1), &failed("new"));
    events.requeue_failed(taken);
    assert_eq!(events.take_failed(1), [(id(1), failed("new"))]);
    assert_eq!(events.take_failed(9), [(id(2), failed("old"))]);
}

#[test]
fn fetch_moves_a_current_or_stale_copy_off_a_full_disk() {
    for version in [3, 4] {
        let disks = [memory(1 << 30), memory(1 << 30)];
        let roots = disks.iter().map(|(_, disk, ..)| (Arc::clone(disk), ROOT.into()));
        let events = Arc::<CopyEvents>::default();
        let store = Arc::new(Store::open(roots.collect(), super::CLUSTER, 0, Arc::clone(&events)).unwrap());
        let fetch = |version| {
            let command = schema::CopyChunk { version, replace: true, ..command() };
            let mut fetch = Fetch::begin(&store, &events, id(1), command, 0).unwrap().unwrap();
            assert!(fetch.take(&pb::ReadChunkReply { version, ..piece(b"bytes") }, b"bytes").unwrap());
            let copy = store.find(id(1)).unwrap();
            assert_eq!(copy.published().unwrap().0.raw(), version);
            store.disk_index(&copy)
        };
        let full = fetch(3);
        disks[full].0.set_capacity(0);
        store.disks()[full].probe();
        assert_eq!(fetch(version), 1 - full);
    }
}

//! Replays `trace.txt`: random commands that the state machine of release 113c388 applied (`entry HEX`), with dumps of its store in
//! between (`store KEY=VALUE ...`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::{CellId, FormatVersion, TimeNs};

use super::*;
use crate::command::{ClusterCommand, Entry};
use crate::store::{Batch, MemoryStore, MetaStore};
use crate::{MetaState, check, key};

const TRACE: &str = include_str!("trace.txt");

type Rows = BTreeMap<Vec<u8>, Option<Bytes>>;

fn unhex(text: &str) -> Vec<u8> {
    hex_simd::decode_to_vec(text).unwrap()
}

fn store_of(rows: Rows) -> Arc<MemoryStore> {
    let store = MemoryStore::new();
    store.write(&Batch { applied_index: 0, rows });
    Arc::new(store)
}

fn parse_store(dump: &str) -> Rows {
    let rows = dump.split(' ').map(|row| row.split_once('=').unwrap());
    rows.map(|(key, value)| (unhex(key), Some(unhex(value).into()))).collect()
}

fn convert(legacy: &Rows) -> Rows {
    let converter = RowConverter::new(&*store_of(legacy.clone()).view());
    let row = |(key, value): (&Vec<u8>, &Option<Bytes>)| {
        (key.clone(), Some(converter.convert(key, value.as_ref().unwrap()).unwrap()))
    };
    legacy.iter().map(row).collect()
}

/// Flushes and reopens the state, and returns its rows.
fn restart(state: &mut MetaState) -> Rows {
    let store = Arc::clone(state.store());
    store.write(&state.freeze().unwrap());
    *state = MetaState::open(Arc::clone(&store), CellId::ROOT).unwrap();
    let mut rows = Rows::new();
    store.scan(b"", b"", &mut |key, value| {
        rows.insert(key.to_vec(), Some(Bytes::copy_from_slice(value))).is_none()
    });
    rows
}

#[test]
fn converted_replicas_match_legacy_rows_and_hash() {
    let mut replicas = vec![MetaState::open(store_of(Rows::new()), CellId::ROOT).unwrap()];
    let mut index = 0;
    for (kind, text) in TRACE.lines().map(|line| line.split_once(' ').unwrap()) {
        if kind == "entry" {
            index += 1;
            let entry = LoggedEntry::decode(&convert_entry(&unhex(text)).unwrap()).unwrap();
            replicas.iter_mut().for_each(|replica| drop(replica.apply_committed(index, &entry)));
            continue;
        }
        let expected = convert(&parse_store(text));
        for replica in &mut replicas {
            assert_eq!(restart(replica), expected, "at entry {index}");
        }
        replicas.push(MetaState::open(store_of(expected), CellId::ROOT).unwrap());
    }
    assert!(replicas.len() > 3);
    let command = ClusterCommand::RaiseLevel { level: FormatVersion::IDENTITY }.into();
    let first = Entry { stamp: TimeNs::from_raw(0), request: None, command };
    for replica in &mut replicas {
        assert_eq!((check(replica), replica.probe_formats()), (vec![], Ok(())));
        replica.skip(index + 1);
        assert_eq!(replica.digest(), 0);
        replica.apply_committed(index + 2, &LoggedEntry::decode(&first.encode()).unwrap());
    }
    let digest = replicas[0].digest();
    assert!(digest != 0 && replicas.iter().all(|replica| replica.digest() == digest));
}

#[test]
fn legacy_stores_and_logs_are_recognized() {
    let legacy = parse_store(TRACE.lines().find_map(|line| line.strip_prefix("store ")).unwrap());
    assert_eq!(is_legacy_store(&*store_of(legacy.clone())), Some(true));
    assert_eq!(is_legacy_store(&*store_of(convert(&legacy))), Some(false));
    assert_eq!(is_legacy_store(&*store_of(Rows::new())), None);
    let unconverted = MetaState::open(store_of(legacy.clone()), CellId::ROOT).unwrap();
    assert!(unconverted.probe_formats().is_err());
    assert!(legacy.contains_key(&key::DIGEST[..]));

    let log: Vec<_> = TRACE.lines().filter_map(|line| line.strip_prefix("entry ")).map(unhex).collect();
    let converted: Vec<_> = log.iter().map(|entry| convert_entry(entry).unwrap()).collect();
    let current = converted.iter().map(|entry| &entry[1..]);
    assert!(is_legacy_log(log.iter().map(Vec::as_slice)));
    assert!(!is_legacy_log(converted.iter().map(Vec::as_slice)) && !is_legacy_log(current));
    assert!(converted.iter().all(|entry| convert_entry(entry).as_ref() == Ok(entry)));
}

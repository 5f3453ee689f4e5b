//! Tests of the ledger.

use mooseng_types::lock::{Lock, LockKind, LockMode, LockOwner, LockRange};
use mooseng_types::{InodeId, SessionId};

use super::*;
use crate::common::program::Program;

fn first() -> Ledger {
    Ledger::adopt(Memory::create().unwrap(), [1; 16], 0).unwrap()
}

fn memory(ledger: &Ledger) -> Memory {
    Memory::open(ledger.files().unwrap().map(|it| it.try_clone_to_owned().unwrap())).unwrap()
}

#[test]
fn records_keep_their_encoding() {
    let inode = InodeId::from_raw(70);
    let owner = LockOwner { session: SessionId::from_raw(0), kind: LockKind::Flock, id: 11 };
    let lock = Lock { owner, mode: LockMode::Exclusive, range: LockRange::new(2, 3).unwrap(), pid: 4 };
    let handle = Handle {
        inode,
        number: 2,
        request: 3,
        flags: 4,
        how: 5,
        is_fenced: true,
        has_error: false,
        expects_rollback: false,
    };
    let used = LockUse { inode, owner, handle: 2, closes_silently: false, watched: Some(([3, 4], true)) };
    let program = Program { process: Some(5), uid: None };
    for (record, words) in [
        (Record::Session(CellId::ROOT, SessionId::from_raw(2)), [1, 1, 2, 0, 0, 0, 0, 0]),
        (Record::Begun(6), [2, 0, 6, 0, 0, 0, 0, 0]),
        (Record::Handle(handle), [3, 70, 2, 3, 4, 5, 1, 0]),
        (Record::Handle(Handle { expects_rollback: true, ..handle }), [3, 70, 2, 3, 4, 1 << 32 | 5, 1, 0]),
        (Record::AtRisk([inode; 4], Risks::DIRTY | Risks::SYNC), [4, 70, 70, 70, 70, 17, 0, 0]),
        (Record::Locked { inode, is_local: false, generation: Some(3) }, [5, 70, 0, 1, 3, 0, 0, 0]),
        (Record::Lock(inode, lock), [6, 70, 11, 1, 2, 3, 1, 4]),
        (Record::Owner(inode, owner, program, OwnerStatus::Fenced), [7, 70, 11, 1, 5, u64::MAX, 2, 0]),
        (Record::Torn(inode), [8, 70, 0, 0, 0, 0, 0, 0]),
        (Record::LockUse(used), [9, 70, 11, 1, 2, 6, 3, 4]),
        (Record::Renewed(inode, 2), [10, 70, 2, 0, 0, 0, 0, 0]),
        (Record::Author(inode, 2), [11, 70, 2, 0, 0, 0, 0, 0]),
    ] {
        assert_eq!((record.encode(), Record::decode(words)), (words, Some(record)));
    }
    assert_eq!(Record::decode([12; 8]), None);
}

#[test]
fn records_outlast_a_successor_that_fails_to_start() {
    let (ledger, mut records) = (first(), Records::default());
    records.set(&ledger, [2, 4].map(Record::Begun));
    records.set(&ledger, [4, 6].map(Record::Begun));
    drop(Ledger::adopt(memory(&ledger), [1; 16], 1).unwrap());
    let third = Ledger::adopt(memory(&ledger), [1; 16], 2).unwrap();
    assert_eq!(third.inherited(None), [4, 6].map(Record::Begun));
    let _kept = third.keep(Record::Begun(8));
    third.drop_inherited(|it| *it == Record::Begun(4));
    assert_eq!(
        Ledger::adopt(memory(&ledger), [1; 16], 3).unwrap().inherited(None),
        [8, 6].map(Record::Begun)
    );
}

#[test]
fn logs_keep_names_of_every_length_until_dropped() {
    let ledger = first();
    let mut log = ledger.log(Topic::KernelCache);
    let entries: Vec<(u64, Vec<u8>)> =
        (0..=255).map(|length| (length.into(), (0..length).collect())).collect();
    entries.iter().for_each(|(number, name)| log.push(*number, name));
    assert_eq!(memory(&ledger).entries(Topic::KernelCache), entries);
    assert_eq!(memory(&ledger).entries(Topic::Masters), []);
    drop(log);
    assert_eq!(memory(&ledger).entries(Topic::KernelCache), []);
}

#[test]
fn overflowed_ledger_is_refused() {
    let records = Table::open(Table::create((2, 8)).unwrap(), (2, 8)).unwrap();
    let memory = Memory { records, ..Memory::create().unwrap() };
    let _kept = memory.records.insert(&[2]);
    memory.check().unwrap();
    drop(memory.records.insert(&[2]));
    assert!(Ledger::adopt(memory, [1; 16], 1).is_err());
}

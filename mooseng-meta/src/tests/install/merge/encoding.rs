//! Pins the bytes of table `M`, of the records of a member's round, and of the commands of shared directories.

use std::fmt::Debug;

use mooseng_types::{CellId, FileKind, InodeId, TimeNs};

use crate::cells::MirrorSettings;
use crate::codec::v1::row::RowValue;
use crate::command::{CellCommand, Command, Entry as LogEntry, MemberCommand, MergeCommand, NameCommand};
use crate::conflict::Resolution;
use crate::crdt::{Actor, Attributes, Change, Dot, Entry, PathHash, PathKey, VersionVector};
use crate::key::shared as keys;
use crate::members::{MemberSite, Members};
use crate::shared::{self, Displaced, PathRow, PlacedVersion, SharedCounts};
use crate::snapshot::{EntryRecord, ObjectId, Record};
use crate::testing::World;

const CELL: CellId = CellId::from_raw(3);
const INODE: InodeId = InodeId::from_raw(300);
const KEY: &[u8] = b"\x10pppppppppppppppp\x01f";
const ATTRIBUTES: &[u8] = b"\xa4\x03\x05\x06\x07\0\0\0\0\0\0\0\x01x";

fn key() -> PathKey {
    PathKey { parent: PathHash([b'p'; 16]), name: World::name("f") }
}

fn dot(counter: u64) -> Dot {
    Dot { actor: Actor { cell: CELL, epoch: 2 }, counter }
}

fn vector() -> VersionVector {
    let mut vector = VersionVector::new();
    vector.observe(dot(9));
    vector
}

fn attributes() -> Attributes {
    Attributes { mode: 0o644, uid: 5, gid: 6, mtime: TimeNs::from_raw(7), extended: "x".into() }
}

/// Returns an entry with a file, a change of its attributes and a directory, and the entry's bytes.
fn entry() -> (Entry, Vec<u8>) {
    let change =
        |counter: u8| Change { stamp: TimeNs::from_raw((10 * counter).into()), dot: dot(counter.into()) };
    let mut entry = Entry::default();
    entry.add(change(1), FileKind::File, ObjectId::new(8).unwrap(), attributes());
    entry.set_attributes(dot(1), change(2), attributes());
    entry.add(change(3), FileKind::Directory, ObjectId::new(9).unwrap(), attributes());
    let ranked = |counter: u8| vec![10 * counter, 0, 0, 0, 0, 0, 0, 0, 3, 2, counter];
    let register = |counter| [&ranked(counter), ATTRIBUTES].concat();
    let directory = [&[3, 2, 3][..], &ranked(3), &[3, 2, 3, 4, 9, 0]].concat();
    let file = [&[3, 2, 1][..], &ranked(1), &[3, 2, 1, 8, 8, 1], &register(1)].concat();
    let update = [&register(2)[..], &[3, 2, 1, 1, 3, 2, 1]].concat();
    (entry, [&[1, 3, 2, 3, 2][..], &directory, &file, &[1], &update, &[1], &register(3)].concat())
}

fn assert_row<T: RowValue + PartialEq + Debug>(row: &T, encode: impl Fn(&T) -> Vec<u8>, parts: &[&[u8]]) {
    let bytes = parts.concat();
    assert_eq!(encode(row), bytes);
    assert_eq!(T::decode(&bytes).as_ref(), Ok(row));
    assert!((0..bytes.len()).all(|length| T::decode(&bytes[..length]).is_err()));
}

#[test]
fn keys_match_golden_bytes() {
    let tables = [keys::PATHS, keys::CONFLICTS, keys::TOMBSTONES, keys::PENDING, keys::KNOWN, keys::COUNTS];
    assert_eq!(tables.concat(), b"MeMcMtMpMkMn");
    assert_eq!(keys::path(keys::PATHS, &key()), b"Meppppppppppppppppf");
    assert_eq!(keys::path(keys::PATHS, &shared::root_key()), [&b"Me"[..], &[0xff; 16], b"root"].concat());
    assert_eq!(keys::binding(INODE), b"Mi\0\0\0\0\0\0\x01\x2c");
    assert_eq!(keys::displaced(INODE), b"Mo\0\0\0\0\0\0\x01\x2c");
    assert_eq!(
        keys::below(keys::HASHES, key().path_hash()),
        b"Mh\xd5\xd3\x5c\x36\xaf\x95\x1e\xa7\xea\x44\xb3\x86\xaf\x93\x87\x65"
    );
}

#[test]
fn rows_and_records_match_golden_bytes() {
    let (entry, bytes) = entry();
    let files = vec![PlacedVersion { dot: dot(1), inode: INODE, conflict_name: Some(World::name("c")) }];
    let row = PathRow { entry: entry.clone(), directory: Some(InodeId::from_raw(9)), files };
    assert_row(&row, PathRow::encode, &[&[1], &bytes, b"\x01\x09\x01\x03\x02\x01\xac\x02\x01\x01c"]);
    assert_row(&key(), PathKey::encode_row, &[&[1], KEY]);
    assert_row(&vector(), VersionVector::encode, &[&[1, 1, 3, 2, 9]]);
    assert_row(&SharedCounts { conflicts: 4, tombstones: 5 }, |it| it.encode(), &[&[1, 4, 5]]);
    let displaced = Displaced { directories: vec![(World::name("d"), attributes())], name: World::name("f") };
    assert_row(&displaced, Displaced::encode, &[b"\x01\x01\x01d", ATTRIBUTES, b"\x01f"]);
    let members = Members { peers: [CELL].into(), evicted: [CellId::from_raw(4)].into() };
    assert_row(&members, Members::encode, &[&[1, 1, 3, 1, 4]]);

    let root = u8::try_from(ObjectId::ROOT.count()).unwrap();
    assert_row(&Record::Known(vector()), Record::encode, &[&[1, 6, root, 1, 3, 2, 9]]);
    let record = EntryRecord { key: key(), entry, objects: vec![(dot(1), ObjectId::new(8).unwrap())] };
    assert_row(
        &Record::Entry(Box::new(record)),
        Record::encode,
        &[&[1, 7, root], KEY, &bytes, &[1, 3, 2, 1, 8]],
    );
}

#[test]
fn extended_attributes_match_golden_bytes() {
    let mut world = super::super::pair::cell(CELL, 0);
    let inode = world.make(CELL.root(), "f", FileKind::File);
    let mode = crate::command::XattrMode::Any;
    world.done(crate::command::AttrCommand::SetXattr {
        inode,
        name: "user.a".into(),
        value: "v".into(),
        mode,
    });
    world.attr(crate::command::AttrCommand::SetFlags { inode, flags: mooseng_types::InodeFlags::IMMUTABLE });
    let t = &world.state.tables;
    let extended = crate::op::shared::attributes_of(t, inode, &t.inode(inode).unwrap()).extended;
    let flag = mooseng_types::InodeFlags::IMMUTABLE.raw();
    assert_eq!(extended, [&[1, 0, flag][..], b"\0\0\x01\x06user.a\x01v"].concat());
}

#[test]
fn commands_match_golden_bytes() {
    let (name, paths) = (World::name("f"), vec![key()]);
    let resolution = Resolution {
        parent: INODE,
        name: name.clone(),
        keep: Some((dot(1), INODE)),
        discard: vec![(dot(4), INODE)],
    };
    let create = CellCommand::CreateShared {
        path: vec![(INODE, name)],
        sites: vec![MemberSite { region: "eu".into(), voters: vec![1, 2] }],
        settings: MirrorSettings { bandwidth_limit: 7, interval: std::time::Duration::from_millis(100) },
        after: CELL,
    };
    let commands: [(Command, &[&[u8]]); 10] = [
        (MergeCommand::Materialize { paths: paths.clone() }.into(), &[&[245, 1], KEY]),
        (MergeCommand::MovePaths.into(), &[&[247]]),
        (MergeCommand::Collect { stable: vector(), paths }.into(), &[&[246, 1, 3, 2, 9, 1], KEY]),
        (MemberCommand::Admit(CELL).into(), &[&[253, 0, 3]]),
        (MemberCommand::Evict(CELL).into(), &[&[253, 1, 3]]),
        (MemberCommand::Leave(7).into(), &[&[253, 2, 7]]),
        (MemberCommand::Answer(7).into(), &[&[253, 3, 7]]),
        (MemberCommand::Stay.into(), &[&[253, 4, 0]]),
        (
            NameCommand::Resolve(Box::new(resolution)).into(),
            &[b"\xef\xac\x02\x01f\x01\x03\x02\x01\xac\x02\x01\x03\x02\x04\xac\x02"],
        ),
        (create.into(), &[b"\xfe\x01\xac\x02\x01f\x01\x02eu\x02\x01\x02\x07\x64\x03"]),
    ];
    for (command, parts) in commands {
        let entry = LogEntry { stamp: TimeNs::from_raw(0), request: None, command };
        assert_eq!(entry.encode()[10..], parts.concat(), "{entry:?}");
        assert_eq!(LogEntry::decode(&entry.encode()), Ok(entry));
    }
}

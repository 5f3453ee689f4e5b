//! Tests that values round-trip, invalid input is rejected without a panic, and the encoding never changes.

mod samples;
mod strategies;

use bytes::Bytes;
use mooseng_types::{
    ChunkId, ChunkIndex, ChunkVersion, ClassId, ClusterId, FileKind, FileName, FormatVersion, FsError,
    InodeFlags, InodeId, MasterId, ReplicaId, ServerId, SessionId, StorageClass, TimeNs, Topology,
};
use proptest::collection::vec;
use proptest::prelude::*;

use super::row::chunk::DeadChunk;
use super::row::class::{TrashRetention, encode as class_row, encode_topology};
use super::row::{Base, Digest, Indexed, Number, Reserved, RowValue};
use crate::chunk::{ChunkRow, PatchBase};
use crate::codec::CodecError;
use crate::command::Entry;
use crate::counters::Counters;
use crate::inode::{Dentry, InodeRow};
use crate::key;
use crate::layout::Layout;
use crate::membership::{Member, Membership};
use crate::reply::{Reply, WriteGrant};
use crate::server::{ServerMode, ServerPlace, ServerRow};
use crate::session::{SessionRecord, Window};
use crate::settings::{NamedValues, Settings, Totals};
use crate::trash_row::TrashRow;

fn hex(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

fn inode_row() -> InodeRow {
    let time = TimeNs::from_raw;
    InodeRow {
        kind: FileKind::File,
        mode: 0o644,
        uid: 1000,
        gid: 100,
        nlink: 3,
        rdev: 0x0102,
        size: 1 << 33,
        atime: time(1),
        mtime: time(2),
        ctime: time(3),
        btime: time(-4),
        parent: InodeId::from_raw(9),
        content: 10,
        xattr_names: 11,
        class: ClassId::from_raw(0),
        flags: InodeFlags::NONE,
        allocated: None,
    }
}

fn chunk_row() -> ChunkRow {
    ChunkRow {
        inode: InodeId::from_raw(300),
        index: ChunkIndex::from_raw(2),
        committed: ChunkVersion::from_raw(4),
        granted: ChunkVersion::from_raw(5),
        lease: Some(SessionId::from_raw(6)),
        layout: Layout::Copies(vec![ServerId::from_raw(1), ServerId::from_raw(200)]),
        valid_length: 64 << 20,
        differs: true,
        below: None,
        holes: mooseng_types::ByteRanges::new(),
    }
}

fn dead_chunk(index: u8) -> DeadChunk {
    DeadChunk(vec![(ServerId::from_raw(1), index)])
}

fn values() -> NamedValues {
    let set = [("balance", "off"), ("balance_percent", "10%")];
    NamedValues(set.map(|(name, value)| (name.to_owned(), value.to_owned())).into())
}

fn membership() -> Membership {
    let member = |number, incarnation, voter, wants_vote| Member {
        id: MasterId::new(number, incarnation),
        name: format!("m{number}"),
        address: format!("h{number}:9420"),
        voter,
        wants_vote,
    };
    Membership { epoch: 300, members: vec![member(1, 0, true, true), member(2, 7, false, true)] }
}

/// Encodes a row and checks that it decodes.
fn row<T: RowValue + PartialEq + std::fmt::Debug>(row: T, encode: impl Fn(&T) -> Vec<u8>) -> Vec<u8> {
    let bytes = encode(&row);
    assert_eq!(T::decode(&bytes).as_ref(), Ok(&row));
    assert!(T::decode(&bytes[..bytes.len() - 1]).is_err());
    assert_eq!(T::decode(&[&bytes[..], &[0]].concat()).err(), Some(CodecError::Trailing(1)));
    assert_eq!(T::decode(&[&[99], &bytes[1..]].concat()).err(), Some(CodecError::Format(99)));
    bytes
}

fn rows() -> Vec<(&'static str, Vec<u8>)> {
    let settings = Settings { cluster: ClusterId::from_bytes([0xab; 16]), copies: 2 };
    let totals = Totals { inodes: 1, used_bytes: 2, chunks: 3 };
    let counters = Counters { next_inode: 300, next_chunk: 5, next_session: 6, next_server: 7, totals };
    let dentry = Dentry { inode: InodeId::from_raw(300), kind: FileKind::Directory };
    let classed = InodeRow { class: ClassId::from_raw(0x0102), ..inode_row() };
    let striped = ChunkRow { layout: Layout::Striped(samples::sample_stripe()), ..chunk_row() };
    let below = PatchBase { chunk: ChunkId::from_raw(300), patched: samples::sample_ranges() };
    let patch = ChunkRow { below: Some(below), ..chunk_row() };
    let record = SessionRecord { client: [1; 16], name: "host".to_owned() };
    let server = ServerRow {
        server: ServerId::from_raw(1),
        uuid: [3; 16],
        name: "cs1".to_owned(),
        address: "h:9422".to_owned(),
        place: ServerPlace::default(),
        mode: ServerMode::Normal,
    };
    let placed = ServerRow { place: samples::sample_place(), ..server.clone() };
    let draining = ServerRow { mode: ServerMode::Draining, ..placed.clone() };
    let until = TimeNs::from_raw(-2);
    let maintained = ServerRow { mode: ServerMode::Maintenance { until }, ..placed.clone() };
    let keeping = StorageClass { trash_retention_s: 3600, ..samples::sample_class() };
    let reserved = Reserved { next: InodeId::from_raw(4100), at: TimeNs::from_raw(-2) };
    vec![
        ("inode", row(inode_row(), |row| row.encode(FormatVersion::FIRST).to_vec())),
        ("inode of level 2", row(classed, |row| row.encode(FormatVersion::IDENTITY).to_vec())),
        ("dentry", row(dentry, |row| row.encode().to_vec())),
        ("chunk", row(chunk_row(), |row| row.encode(FormatVersion::FIRST))),
        ("chunk of level 2", row(chunk_row(), |row| row.encode(FormatVersion::IDENTITY))),
        ("striped chunk", row(striped, |row| row.encode(FormatVersion::IDENTITY))),
        ("patch", row(patch, |row| row.encode(FormatVersion::PATCHES))),
        ("session", row(record, SessionRecord::encode)),
        ("window", row(Window { acked_below: 300, highest: 301, dirty: false }, Window::encode)),
        ("server", row(server, |row| row.encode(FormatVersion::IDENTITY))),
        ("server of level 3", row(placed, |row| row.encode(FormatVersion::CLASSES))),
        ("draining server", row(draining, |row| row.encode(FormatVersion::CLASSES))),
        ("server in maintenance", row(maintained, |row| row.encode(FormatVersion::CLASSES))),
        ("class", row(samples::sample_class(), |class| class_row(class).to_vec())),
        ("class that keeps deleted objects", row(keeping, |class| class_row(class).to_vec())),
        ("trash", row(samples::sample_trash(), |row| row.encode().to_vec())),
        ("topology", row(samples::sample_topology(), |topology| encode_topology(topology).to_vec())),
        ("settings", row(settings, Settings::encode)),
        ("values", row(values(), NamedValues::encode)),
        ("counters", row(counters, Counters::encode)),
        ("dead chunk", row(dead_chunk(0), |row| row.encode(FormatVersion::FIRST))),
        ("dead chunk of level 2", row(dead_chunk(48), |row| row.encode(FormatVersion::IDENTITY))),
        ("number", row(Number(u64::MAX), |row| row.encode())),
        ("membership", row(membership(), Membership::encode)),
        ("base", row(Base { index: 300, term: 2 }, |row| row.encode())),
        ("reserved numbers", row(reserved, Reserved::encode)),
        ("digest", row(Digest(0x0102_0304_0506_0708), |row| row.encode())),
        ("indexed so far", row(Indexed(Some(ChunkId::from_raw(300))), |row| row.encode())),
        ("all indexed", row(Indexed(None), |row| row.encode())),
    ]
}

fn responses() -> Vec<Reply> {
    vec![
        Reply::Done,
        Reply::Attr(inode_row().attr(InodeId::from_raw(300))),
        Reply::Session(SessionId::from_raw(4)),
        Reply::Server(ServerId::from_raw(5)),
        Reply::Grant(WriteGrant {
            chunk: ChunkId::from_raw(6),
            base_version: ChunkVersion::from_raw(7),
            version: ChunkVersion::from_raw(8),
            servers: vec![ServerId::from_raw(9)],
            valid_length: 64 << 20,
            inline: Some(Bytes::from_static(b"inline")),
            fresh: true,
            attr: inode_row().attr(InodeId::from_raw(300)),
        }),
        Reply::Refused(FsError::NotEmpty),
        Reply::Class(ClassId::from_raw(300)),
        Reply::Changed(300),
        Reply::Inodes(InodeId::from_raw(4096)),
        Reply::Batch(vec![Reply::Done, Reply::Refused(FsError::NotEmpty)]),
    ]
}

fn keys() -> Vec<(&'static str, Vec<u8>)> {
    let inode = InodeId::from_raw(0x0102_0304_0506_0708);
    let (session, chunk) = (SessionId::from_raw(0x11), ChunkId::from_raw(0x22));
    let name = FileName::parse(b"name").unwrap();
    vec![
        ("format", key::FORMAT.to_vec()),
        ("applied", key::APPLIED.to_vec()),
        ("counters", key::COUNTERS.to_vec()),
        ("settings", key::SETTINGS.to_vec()),
        ("inode", key::inode(inode).to_vec()),
        ("dentry", key::dentry(inode, &name).to_vec()),
        ("file chunk", key::file_chunk(inode, ChunkIndex::from_raw(9)).to_vec()),
        ("chunk", key::chunk(chunk).to_vec()),
        ("inline", key::inline(inode).to_vec()),
        ("target", key::target(inode).to_vec()),
        ("xattr", key::xattr(inode, b"user.a").to_vec()),
        ("session", key::session(session).to_vec()),
        ("window", key::window(session).to_vec()),
        ("response", key::response(session, 0x33).to_vec()),
        ("lease", key::lease(session, chunk).to_vec()),
        ("client", key::client(&[1; 16]).to_vec()),
        ("uuid", key::server_uuid(&[2; 16]).to_vec()),
        ("orphan", key::orphan(inode).to_vec()),
        ("trash", key::trashed(inode).to_vec()),
        ("end in the trash", key::trash_end(TimeNs::from_raw(0x0102_0304), inode).to_vec()),
        ("dead chunk", key::dead_chunk(chunk).to_vec()),
        ("reservation", key::reservation(inode).to_vec()),
        ("server", key::server(ServerId::from_raw(0x44)).to_vec()),
        ("membership", key::MEMBERSHIP.to_vec()),
        ("base", key::BASE.to_vec()),
        ("digest", key::DIGEST.to_vec()),
        ("level", key::FORMAT_VERSION.to_vec()),
        ("indexed", key::INDEXED.to_vec()),
        ("values", key::VALUES.to_vec()),
        ("topology", key::TOPOLOGY.to_vec()),
        ("class", key::class(ClassId::from_raw(0x0102)).to_vec()),
        ("objects of class", key::class_objects(ClassId::from_raw(0x0102)).to_vec()),
        (
            "held",
            key::server_replica(ServerId::from_raw(0x44), ReplicaId::new(chunk, 0x30).unwrap()).to_vec(),
        ),
    ]
}

/// The fixture is frozen. A difference requires a new format, not an updated fixture.
#[test]
fn encodings_match_golden_bytes() {
    let mut lines = Vec::new();
    for entry in samples::sample_entries() {
        assert_eq!(Entry::decode(&entry.encode()).as_ref(), Ok(&entry));
        let command = format!("{:?}", entry.command);
        let (_family, command) = command.split_once('(').unwrap();
        let variant: String = command.chars().take_while(|c| c.is_alphanumeric()).collect();
        // The fixture labels these two types with their deprecated names.
        let variant = variant.replace("DelegatedOp", "OwnChange").replace("DeferredChange", "LateChange");
        lines.push(format!("entry {variant}: {}", hex(&entry.encode())));
    }
    for response in responses() {
        assert_eq!(Reply::decode(&response.encode()).as_ref(), Ok(&response));
        let variant = format!("{response:?}");
        let variant: String = variant.chars().take_while(|c| c.is_alphanumeric()).collect();
        lines.push(format!("response {variant}: {}", hex(&response.encode())));
    }
    lines.extend(rows().into_iter().map(|(name, bytes)| format!("row {name}: {}", hex(&bytes))));
    lines.extend(keys().into_iter().map(|(name, bytes)| format!("key {name}: {}", hex(&bytes))));
    let golden: Vec<&str> = include_str!("golden.txt").lines().collect();
    assert_eq!(lines, golden, "\n{}", lines.join("\n"));
}

#[test]
fn oversized_count_is_rejected_before_allocation() {
    let entry = &samples::sample_entries()[19];
    let mut bytes = entry.encode();
    let at = bytes.len() - 3;
    assert_eq!(bytes[at], 1);
    bytes.splice(at..=at, [0xff, 0xff, 0xff, 0xff, 0x0f]);
    assert_eq!(Entry::decode(&bytes), Err(CodecError::Truncated));
}

#[test]
fn invalid_shard_is_rejected_and_shard_never_becomes_copy() {
    let row = dead_chunk(49).encode(FormatVersion::IDENTITY);
    assert_eq!(DeadChunk::decode(&row), Err(CodecError::Value("shard index")));
    let row = dead_chunk(1).encode(FormatVersion::FIRST);
    assert_eq!((row[0], DeadChunk::decode(&row)), (2, Ok(dead_chunk(1))));
}

#[test]
fn invalid_stripe_is_rejected() {
    let good = rows().into_iter().find(|(name, _)| *name == "striped chunk").unwrap().1;
    let at = good.windows(7).position(|bytes| bytes == [1, 2, 1, 3, 1, 200, 1]).unwrap();
    let stripe = Err(CodecError::Value("stripe"));
    for (field, new, error) in [
        (0, 2, Err(CodecError::Value("layout"))),
        (1, 0, stripe.clone()),
        (1, 3, stripe.clone()),
        (2, 2, stripe),
    ] {
        let mut bad = good.clone();
        bad[at + field] = new;
        assert_eq!(ChunkRow::decode(&bad), error, "{new} in field {field}");
    }
}

#[test]
fn invalid_ranges_are_rejected() {
    let row = |ranges: &[u8]| {
        let plain = ChunkRow { below: None, ..chunk_row() }.encode(FormatVersion::PATCHES);
        ChunkRow::decode(&[&[3], &plain[1..], &[7], ranges].concat())
            .map(|row| row.below.unwrap().patched.len())
    };
    assert_eq!(row(&[2, 0, 1, 1, 1]), Ok(2));
    // The cases are adjacent ranges, an empty range, and a range that ends at 64 MiB plus one byte.
    for wrong in [&[2, 0, 1, 0, 1][..], &[1, 0, 0], &[1, 1, 0x80, 0x80, 0x80, 0x20]] {
        assert_eq!(row(wrong), Err(CodecError::Value("range")));
    }
}

#[test]
fn unsorted_or_duplicate_members_are_rejected() {
    let group = membership();
    for wrong in [[1, 0], [0, 0]] {
        let members = wrong.map(|at: usize| group.members[at].clone()).to_vec();
        let bytes = Membership { epoch: 1, members }.encode();
        assert_eq!(Membership::decode(&bytes), Err(CodecError::Value("order of members")));
    }
}

#[test]
fn unsorted_or_duplicate_settings_are_rejected() {
    let bytes = values().encode();
    let second = bytes.len() - 20;
    assert_eq!(&bytes[second..second + 2], b"\x0fb");
    let twice = [&bytes[..2], &bytes[2..second], &bytes[2..second]].concat();
    assert_eq!(NamedValues::decode(&twice), Err(CodecError::Value("order of settings")));
    let turned = [&bytes[..2], &bytes[second..], &bytes[2..second]].concat();
    assert_eq!(NamedValues::decode(&turned), Err(CodecError::Value("order of settings")));
}

#[test]
fn inode_row_grows_only_for_extra_attributes() {
    let plain = inode_row().encode(FormatVersion::POSIX);
    assert_eq!(plain, inode_row().encode(FormatVersion::IDENTITY));
    let flagged = InodeRow { flags: InodeFlags::APPEND, ..inode_row() };
    let sparse = InodeRow { allocated: Some(300), ..inode_row() };
    for (row, tail) in [(flagged, &[2, 0][..]), (sparse, &[0, 1, 0xac, 2])] {
        let bytes = row.encode(FormatVersion::POSIX);
        assert_eq!(bytes, [&[3], &plain[1..], tail].concat());
        assert_eq!(InodeRow::decode(&bytes), Ok(row));
    }
    assert!(InodeRow::decode(&[&[3], &plain[1..], &[0, 0]].concat()).is_err(), "not canonical");
}

#[test]
fn invalid_name_is_rejected() {
    let bytes = samples::sample_entries()[7].encode();
    let at = bytes.windows(4).position(|window| window == b"name").unwrap();
    let mut bad = bytes;
    bad[at] = b'/';
    assert_eq!(Entry::decode(&bad), Err(CodecError::Value("name")));
}

fn decode_all(bytes: &[u8]) {
    fn row<T: RowValue>(bytes: &[u8]) {
        drop(T::decode(bytes));
    }
    drop((Entry::decode(bytes), Reply::decode(bytes)));
    row::<InodeRow>(bytes);
    row::<Dentry>(bytes);
    row::<ChunkRow>(bytes);
    row::<SessionRecord>(bytes);
    row::<Window>(bytes);
    row::<ServerRow>(bytes);
    row::<StorageClass>(bytes);
    row::<TrashRetention>(bytes);
    row::<TrashRow>(bytes);
    row::<Settings>(bytes);
    row::<NamedValues>(bytes);
    row::<Topology>(bytes);
    row::<Counters>(bytes);
    row::<DeadChunk>(bytes);
    row::<Number>(bytes);
    row::<Membership>(bytes);
    row::<Base>(bytes);
    row::<Digest>(bytes);
    row::<Indexed>(bytes);
}

#[test]
fn replica_index_key_round_trips() {
    let server_replica =
        (ServerId::from_raw(0x0102_0304), ReplicaId::new(ChunkId::from_raw(u64::MAX - 1), 7).unwrap());
    let key = key::server_replica(server_replica.0, server_replica.1);
    assert_eq!(key::parse_replica(&key), Some(server_replica));
    assert!(key.starts_with(&key::replicas_on(server_replica.0)));
    for other in [
        &key[..13],
        &[&key[..], &[0]].concat(),
        &[&b"x"[..], &key[1..]].concat(),
        &[&key[..13], &[49]].concat(),
    ] {
        assert_eq!(key::parse_replica(other), None);
    }
}

/// The format, the time and no request.
const ENTRY_HEADER: &[u8] = &[super::FORMAT, 0, 0, 0, 0, 0, 0, 0, 0, 0];

#[test]
fn numbers_that_a_command_cannot_hold_are_refused() {
    let decode = |command: &[u8]| Entry::decode(&[ENTRY_HEADER, command].concat()).map(drop);
    let stay = |number| decode(&[253, 4, number]);
    assert_eq!([stay(0), stay(1)], [Ok(()), Err(CodecError::Value("command"))]);
    let begin_clone = |goal: &[u8]| decode(&[&[200, 1, 0, 1], goal].concat());
    // The last class, one copy, and a number between them.
    assert_eq!(begin_clone(&[0xff, 0xff, 3]), Ok(()));
    assert_eq!(begin_clone(&[0xff, 0xff, 0xff, 0xff, 15]), Ok(()));
    assert_eq!(begin_clone(&[0x80, 0x80, 4]), Err(CodecError::Value("goal")));
}

/// A command with several tags uses the later ones only for lists that are not empty and numbers that are not zero.
#[test]
fn short_commands_of_zeros_and_ones_are_canonical() {
    const FIELD_BYTES_MAX: usize = 12;
    let mut pending: Vec<_> = (0..=u8::MAX).map(|tag| [ENTRY_HEADER, &[tag]].concat()).collect();
    let (mut decoded, mut others) = (0, Vec::new());
    while let Some(bytes) = pending.pop() {
        match Entry::decode(&bytes) {
            Ok(entry) if entry.encode() == bytes => decoded += 1,
            Ok(_) => others.push(bytes[ENTRY_HEADER.len()..].to_vec()),
            Err(CodecError::Truncated) if bytes.len() <= ENTRY_HEADER.len() + FIELD_BYTES_MAX => {
                pending.extend([0, 1].map(|next| [&bytes[..], &[next]].concat()));
            }
            Err(_) => {}
        }
    }
    assert!(others.is_empty(), "these commands have another encoding: {others:?}");
    assert!(decoded > 1000, "only {decoded} commands have been decoded");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(512) })]

    #[test]
    fn entry_round_trips(entry in strategies::entries()) {
        prop_assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
    }

    #[test]
    fn reply_round_trips(response in strategies::responses()) {
        prop_assert_eq!(Reply::decode(&response.encode()), Ok(response));
    }

    #[test]
    fn number_round_trips(number in any::<u64>(), shift in 0u32..64) {
        let row = Number(number >> shift);
        prop_assert_eq!(Number::decode(&row.encode()), Ok(row));
    }

    #[test]
    fn chunk_round_trips(row in strategies::chunk_rows(), format_version in strategies::format_versions()) {
        let bytes = row.encode(format_version);
        let format = match (&row.below, &row.layout) {
            _ if !row.holes.is_empty() => 4,
            (Some(_), _) => 3,
            (None, Layout::Copies(_)) if format_version == FormatVersion::FIRST => 1,
            _ => 2,
        };
        prop_assert_eq!(bytes[0], format);
        prop_assert_eq!(ChunkRow::decode(&bytes), Ok(row));
    }

    /// A row has exactly one encoding in each of its two formats.
    #[test]
    fn chunk_encoding_is_canonical(
        row in strategies::chunk_rows(),
        format_version in strategies::format_versions(),
        at in any::<prop::sample::Index>(),
        new: u8,
    ) {
        let mut bytes = row.encode(format_version);
        let at = at.index(bytes.len());
        bytes[at] = new;
        let format_version = if bytes[0] == 1 { FormatVersion::FIRST } else { FormatVersion::IDENTITY };
        if let Ok(row) = ChunkRow::decode(&bytes) {
            prop_assert_eq!(row.encode(format_version), bytes);
        }
    }

    #[test]
    fn dead_chunk_round_trips(row in strategies::dead_chunks(), format_version in strategies::format_versions()) {
        prop_assert_eq!(DeadChunk::decode(&row.encode(format_version)), Ok(row));
    }

    #[test]
    fn class_round_trips(class in strategies::classes()) {
        prop_assert_eq!(StorageClass::decode(&class_row(&class)), Ok(class));
    }

    #[test]
    fn class_encoding_is_canonical(class in strategies::classes(), at in any::<prop::sample::Index>(), new: u8) {
        let mut bytes = class_row(&class).to_vec();
        let at = at.index(bytes.len());
        bytes[at] = new;
        if let Ok(class) = StorageClass::decode(&bytes) {
            prop_assert_eq!(class_row(&class), bytes);
        }
    }

    #[test]
    fn membership_round_trips(group in strategies::memberships()) {
        prop_assert_eq!(Membership::decode(&group.encode()), Ok(group));
    }

    #[test]
    fn decoders_survive_arbitrary_bytes(mut bytes in vec(any::<u8>(), 0..200), tag in 0u8..64) {
        decode_all(&bytes);
        for format in [2, 1] {
            if let Some(first) = bytes.first_mut() {
                *first = format;
            }
            decode_all(&bytes);
        }
        // A valid header lets the input reach the fields of every command.
        let mut entry = vec![1, 0, 0, 0, 0, 0, 0, 0, 0, 0, tag];
        entry.extend_from_slice(&bytes);
        decode_all(&entry);
    }

    #[test]
    fn decoders_survive_corruption(entry in strategies::entries(), at in any::<prop::sample::Index>(), new: u8) {
        let mut bytes = entry.encode();
        let at = at.index(bytes.len());
        bytes[at] = new;
        decode_all(&bytes);
        decode_all(&bytes[..at]);
    }

    /// A decoded value encodes to the same bytes, so each value has one encoding.
    #[test]
    fn entry_encoding_is_canonical(entry in strategies::entries(), at in any::<prop::sample::Index>(), new: u8) {
        let mut bytes = entry.encode();
        let at = at.index(bytes.len());
        bytes[at] = new;
        if let Ok((entry, users)) = Entry::decode_with_users(&bytes) {
            prop_assert_eq!(entry.encode_with_users(&users), bytes);
        }
    }
}

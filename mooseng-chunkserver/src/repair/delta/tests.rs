//! Tests deltas against a model of the servers.

use std::collections::BTreeMap;

use mooseng_protocol::convert;

use super::*;

const SOURCE: u64 = 10;
const BASE: u64 = 20;
const B: usize = BLOCK as usize;
/// The number of data shards, and a patched range.
type Form = (u32, Option<(u32, u32)>);
const FORMS: [Form; 4] = [(0, None), (3, None), (2, Some((1000, 200_000))), (3, Some((150_001, 150_009)))];

#[derive(Default)]
struct Servers(BTreeMap<(u64, u32), Vec<u8>>);

impl Servers {
    fn store(&mut self, chunk: u64, bytes: &[u8], (data_parts, patched): Form) -> schema::CopyChunk {
        let (mut below, length) = (bytes.to_vec(), bytes.len() as u32);
        let patch = patched.map(|(from, to)| {
            let mut patch = vec![0xEE; to as usize];
            patch[from as usize..].swap_with_slice(&mut below[from as usize..to as usize]);
            self.0.insert((chunk + 1, 0), patch);
            let (addresses, patched) = (vec![String::new()], vec![pb::ByteRange { from, to }]);
            pb::PatchSource {
                addresses,
                chunk: chunk + 1,
                patched,
                below_length: length,
                ..Default::default()
            }
        });
        below.extend_from_slice(b"truncated");
        for (number, block) in (0u32..).zip(below.chunks(B)) {
            let index = number.checked_rem(data_parts).map_or(0, |shard| shard + 1);
            self.0.entry((chunk, index)).or_default().extend_from_slice(block);
        }
        let parts = (1..=data_parts).map(|index| pb::PartSource { address: String::new(), index }).collect();
        schema::CopyChunk {
            source_chunk: chunk,
            length,
            data_parts,
            parts,
            patch,
            is_remote: true,
            ..Default::default()
        }
    }

    fn serve(&self, request: &pb::ReadChunkRequest) -> Option<(pb::ReadChunkReply, Vec<u8>)> {
        let (bytes, offset) = (self.0.get(&(request.chunk, request.part))?, request.offset);
        let mut piece = bytes[offset as usize..][..request.length as usize].to_vec();
        for range in &request.digests_of {
            let sections =
                checksum::sections(range.from.into(), &bytes[range.from as usize..range.to as usize]);
            piece.extend(sections.flat_map(|(_, section)| digest::of_section(section)));
        }
        let checksums =
            checksum::of_range(convert::replica(request.chunk, request.part).unwrap(), offset.into(), &piece);
        Some((pb::ReadChunkReply { version: 0, copy_length: bytes.len() as u32, offset, checksums }, piece))
    }
}

/// Checks a delta's output. Returns the data that crossed the link, and the round trips on it.
fn run(new: (&[u8], Form), old: (&[u8], Form), disturb: impl Fn(usize, &mut Servers)) -> (usize, usize) {
    let mut servers = Servers::default();
    let base = Some(Box::new(servers.store(BASE, old.0, old.1)));
    let mut delta = Delta::new(&schema::CopyChunk { base, ..servers.store(SOURCE, new.0, new.1) }).unwrap();
    let (mut output, mut sent, mut crossed, mut round_trips) = (Vec::new(), Vec::new(), 0, 0);
    for number in 0..1000 {
        disturb(number, &mut servers);
        let request = delta.request().unwrap();
        if request.chunk < BASE {
            crossed += request.length as usize;
            round_trips += usize::from(!sent.contains(&request));
            sent.extend(delta.following(1 << 20));
        }
        let Some((reply, piece)) = servers.serve(&request) else {
            assert!(delta.failed());
            continue;
        };
        assert!(delta.take(&reply, &piece));
        while let Some((bytes, is_last)) = delta.next_output() {
            output.extend(bytes);
            if is_last {
                assert!(output == new.0, "{:?} over {:?}", new.1, old.1);
                return (crossed, round_trips);
            }
        }
    }
    panic!("the delta does not end");
}

/// Returns two versions. The second has two changed blocks, two new holes and 100 more bytes.
fn versions(blocks: usize) -> (Vec<u8>, Vec<u8>) {
    let old = Vec::from_iter(1..=251u8).repeat(blocks * B / 251);
    let mut new = [&old[..], &[7; 100]].concat();
    (new[4 * B], new[8 * B - 1]) = (0, 0);
    new[..B].fill(0);
    new[5 * B..6 * B].fill(0);
    (old, new)
}

#[test]
fn only_changes_cross_between_any_layouts() {
    let (old, new) = versions(10);
    for (source, base) in FORMS.into_iter().flat_map(|source| FORMS.map(|base| (source, base))) {
        assert_eq!(run((&new, source), (&old, base), |_, _| ()).0, 2 * B + 100);
    }
    assert_eq!(run((&vec![0; 9 * B], FORMS[0]), (&old, FORMS[0]), |_, _| ()), (0, 1));
}

#[test]
fn scattered_changes_take_two_round_trips() {
    let (old, new) = versions(140);
    assert_eq!(run((&new, FORMS[0]), (&old, FORMS[0]), |_, _| ()), (2 * B + 100, 2));
}

#[test]
fn base_may_change_or_vanish_at_any_step() {
    let (old, new) = versions(10);
    for (step, vanishes) in (0..14).flat_map(|step| [(step, false), (step, true)]) {
        run((&new, FORMS[0]), (&old, FORMS[2]), |number, servers| match (number == step, vanishes) {
            (true, true) => servers.0.retain(|(chunk, _), _| *chunk != BASE),
            (true, false) => servers.0.get_mut(&(BASE, 1)).unwrap().fill(9),
            (false, _) => {}
        });
    }
}

#[test]
fn blocks_with_equal_checksums_are_distinguished() {
    let [old, new] = [1, 2].map(|byte| {
        let record = vec![byte; B - 4];
        [&record[..], &crc32c::crc32c(&record).to_le_bytes()].concat().repeat(3)
    });
    assert_eq!(crc32c::crc32c(&old[..B]), crc32c::crc32c(&new[..B]));
    assert_eq!(run((&new, FORMS[0]), (&old, FORMS[0]), |_, _| ()).0, 3 * B);
}

#[test]
fn source_without_valid_digests_ends_the_delta() {
    let mut servers = Servers::default();
    let command = servers.store(SOURCE, &versions(10).0, FORMS[0]);
    let delta = || Delta::new(&command).unwrap();
    let request = delta().request().unwrap();
    let (reply, piece) = servers.serve(&request).unwrap();
    assert!(!delta().take(&reply, &vec![0; piece.len()]), "damaged digests are not holes");
    let (reply, piece) = servers.serve(&pb::ReadChunkRequest { digests_of: Vec::new(), ..request }).unwrap();
    assert!(!delta().take(&reply, &piece));
}

/// Feeds a delta until it has compared, or has produced its last byte.
fn drive(command: &schema::CopyChunk, servers: &Servers) -> Result<Vec<u8>, ByteRanges> {
    let (mut delta, mut output) = (Delta::new(command).unwrap(), Vec::new());
    loop {
        match servers.serve(&delta.request().unwrap()) {
            Some((reply, piece)) => assert!(delta.take(&reply, &piece)),
            None => assert!(delta.failed()),
        }
        if let Some(changed) = delta.take_changes() {
            return Err(changed);
        }
        while let Some((bytes, is_last)) = delta.next_output() {
            output.extend(bytes);
            if is_last {
                return Ok(output);
            }
        }
    }
}

#[test]
fn comparison_finds_changed_blocks_and_new_holes_and_the_patch_holds_only_those() {
    let (old, new) = versions(20);
    for (source, base) in FORMS.into_iter().flat_map(|source| FORMS.map(|base| (source, base))) {
        let mut servers = Servers::default();
        let base = Some(Box::new(servers.store(BASE, &old, base)));
        let command = schema::CopyChunk { base, compares: true, ..servers.store(SOURCE, &new, source) };
        let changed = drive(&command, &servers).unwrap_err();
        let blocks = Vec::from_iter(changed.iter().flat_map(|it| it.start / BLOCK..it.end / BLOCK));
        assert_eq!(blocks, [0, 4, 5, 7, 19, 20][..blocks.len().max(5)]);

        let only = convert::ranges_to_wire(&std::iter::once(4 * BLOCK..8 * BLOCK).collect());
        let patch =
            drive(&schema::CopyChunk { only, length: 8 * BLOCK, compares: false, ..command }, &servers);
        assert!(patch.unwrap() == [&vec![0; 4 * B], &new[4 * B..8 * B]].concat());
    }
}

#[test]
fn comparison_with_an_unreadable_base_stores_everything() {
    let ((old, new), mut servers) = (versions(20), Servers::default());
    let base = Some(Box::new(servers.store(BASE, &old, FORMS[0])));
    let command = schema::CopyChunk { base, compares: true, ..servers.store(SOURCE, &new, FORMS[0]) };
    servers.0.remove(&(BASE, 0));
    assert!(drive(&command, &servers).unwrap() == new);
}

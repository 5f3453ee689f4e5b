//! Tests of range reads from copies that are intact, damaged, in doubt, silent or slow.

use mooseng_protocol::checksum;
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId};

use super::*;
use crate::pure::chunk::{ChunkRef, Placement};

const B: u64 = BLOCK_SIZE;

/// Returns a source whose copies, up to four, are read in server order.
pub(crate) fn source(servers: u32) -> Source {
    let position = |number| Placement { server: ServerId::from_raw(number), address: format!("s{number}") };
    Source {
        chunk: ChunkRef {
            chunk: ChunkId::from_raw(12),
            version: ChunkVersion::from_raw(1),
            token: Bytes::new(),
        },
        servers: (1..=servers).map(position).collect(),
        nearest: 0,
        valid_length: 64 << 20,
        intact: false,
        in_order: false,
        code: None,
    }
}

/// Builds a reply from a chunk in which byte n is n/B + 1, with these blocks damaged.
fn reply(step: &RangeStep, copy_length: u64, damaged: &[u64]) -> ReadReply {
    let RangeStep::Ask(ReadRequest { offset, length, .. }) = *step else { panic!("{step:?}") };
    let from = offset / B * B;
    let to = (offset + length).next_multiple_of(B).min(copy_length).max(from);
    let bytes: Vec<u8> =
        (from..to).map(|at| if damaged.contains(&(at / B)) { 0xee } else { (at / B + 1) as u8 }).collect();
    let damaged =
        damaged.iter().copied().filter(|block| (from / B..to.div_ceil(B)).contains(block)).collect();
    ReadReply::Bytes { offset: from, bytes: bytes.into(), damaged, copy_length }
}

fn read(copies: &[&[u64]], copy_length: u64) -> (Result<Bytes, ClientError>, u32) {
    let source = source(copies.len() as u32);
    let mut hedging = HedgePolicy::default();
    let mut range_read = RangeRead::new(100, 5 * B, Duration::ZERO, Duration::from_secs(1));
    range_read.begin(&source, &mut hedging, Duration::ZERO);
    let mut outstanding = 0;
    loop {
        match range_read.next(&mut hedging, Duration::ZERO) {
            Ok(RangeStep::Done(bytes)) => return (Ok(bytes), outstanding),
            Ok(RangeStep::Again(_)) => range_read.begin(&source, &mut hedging, Duration::ZERO),
            Ok(step) => {
                let RangeStep::Ask(request) = step else { unreachable!() };
                range_read.on_reply(
                    request.place,
                    reply(&step, copy_length, copies[request.place]),
                    &mut hedging,
                    Duration::ZERO,
                );
                outstanding += 1;
            }
            Err(error) => return (Err(error), outstanding),
        }
    }
}

#[test]
fn missing_copies_are_located_again_once() {
    let (source, mut hedging, now) = (source(2), HedgePolicy::default(), Duration::ZERO);
    for cause in [ChunkCause::NoCopy, ChunkCause::Stale] {
        let mut range_read = RangeRead::new(0, 10, now, Duration::from_secs(1));
        let mut round = |range_read: &mut RangeRead| {
            range_read.begin(&source, &mut hedging, now);
            loop {
                match range_read.next(&mut hedging, now) {
                    Ok(RangeStep::Ask(request)) => {
                        range_read.on_reply(request.place, ReadReply::Fault(cause), &mut hedging, now)
                    }
                    other => return other,
                }
            }
        };
        assert!(matches!(round(&mut range_read), Ok(RangeStep::Again(_))));
        assert!(matches!(round(&mut range_read), Err(ClientError::Unreadable(Unreadable::NoWholeCopy))));
    }
}

#[test]
fn reply_keeps_only_verified_blocks_in_range() {
    let chunk = ChunkId::from_raw(5);
    let data: Vec<u8> = (0..100_000u32).map(|i| i as u8).collect();
    let checksums = checksum::of_range(ReplicaId::full_copy(chunk), 0, &data);
    let check = |payload: Vec<u8>, range: (u64, u64)| {
        let reply =
            ReadReply::verified(ReplicaId::full_copy(chunk), (0, payload.into()), &checksums, 100_000, range);
        let ReadReply::Bytes { offset, bytes, damaged, .. } = reply else { panic!() };
        (offset, bytes, damaged)
    };
    let wanted = (70_000, data[70_000..71_000].to_vec().into(), vec![]);
    assert_eq!(check(data.clone(), (70_000, 1000)), wanted);
    assert_eq!(check(data.clone(), (99_990, 1000)).1.len(), 10);
    assert!(check(data.clone(), (100_000, 1000)).1.is_empty());
    let mut wrong = data.clone();
    wrong[70_000] ^= 1;
    assert_eq!(check(wrong, (0, 100_000)).2, [1]);
    assert_eq!(check(data[..65_537].to_vec(), (0, 100_000)).2, [1], "a piece of a block is not the block");
}

#[test]
fn read_combines_copies_damaged_in_different_blocks() {
    let (bytes, _) = read(&[&[1, 2], &[3, 0]], 64 << 20);
    let bytes = bytes.unwrap();
    assert_eq!(bytes.len() as u64, 5 * B);
    assert!(bytes.iter().enumerate().all(|(at, byte)| *byte == ((at as u64 + 100) / B + 1) as u8));
}

#[test]
fn block_damaged_on_all_copies_fails_fast() {
    let (result, outstanding) = read(&[&[1], &[1, 2]], 64 << 20);
    assert!(matches!(result, Err(ClientError::Unreadable(Unreadable::NoWholeCopy))), "{result:?}");
    assert_eq!(outstanding, 6, "the range, the block, and the block again in the confirmed layout");
}

#[test]
fn read_past_end_of_copy_returns_zeros() {
    let (bytes, outstanding) = read(&[&[]], 2 * B + 7);
    let bytes = bytes.unwrap();
    assert_eq!(outstanding, 1);
    let end = (2 * B + 7 - 100) as usize;
    assert!(bytes[..end].iter().all(|byte| *byte != 0) && bytes[end..].iter().all(|byte| *byte == 0));
}

#[test]
fn silent_server_is_retried_until_time_limit() {
    let source = source(1);
    let mut hedging = HedgePolicy::default();
    let mut range_read = RangeRead::new(0, 10, Duration::ZERO, Duration::from_secs(1));
    range_read.begin(&source, &mut hedging, Duration::ZERO);
    assert!(matches!(range_read.next(&mut hedging, Duration::ZERO), Ok(RangeStep::Ask(_))));
    range_read.on_reply(0, ReadReply::Fault(ChunkCause::Silent), &mut hedging, Duration::ZERO);
    assert!(matches!(range_read.next(&mut hedging, Duration::ZERO), Ok(RangeStep::Again(_))));
    range_read.begin(&source, &mut hedging, Duration::ZERO);
    assert!(matches!(range_read.next(&mut hedging, Duration::ZERO), Ok(RangeStep::Ask(_))));
    range_read.on_reply(0, ReadReply::Fault(ChunkCause::Silent), &mut hedging, Duration::ZERO);
    let error = range_read.next(&mut hedging, Duration::from_secs(1)).unwrap_err();
    assert!(matches!(error, ClientError::Unreadable(Unreadable::NoAnswer)), "{error}");
}

#[test]
fn range_past_valid_length_is_not_requested() {
    let mut source = source(1);
    source.valid_length = 50;
    let mut hedging = HedgePolicy::default();
    let mut range_read = RangeRead::new(40, 20, Duration::ZERO, Duration::from_secs(1));
    range_read.begin(&source, &mut hedging, Duration::ZERO);
    let step = range_read.next(&mut hedging, Duration::ZERO).unwrap();
    assert_eq!(
        step,
        RangeStep::Ask(ReadRequest {
            place: 0,
            index: 0,
            offset: 40,
            length: 10,
            whole: true,
            others: false
        })
    );
    let bytes = Bytes::from_static(&[9; 10]);
    range_read.on_reply(
        0,
        ReadReply::Bytes { offset: 40, bytes, damaged: vec![], copy_length: 1000 },
        &mut hedging,
        Duration::ZERO,
    );
    let RangeStep::Done(bytes) = range_read.next(&mut hedging, Duration::ZERO).unwrap() else { panic!() };
    assert_eq!(bytes[..], [[9; 10], [0; 10]].concat());
}

/// Reads ten bytes, in at most `rounds` rounds, from servers with the given replies. Each fills the data with its
/// number, or 0xff for a copy in doubt. Returns the first byte, and each request's server and `whole` flag.
fn read_of(
    servers: &[Option<ChunkCause>],
    in_order: bool,
    rounds: u32,
) -> (Result<u8, ClientError>, Vec<(usize, bool)>) {
    let source = Source { in_order, ..source(servers.len() as u32) };
    let mut hedging = HedgePolicy::default();
    let mut range_read = RangeRead::new(0, 10, Duration::ZERO, Duration::from_secs(1));
    range_read.begin(&source, &mut hedging, Duration::ZERO);
    let (mut outstanding, mut round) = (Vec::new(), 1);
    loop {
        match range_read.next(&mut hedging, Duration::ZERO) {
            Err(error) => return (Err(error), outstanding),
            Ok(RangeStep::Done(bytes)) => return (Ok(bytes[0]), outstanding),
            Ok(RangeStep::Listen(_)) => panic!("each reply is immediate"),
            Ok(RangeStep::Again(_)) if round == rounds => return (Err(ClientError::Closed), outstanding),
            Ok(RangeStep::Again(_)) => {
                round += 1;
                range_read.begin(&source, &mut hedging, Duration::ZERO);
            }
            Ok(RangeStep::Ask(request)) => {
                outstanding.push((request.place, request.whole));
                let bytes = |byte| ReadReply::Bytes {
                    offset: 0,
                    bytes: vec![byte; 10].into(),
                    damaged: vec![],
                    copy_length: 10,
                };
                let reply = match servers[request.place] {
                    None => bytes(request.place as u8),
                    Some(ChunkCause::InDoubt) if !request.whole => bytes(0xff),
                    Some(cause) => ReadReply::Fault(cause),
                };
                range_read.on_reply(request.place, reply, &mut hedging, Duration::ZERO);
            }
        }
    }
}

#[test]
fn copy_in_doubt_is_last_resort() {
    const DOUBT: Option<ChunkCause> = Some(ChunkCause::InDoubt);
    let (byte, outstanding) = read_of(&[DOUBT, None], false, 1);
    assert_eq!((byte.unwrap(), outstanding), (1, vec![(0, true), (1, true)]));
    for other in [ChunkCause::Unreachable, ChunkCause::Silent, ChunkCause::Damaged, ChunkCause::Stale] {
        let (byte, outstanding) = read_of(&[DOUBT, Some(other)], false, 1);
        assert_eq!((byte.unwrap(), outstanding), (0xff, vec![(0, true), (1, true), (0, false)]), "{other}");
    }
    let (_, outstanding) = read_of(&[DOUBT, DOUBT], true, 1);
    assert_eq!(outstanding, [(0, true), (1, true), (0, false)], "in the masters' order");
}

#[test]
fn copies_in_doubt_are_not_hedged() {
    let (source, mut hedging) = (source(2), HedgePolicy::default());
    let (mut range_read, first) = begun(&source, &mut hedging, ms(0));
    let RangeStep::Listen(Some(delay)) = range_read.next(&mut hedging, ms(0)).unwrap() else { panic!() };
    let second = outstanding(&mut range_read, &mut hedging, delay);
    assert_eq!((first, second), (0, 1));
    for position in [second, first] {
        range_read.on_reply(position, ReadReply::Fault(ChunkCause::InDoubt), &mut hedging, delay);
    }
    assert_eq!(outstanding(&mut range_read, &mut hedging, delay), 0, "though the other one was faster");
    assert_eq!(range_read.next(&mut hedging, 1000 * delay).unwrap(), RangeStep::Listen(None));
    range_read.on_reply(0, ten(7), &mut hedging, 1000 * delay);
    assert_eq!(range_read.next(&mut hedging, 1000 * delay).unwrap(), RangeStep::Done(vec![7; 10].into()));
}

#[test]
fn busy_server_is_preferred_to_copy_in_doubt() {
    let servers = [Some(ChunkCause::InDoubt), Some(ChunkCause::Busy)];
    let (read, outstanding) = read_of(&servers, false, ROUNDS_BEFORE_IN_DOUBT - 1);
    assert!(read.is_err() && outstanding.iter().all(|(_, whole)| *whole), "{outstanding:?}");
    assert_eq!(read_of(&servers, false, ROUNDS_BEFORE_IN_DOUBT).0.unwrap(), 0xff);
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Ten bytes, each of this value.
fn ten(byte: u8) -> ReadReply {
    ReadReply::Bytes { offset: 0, bytes: vec![byte; 10].into(), damaged: vec![], copy_length: 10 }
}

/// Starts a read of ten bytes; also returns the index of the first server asked.
fn begun(source: &Source, hedging: &mut HedgePolicy, now: Duration) -> (RangeRead, usize) {
    let mut range_read = RangeRead::new(0, 10, now, Duration::from_secs(60));
    range_read.begin(source, hedging, now);
    let position = outstanding(&mut range_read, hedging, now);
    (range_read, position)
}

fn outstanding(range_read: &mut RangeRead, hedging: &mut HedgePolicy, now: Duration) -> usize {
    match range_read.next(hedging, now) {
        Ok(RangeStep::Ask(request)) => request.place,
        other => panic!("{other:?}"),
    }
}

#[test]
fn late_server_is_hedged_and_then_avoided() {
    let (source, mut hedging) = (source(2), HedgePolicy::default());
    let delay = hedging.delay();
    let (mut range_read, first) = begun(&source, &mut hedging, ms(0));
    assert_eq!(range_read.next(&mut hedging, ms(0)).unwrap(), RangeStep::Listen(Some(delay)));
    assert_eq!(range_read.next(&mut hedging, ms(5)).unwrap(), RangeStep::Listen(Some(delay - ms(5))));
    assert_eq!((first, outstanding(&mut range_read, &mut hedging, delay)), (0, 1));
    assert_eq!(
        range_read.next(&mut hedging, delay).unwrap(),
        RangeStep::Listen(None),
        "there is no third copy"
    );
    range_read.on_reply(1, ten(1), &mut hedging, delay + ms(1));
    assert_eq!(range_read.next(&mut hedging, delay + ms(1)).unwrap(), RangeStep::Done(vec![1; 10].into()));
    let now = delay + ms(2);
    assert_eq!(begun(&source, &mut hedging, now).1, 1);
    hedging.responded(source.servers[0].server);
    assert_eq!(begun(&source, &mut hedging, now).1, 0);
}

#[test]
fn reads_on_a_slow_link_are_hedged_only_after_it_falls_silent() {
    let source = source(2);
    let mut hedging = HedgePolicy::default();
    let (mut range_read, _) = begun(&source, &mut hedging, ms(0));
    for now in (10..=10_000).step_by(10).map(ms) {
        for placement in &source.servers {
            hedging.moving(placement.server, now, now);
        }
        assert!(matches!(range_read.next(&mut hedging, now).unwrap(), RangeStep::Listen(Some(_))));
    }
    assert!(!hedging.avoids(source.servers[0].server));
    assert_eq!(outstanding(&mut range_read, &mut hedging, ms(20_000)), 1);
}

#[test]
fn late_reply_wins_if_it_precedes_hedge() {
    let (source, mut hedging) = (source(2), HedgePolicy::default());
    let (mut range_read, _) = begun(&source, &mut hedging, ms(0));
    range_read.next(&mut hedging, ms(0)).unwrap();
    assert_eq!(outstanding(&mut range_read, &mut hedging, ms(1000)), 1);
    range_read.on_reply(0, ten(7), &mut hedging, ms(1001));
    assert_eq!(range_read.next(&mut hedging, ms(1001)).unwrap(), RangeStep::Done(vec![7; 10].into()));
    assert_eq!(begun(&source, &mut hedging, ms(1002)).1, 0, "the server has responded");
}

#[test]
fn failed_hedge_tries_third_copy_at_once() {
    let (source, mut hedging) = (source(3), HedgePolicy::default());
    let (mut range_read, _) = begun(&source, &mut hedging, ms(0));
    range_read.next(&mut hedging, ms(0)).unwrap();
    assert_eq!(outstanding(&mut range_read, &mut hedging, ms(1000)), 1);
    range_read.on_reply(1, ReadReply::Fault(ChunkCause::Damaged), &mut hedging, ms(1001));
    assert_eq!(outstanding(&mut range_read, &mut hedging, ms(1001)), 2);
    range_read.on_reply(2, ReadReply::Fault(ChunkCause::NoCopy), &mut hedging, ms(1002));
    assert_eq!(range_read.next(&mut hedging, ms(1002)).unwrap(), RangeStep::Listen(None));
    range_read.on_reply(0, ten(3), &mut hedging, ms(4000));
    assert_eq!(range_read.next(&mut hedging, ms(4000)).unwrap(), RangeStep::Done(vec![3; 10].into()));
}

#[test]
fn diverged_copies_are_not_hedged() {
    let (source, mut hedging) = (Source { in_order: true, ..source(2) }, HedgePolicy::default());
    let (mut range_read, _) = begun(&source, &mut hedging, ms(0));
    for now in [0, 1000, 4999] {
        assert_eq!(range_read.next(&mut hedging, ms(now)).unwrap(), RangeStep::Listen(None));
    }
    range_read.on_reply(0, ReadReply::Fault(ChunkCause::Silent), &mut hedging, ms(5000));
    assert_eq!(outstanding(&mut range_read, &mut hedging, ms(5000)), 1);
}

/// Drives a read of blocks 0 to 3 on a virtual clock. `serve` gives each reply from the request and the time. Returns
/// the outcome and when it came.
fn drive(
    source: &Source,
    time_limit: Duration,
    mut serve: impl FnMut(ReadRequest, Duration) -> ReadReply,
) -> (Result<Bytes, ClientError>, Duration) {
    let (mut hedging, mut now) = (HedgePolicy::default(), Duration::from_secs(1));
    let mut range_read = RangeRead::new(0, 4 * B, now, time_limit);
    range_read.begin(source, &mut hedging, now);
    loop {
        match range_read.next(&mut hedging, now) {
            Ok(RangeStep::Ask(request)) => {
                range_read.on_reply(request.place, serve(request, now), &mut hedging, now)
            }
            Ok(RangeStep::Listen(_)) => panic!("each reply is immediate"),
            Ok(RangeStep::Again(pause)) => {
                assert!(pause <= PAUSE_LONGEST);
                now += pause;
                range_read.begin(source, &mut hedging, now);
            }
            Ok(RangeStep::Done(bytes)) => return (Ok(bytes), now),
            Err(error) => return (Err(error), now),
        }
    }
}

/// A server that refuses every range which has its `bad` block.
fn refusing(request: ReadRequest, bad: u64) -> ReadReply {
    match (request.offset..request.offset + request.length).contains(&(bad * B)) {
        true => ReadReply::Fault(ChunkCause::Damaged),
        false => reply(&RangeStep::Ask(request), 4 * B, &[]),
    }
}

#[test]
fn refused_range_is_read_block_by_block() {
    let (bytes, end) = drive(&source(3), Duration::MAX, |request, _| match request.place {
        2 => ReadReply::Fault(ChunkCause::Unreachable),
        position => refusing(request, position as u64 + 1),
    });
    assert!(bytes.unwrap().iter().enumerate().all(|(at, byte)| *byte == (at as u64 / B + 1) as u8));
    assert_eq!(end, Duration::from_secs(1));
}

#[test]
fn read_combines_shards_damaged_in_different_rows() {
    let code = mooseng_types::Code::new(2, 1).unwrap();
    let data = [1, 2].map(|shard| (0..2 * B).map(|at| (at / B * 2 + shard) as u8).collect::<Vec<_>>());
    let mut parity = vec![0; 2 * B as usize];
    let coder = mooseng_erasure::ErasureCoder::new(2, 1).unwrap();
    coder.encode(&[&data[0], &data[1]], &mut [&mut parity]).unwrap();
    let shards = [&data[0], &data[1], &parity];
    let read = |bad_rows: [u64; 3]| {
        let serve = |request: ReadRequest, _| match refusing(request, bad_rows[request.place]) {
            ReadReply::Bytes { offset, bytes, damaged, .. } => {
                let bytes = Bytes::copy_from_slice(&shards[request.place][offset as usize..][..bytes.len()]);
                ReadReply::Bytes { offset, bytes, damaged, copy_length: 2 * B }
            }
            fault => fault,
        };
        drive(&Source { code: Some(code), ..source(3) }, Duration::MAX, serve).0
    };
    assert!(read([0, 1, 9]).unwrap().iter().enumerate().all(|(at, byte)| *byte == (at as u64 / B + 1) as u8));
    assert!(matches!(read([1, 9, 1]), Err(ClientError::Unreadable(Unreadable::NoWholeCopy))));
}

#[test]
fn hard_mount_waits_for_only_intact_copy() {
    let day = Duration::from_secs(86_400);
    for time_limit in [Duration::from_millis(u64::MAX), Duration::MAX] {
        let (bytes, end) = drive(&source(2), time_limit, |request, now| match request.place {
            0 => refusing(request, 2),
            _ if now < day => ReadReply::Fault(ChunkCause::Unreachable),
            _ => refusing(request, 9),
        });
        assert_eq!(bytes.unwrap().len() as u64, 4 * B);
        assert!((day..=day + PAUSE_LONGEST).contains(&end));
    }
}

#[test]
fn read_follows_repeated_layout_changes() {
    let (mut source, mut hedging, now) = (source(1), HedgePolicy::default(), Duration::ZERO);
    let mut range_read = RangeRead::new(0, 10, now, Duration::MAX);
    for version in 1..9 {
        source.chunk.version = ChunkVersion::from_raw(version);
        range_read.begin(&source, &mut hedging, now);
        outstanding(&mut range_read, &mut hedging, now);
        range_read.on_reply(0, ReadReply::Fault(ChunkCause::Stale), &mut hedging, now);
        assert!(matches!(range_read.next(&mut hedging, now), Ok(RangeStep::Again(_))));
    }
}

#[test]
fn newer_version_is_accepted_for_copies_but_not_shards() {
    let shards = Source { code: mooseng_types::Code::new(2, 1), ..source(3) };
    assert_eq!([0, 1, 2].map(|version| source(2).accepts(version)), [false, true, true]);
    assert_eq!([0, 1, 2].map(|version| shards.accepts(version)), [false, true, false]);
}

//! Tests of range reads from copies that are intact, damaged, in doubt, silent or slow.

use super::*;
use crate::chunk::{ChunkRef, Placement};
use mooseng_types::{ChunkId, ChunkVersion};

const B: u64 = BLOCK_SIZE;

/// Returns a source whose copies, up to four, are read in server order.
pub(in crate::file) fn source(servers: u32) -> Source {
    let place = |number| Placement { server: ServerId::from_raw(number), address: format!("s{number}") };
    Source {
        chunk: ChunkRef {
            chunk: ChunkId::from_raw(12),
            version: ChunkVersion::from_raw(1),
            token: Bytes::new(),
        },
        servers: (1..=servers).map(place).collect(),
        nearest: 0,
        valid_length: 64 << 20,
        intact: false,
        in_order: false,
        code: None,
    }
}

/// Builds a reply from a chunk in which byte n is n/B + 1, with these blocks damaged.
fn answer(step: &PartStep, copy_length: u64, damaged: &[u64]) -> PartAnswer {
    let PartStep::Ask(Ask { offset, length, .. }) = *step else { panic!("{step:?}") };
    let from = offset / B * B;
    let to = (offset + length).next_multiple_of(B).min(copy_length).max(from);
    let bytes: Vec<u8> =
        (from..to).map(|at| if damaged.contains(&(at / B)) { 0xee } else { (at / B + 1) as u8 }).collect();
    let damaged =
        damaged.iter().copied().filter(|block| (from / B..to.div_ceil(B)).contains(block)).collect();
    PartAnswer::Bytes { offset: from, bytes: bytes.into(), damaged, copy_length }
}

fn read(copies: &[&[u64]], copy_length: u64) -> (Result<Bytes, ClientError>, u32) {
    let source = source(copies.len() as u32);
    let mut pace = Pace::default();
    let mut part = PartRead::new(100, 5 * B, Duration::ZERO, Duration::from_secs(1));
    part.begin(&source, &mut pace, Duration::ZERO);
    let mut asked = 0;
    loop {
        match part.next(&mut pace, Duration::ZERO) {
            Ok(PartStep::Done(bytes)) => return (Ok(bytes), asked),
            Ok(PartStep::Again(_)) => part.begin(&source, &mut pace, Duration::ZERO),
            Ok(step) => {
                let PartStep::Ask(ask) = step else { unreachable!() };
                part.answered(
                    ask.place,
                    answer(&step, copy_length, copies[ask.place]),
                    &mut pace,
                    Duration::ZERO,
                );
                asked += 1;
            }
            Err(error) => return (Err(error), asked),
        }
    }
}

#[test]
fn copies_that_are_gone_are_looked_for_elsewhere_once() {
    let (source, mut pace, now) = (source(2), Pace::default(), Duration::ZERO);
    for cause in [ChunkCause::NoCopy, ChunkCause::Stale] {
        let mut part = PartRead::new(0, 10, now, Duration::from_secs(1));
        let mut round = |part: &mut PartRead| {
            part.begin(&source, &mut pace, now);
            loop {
                match part.next(&mut pace, now) {
                    Ok(PartStep::Ask(ask)) => {
                        part.answered(ask.place, PartAnswer::Fault(cause), &mut pace, now)
                    }
                    other => return other,
                }
            }
        };
        assert!(matches!(round(&mut part), Ok(PartStep::Again(_))));
        assert!(matches!(round(&mut part), Err(ClientError::Unreadable(Unreadable::NoWholeCopy))));
    }
}

#[test]
fn only_verified_blocks_of_the_wanted_range_pass() {
    let chunk = ChunkId::from_raw(5);
    let data: Vec<u8> = (0..100_000u32).map(|i| i as u8).collect();
    let checksums = checksum::of_range(Part::whole(chunk), 0, &data);
    let check = |payload: Vec<u8>, range: (u64, u64)| {
        let answer =
            PartAnswer::verified(Part::whole(chunk), (0, payload.into()), &checksums, 100_000, range);
        let PartAnswer::Bytes { offset, bytes, damaged, .. } = answer else { panic!() };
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
fn copies_that_are_damaged_in_different_blocks_make_a_whole() {
    let (bytes, _) = read(&[&[1, 2], &[3, 0]], 64 << 20);
    let bytes = bytes.unwrap();
    assert_eq!(bytes.len() as u64, 5 * B);
    assert!(bytes.iter().enumerate().all(|(at, byte)| *byte == ((at as u64 + 100) / B + 1) as u8));
}

#[test]
fn a_block_that_is_damaged_everywhere_fails_without_waiting_for_the_timeout() {
    let (result, asked) = read(&[&[1], &[1, 2]], 64 << 20);
    assert!(matches!(result, Err(ClientError::Unreadable(Unreadable::NoWholeCopy))), "{result:?}");
    assert_eq!(asked, 6, "the range, the block, and the block again in the confirmed layout");
}

#[test]
fn beyond_the_end_of_a_copy_there_are_zeros() {
    let (bytes, asked) = read(&[&[]], 2 * B + 7);
    let bytes = bytes.unwrap();
    assert_eq!(asked, 1);
    let end = (2 * B + 7 - 100) as usize;
    assert!(bytes[..end].iter().all(|byte| *byte != 0) && bytes[end..].iter().all(|byte| *byte == 0));
}

#[test]
fn a_silent_server_is_tried_again_until_the_patience_is_over() {
    let source = source(1);
    let mut pace = Pace::default();
    let mut part = PartRead::new(0, 10, Duration::ZERO, Duration::from_secs(1));
    part.begin(&source, &mut pace, Duration::ZERO);
    assert!(matches!(part.next(&mut pace, Duration::ZERO), Ok(PartStep::Ask(_))));
    part.answered(0, PartAnswer::Fault(ChunkCause::Silent), &mut pace, Duration::ZERO);
    assert!(matches!(part.next(&mut pace, Duration::ZERO), Ok(PartStep::Again(_))));
    part.begin(&source, &mut pace, Duration::ZERO);
    assert!(matches!(part.next(&mut pace, Duration::ZERO), Ok(PartStep::Ask(_))));
    part.answered(0, PartAnswer::Fault(ChunkCause::Silent), &mut pace, Duration::ZERO);
    let error = part.next(&mut pace, Duration::from_secs(1)).unwrap_err();
    assert!(matches!(error, ClientError::Unreadable(Unreadable::NoAnswer)), "{error}");
}

#[test]
fn what_lies_beyond_the_valid_length_is_not_asked_for() {
    let mut source = source(1);
    source.valid_length = 50;
    let mut pace = Pace::default();
    let mut part = PartRead::new(40, 20, Duration::ZERO, Duration::from_secs(1));
    part.begin(&source, &mut pace, Duration::ZERO);
    let step = part.next(&mut pace, Duration::ZERO).unwrap();
    assert_eq!(
        step,
        PartStep::Ask(Ask { place: 0, index: 0, offset: 40, length: 10, whole: true, others: false })
    );
    let bytes = Bytes::from_static(&[9; 10]);
    part.answered(
        0,
        PartAnswer::Bytes { offset: 40, bytes, damaged: vec![], copy_length: 1000 },
        &mut pace,
        Duration::ZERO,
    );
    let PartStep::Done(bytes) = part.next(&mut pace, Duration::ZERO).unwrap() else { panic!() };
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
    let mut pace = Pace::default();
    let mut part = PartRead::new(0, 10, Duration::ZERO, Duration::from_secs(1));
    part.begin(&source, &mut pace, Duration::ZERO);
    let (mut asked, mut round) = (Vec::new(), 1);
    loop {
        match part.next(&mut pace, Duration::ZERO) {
            Err(error) => return (Err(error), asked),
            Ok(PartStep::Done(bytes)) => return (Ok(bytes[0]), asked),
            Ok(PartStep::Listen(_)) => panic!("each answer comes at once"),
            Ok(PartStep::Again(_)) if round == rounds => return (Err(ClientError::Closed), asked),
            Ok(PartStep::Again(_)) => {
                round += 1;
                part.begin(&source, &mut pace, Duration::ZERO);
            }
            Ok(PartStep::Ask(ask)) => {
                asked.push((ask.place, ask.whole));
                let bytes = |byte| PartAnswer::Bytes {
                    offset: 0,
                    bytes: vec![byte; 10].into(),
                    damaged: vec![],
                    copy_length: 10,
                };
                let answer = match servers[ask.place] {
                    None => bytes(ask.place as u8),
                    Some(ChunkCause::InDoubt) if !ask.whole => bytes(0xff),
                    Some(cause) => PartAnswer::Fault(cause),
                };
                part.answered(ask.place, answer, &mut pace, Duration::ZERO);
            }
        }
    }
}

#[test]
fn a_copy_in_doubt_is_read_only_where_no_other_can_be() {
    const DOUBT: Option<ChunkCause> = Some(ChunkCause::InDoubt);
    let (byte, asked) = read_of(&[DOUBT, None], false, 1);
    assert_eq!((byte.unwrap(), asked), (1, vec![(0, true), (1, true)]));
    for other in [ChunkCause::Unreachable, ChunkCause::Silent, ChunkCause::Damaged, ChunkCause::Stale] {
        let (byte, asked) = read_of(&[DOUBT, Some(other)], false, 1);
        assert_eq!((byte.unwrap(), asked), (0xff, vec![(0, true), (1, true), (0, false)]), "{other}");
    }
    let (_, asked) = read_of(&[DOUBT, DOUBT], true, 1);
    assert_eq!(asked, [(0, true), (1, true), (0, false)], "in the masters' order");
}

#[test]
fn of_copies_in_doubt_the_first_one_is_read_however_slow_it_is() {
    let (source, mut pace) = (source(2), Pace::default());
    let (mut part, first) = begun(&source, &mut pace, ms(0));
    let PartStep::Listen(Some(delay)) = part.next(&mut pace, ms(0)).unwrap() else { panic!() };
    let second = asked(&mut part, &mut pace, delay);
    assert_eq!((first, second), (0, 1));
    for place in [second, first] {
        part.answered(place, PartAnswer::Fault(ChunkCause::InDoubt), &mut pace, delay);
    }
    assert_eq!(asked(&mut part, &mut pace, delay), 0, "though the other one was faster");
    assert_eq!(part.next(&mut pace, 1000 * delay).unwrap(), PartStep::Listen(None));
    part.answered(0, ten(7), &mut pace, 1000 * delay);
    assert_eq!(part.next(&mut pace, 1000 * delay).unwrap(), PartStep::Done(vec![7; 10].into()));
}

#[test]
fn a_server_that_is_only_busy_is_waited_for_before_a_copy_in_doubt_is_read() {
    let servers = [Some(ChunkCause::InDoubt), Some(ChunkCause::Busy)];
    let (read, asked) = read_of(&servers, false, ROUNDS_FOR_WHOLE - 1);
    assert!(read.is_err() && asked.iter().all(|(_, whole)| *whole), "{asked:?}");
    assert_eq!(read_of(&servers, false, ROUNDS_FOR_WHOLE).0.unwrap(), 0xff);
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Ten bytes, each of this value.
fn ten(byte: u8) -> PartAnswer {
    PartAnswer::Bytes { offset: 0, bytes: vec![byte; 10].into(), damaged: vec![], copy_length: 10 }
}

/// Starts a read of ten bytes; also returns the index of the first server asked.
fn begun(source: &Source, pace: &mut Pace, now: Duration) -> (PartRead, usize) {
    let mut part = PartRead::new(0, 10, now, Duration::from_secs(60));
    part.begin(source, pace, now);
    let place = asked(&mut part, pace, now);
    (part, place)
}

fn asked(part: &mut PartRead, pace: &mut Pace, now: Duration) -> usize {
    match part.next(pace, now) {
        Ok(PartStep::Ask(ask)) => ask.place,
        other => panic!("{other:?}"),
    }
}

#[test]
fn another_copy_is_asked_when_the_first_is_late_and_the_next_reads_leave_the_late_one_alone() {
    let (source, mut pace) = (source(2), Pace::default());
    let delay = pace.delay();
    let (mut part, first) = begun(&source, &mut pace, ms(0));
    assert_eq!(part.next(&mut pace, ms(0)).unwrap(), PartStep::Listen(Some(delay)));
    assert_eq!(part.next(&mut pace, ms(5)).unwrap(), PartStep::Listen(Some(delay - ms(5))));
    assert_eq!((first, asked(&mut part, &mut pace, delay)), (0, 1));
    assert_eq!(part.next(&mut pace, delay).unwrap(), PartStep::Listen(None), "there is no third copy");
    part.answered(1, ten(1), &mut pace, delay + ms(1));
    assert_eq!(part.next(&mut pace, delay + ms(1)).unwrap(), PartStep::Done(vec![1; 10].into()));
    let now = delay + ms(2);
    assert_eq!(begun(&source, &mut pace, now).1, 1);
    pace.heard(source.servers[0].server);
    assert_eq!(begun(&source, &mut pace, now).1, 0);
}

#[test]
fn a_late_answer_counts_if_it_comes_before_the_other_one() {
    let (source, mut pace) = (source(2), Pace::default());
    let (mut part, _) = begun(&source, &mut pace, ms(0));
    part.next(&mut pace, ms(0)).unwrap();
    assert_eq!(asked(&mut part, &mut pace, ms(1000)), 1);
    part.answered(0, ten(7), &mut pace, ms(1001));
    assert_eq!(part.next(&mut pace, ms(1001)).unwrap(), PartStep::Done(vec![7; 10].into()));
    assert_eq!(begun(&source, &mut pace, ms(1002)).1, 0, "it was heard of");
}

#[test]
fn a_fault_of_the_second_copy_brings_the_third_at_once_while_the_first_is_waited_for() {
    let (source, mut pace) = (source(3), Pace::default());
    let (mut part, _) = begun(&source, &mut pace, ms(0));
    part.next(&mut pace, ms(0)).unwrap();
    assert_eq!(asked(&mut part, &mut pace, ms(1000)), 1);
    part.answered(1, PartAnswer::Fault(ChunkCause::Damaged), &mut pace, ms(1001));
    assert_eq!(asked(&mut part, &mut pace, ms(1001)), 2);
    part.answered(2, PartAnswer::Fault(ChunkCause::NoCopy), &mut pace, ms(1002));
    assert_eq!(part.next(&mut pace, ms(1002)).unwrap(), PartStep::Listen(None));
    part.answered(0, ten(3), &mut pace, ms(4000));
    assert_eq!(part.next(&mut pace, ms(4000)).unwrap(), PartStep::Done(vec![3; 10].into()));
}

#[test]
fn where_copies_may_differ_no_second_one_is_asked_while_the_first_may_answer() {
    let (source, mut pace) = (Source { in_order: true, ..source(2) }, Pace::default());
    let (mut part, _) = begun(&source, &mut pace, ms(0));
    for now in [0, 1000, 4999] {
        assert_eq!(part.next(&mut pace, ms(now)).unwrap(), PartStep::Listen(None));
    }
    part.answered(0, PartAnswer::Fault(ChunkCause::Silent), &mut pace, ms(5000));
    assert_eq!(asked(&mut part, &mut pace, ms(5000)), 1);
}

/// Drives a read of blocks 0 to 3 on a virtual clock. `serve` gives each reply from the request and the time. Returns the outcome
/// and when it came.
fn drive(
    source: &Source,
    patience: Duration,
    mut serve: impl FnMut(Ask, Duration) -> PartAnswer,
) -> (Result<Bytes, ClientError>, Duration) {
    let (mut pace, mut now) = (Pace::default(), Duration::from_secs(1));
    let mut part = PartRead::new(0, 4 * B, now, patience);
    part.begin(source, &mut pace, now);
    loop {
        match part.next(&mut pace, now) {
            Ok(PartStep::Ask(ask)) => part.answered(ask.place, serve(ask, now), &mut pace, now),
            Ok(PartStep::Listen(_)) => panic!("each answer comes at once"),
            Ok(PartStep::Again(pause)) => {
                assert!(pause <= PAUSE_LONGEST);
                now += pause;
                part.begin(source, &mut pace, now);
            }
            Ok(PartStep::Done(bytes)) => return (Ok(bytes), now),
            Err(error) => return (Err(error), now),
        }
    }
}

/// A server that refuses every range which has its `bad` block.
fn refusing(ask: Ask, bad: u64) -> PartAnswer {
    match (ask.offset..ask.offset + ask.length).contains(&(bad * B)) {
        true => PartAnswer::Fault(ChunkCause::Damaged),
        false => answer(&PartStep::Ask(ask), 4 * B, &[]),
    }
}

#[test]
fn ranges_that_servers_refuse_for_one_block_are_read_block_by_block_without_waiting_for_a_third() {
    let (bytes, end) = drive(&source(3), Duration::MAX, |ask, _| match ask.place {
        2 => PartAnswer::Fault(ChunkCause::Unreachable),
        place => refusing(ask, place as u64 + 1),
    });
    assert!(bytes.unwrap().iter().enumerate().all(|(at, byte)| *byte == (at as u64 / B + 1) as u8));
    assert_eq!(end, Duration::from_secs(1));
}

#[test]
fn shards_that_are_damaged_in_different_rows_give_every_block() {
    let code = mooseng_types::Code::new(2, 1).unwrap();
    let data = [1, 2].map(|shard| (0..2 * B).map(|at| (at / B * 2 + shard) as u8).collect::<Vec<_>>());
    let mut parity = vec![0; 2 * B as usize];
    let coder = mooseng_erasure::ErasureCoder::new(2, 1).unwrap();
    coder.encode(&[&data[0], &data[1]], &mut [&mut parity]).unwrap();
    let shards = [&data[0], &data[1], &parity];
    let read = |bad_rows: [u64; 3]| {
        let serve = |ask: Ask, _| match refusing(ask, bad_rows[ask.place]) {
            PartAnswer::Bytes { offset, bytes, damaged, .. } => {
                let bytes = Bytes::copy_from_slice(&shards[ask.place][offset as usize..][..bytes.len()]);
                PartAnswer::Bytes { offset, bytes, damaged, copy_length: 2 * B }
            }
            fault => fault,
        };
        drive(&Source { code: Some(code), ..source(3) }, Duration::MAX, serve).0
    };
    assert!(read([0, 1, 9]).unwrap().iter().enumerate().all(|(at, byte)| *byte == (at as u64 / B + 1) as u8));
    assert!(matches!(read([1, 9, 1]), Err(ClientError::Unreadable(Unreadable::NoWholeCopy))));
}

#[test]
fn a_hard_mount_waits_a_day_for_the_only_server_with_an_intact_block() {
    let day = Duration::from_secs(86_400);
    for patience in [Duration::from_millis(u64::MAX), Duration::MAX] {
        let (bytes, end) = drive(&source(2), patience, |ask, now| match ask.place {
            0 => refusing(ask, 2),
            _ if now < day => PartAnswer::Fault(ChunkCause::Unreachable),
            _ => refusing(ask, 9),
        });
        assert_eq!(bytes.unwrap().len() as u64, 4 * B);
        assert!((day..=day + PAUSE_LONGEST).contains(&end));
    }
}

#[test]
fn a_read_follows_a_chunk_through_any_number_of_layouts() {
    let (mut source, mut pace, now) = (source(1), Pace::default(), Duration::ZERO);
    let mut part = PartRead::new(0, 10, now, Duration::MAX);
    for version in 1..9 {
        source.chunk.version = ChunkVersion::from_raw(version);
        part.begin(&source, &mut pace, now);
        asked(&mut part, &mut pace, now);
        part.answered(0, PartAnswer::Fault(ChunkCause::Stale), &mut pace, now);
        assert!(matches!(part.next(&mut pace, now), Ok(PartStep::Again(_))));
    }
}

#[test]
fn a_newer_copy_is_accepted_and_a_newer_shard_is_not() {
    let shards = Source { code: mooseng_types::Code::new(2, 1), ..source(3) };
    assert_eq!([0, 1, 2].map(|version| source(2).accepts(version)), [false, true, true]);
    assert_eq!([0, 1, 2].map(|version| shards.accepts(version)), [false, true, false]);
}

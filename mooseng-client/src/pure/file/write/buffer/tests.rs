//! Tests the write buffer against a plain byte vector as the model.

use proptest::prelude::*;

use super::*;
use crate::pure::file::piece::{apply, covers};

const SPACE: u64 = 3 * PIECE_SIZE;

#[derive(Debug, Clone)]
enum Step {
    Write { offset: u64, length: usize, value: u8 },
    Take { full: bool },
    Finish(prop::sample::Index),
    Discard(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let near_borders = prop_oneof![0..SPACE, PIECE_SIZE - 50..PIECE_SIZE + 50, 0..200u64];
    let lengths = prop_oneof![1..200usize, 1..(2usize << 20)];
    prop_oneof![
        4 => (near_borders.clone(), lengths, any::<u8>())
            .prop_map(|(offset, length, value)| Step::Write { offset, length, value }),
        2 => any::<bool>().prop_map(|full| Step::Take { full }),
        2 => any::<prop::sample::Index>().prop_map(Step::Finish),
        1 => near_borders.prop_map(Step::Discard),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
    #[test]
    fn buffer_matches_direct_write_model(
        steps in proptest::collection::vec(step(), 1..40),
        is_pooled: bool,
    ) {
        let mut buffer = WriteBuffer::default();
        if is_pooled {
            buffer.set_buffer_pool(BufferPool::new(2 * PIECE_SIZE as usize));
        }
        let mut plain = vec![0u8; (SPACE + (2 << 20)) as usize];
        let mut server = plain.clone();
        let mut sent: Vec<Piece> = Vec::new();
        for step in steps {
            match step {
                Step::Write { offset, length, value } => {
                    let data = vec![value; length];
                    plain[offset as usize..][..length].copy_from_slice(&data);
                    buffer.write(offset, &data, false);
                }
                Step::Take { full } => {
                    let which = if full { Take::Full } else { Take::UpTo(buffer.last_write()) };
                    if let Some(piece) = buffer.take(which, |_, _, _| true) {
                        prop_assert!(piece.offset / PIECE_SIZE == (piece.end() - 1) / PIECE_SIZE);
                        prop_assert!(!full || piece.data.len() as u64 == PIECE_SIZE);
                        prop_assert!(sent.iter().all(|o| o.end() <= piece.offset || o.offset >= piece.end()));
                        sent.push(piece);
                    }
                }
                Step::Finish(which) if !sent.is_empty() => {
                    let piece = sent.swap_remove(which.index(sent.len()));
                    apply(std::slice::from_ref(&piece), 0, &mut server);
                    buffer.finish(&piece);
                }
                // A truncate waits until nothing is in flight.
                Step::Discard(offset) if sent.is_empty() => {
                    plain[offset as usize..].copy_from_slice(&server[offset as usize..]);
                    buffer.discard_from(offset);
                }
                Step::Finish(_) | Step::Discard(_) => {}
            }
            let held: usize = buffer.dirty.values().map(|extent| extent.data.len()).sum::<usize>()
                + buffer.in_flight.values().map(|extent| extent.data.len()).sum::<usize>();
            prop_assert_eq!(buffer.bytes, held);
        }
        let mut visible = server.clone();
        apply(&buffer.overlay(0, plain.len() as u64), 0, &mut visible);
        prop_assert!(visible == plain, "overlay differs");
        for piece in sent.drain(..) {
            apply(std::slice::from_ref(&piece), 0, &mut server);
            buffer.finish(&piece);
        }
        let all = buffer.last_write();
        while let Some(piece) = buffer.take(Take::UpTo(all), |_, _, _| true) {
            apply(std::slice::from_ref(&piece), 0, &mut server);
            buffer.finish(&piece);
        }
        prop_assert!(buffer.is_empty() && buffer.bytes == 0 && buffer.is_clean_up_to(all));
        prop_assert!(server == plain, "what was sent differs");
    }
}

#[test]
fn sequential_writes_merge_into_full_piece() {
    let mut buffer = WriteBuffer::default();
    let part = vec![5; 4096];
    let fulls: Vec<bool> = (0..256).map(|i| buffer.write(i * 4096, &part, false)).collect();
    assert_eq!(fulls.iter().filter(|full| **full).count(), 1);
    assert!(fulls[255]);
    let piece = buffer.take(Take::Full, |_, _, _| true).unwrap();
    assert_eq!((piece.offset, piece.data.len()), (0, 1 << 20));
}

#[test]
fn overwrite_waits_for_extent_in_flight() {
    let mut buffer = WriteBuffer::default();
    buffer.write(0, b"old old", false);
    let first = buffer.take(Take::UpTo(1), |_, _, _| true).unwrap();
    buffer.write(4, b"new", false);
    assert!(buffer.take(Take::UpTo(2), |_, _, _| true).is_none());
    assert!(!buffer.is_clean_up_to(1));
    let mut visible = *b".......";
    apply(&buffer.overlay(0, 7), 0, &mut visible);
    assert_eq!(&visible, b"old new");
    buffer.finish(&first);
    assert!(buffer.is_clean_up_to(1));
    assert_eq!(&buffer.take(Take::UpTo(2), |_, _, _| true).unwrap().data[..], b"new");
}

#[test]
fn flush_ignores_later_writes() {
    let mut buffer = WriteBuffer::default();
    buffer.write(0, b"a", false);
    let mark = buffer.last_write();
    let piece = buffer.take(Take::UpTo(mark), |_, _, _| true).unwrap();
    buffer.write(100, b"b", false);
    assert!(buffer.take(Take::UpTo(mark), |_, _, _| true).is_none());
    buffer.finish(&piece);
    assert!(buffer.is_clean_up_to(mark) && !buffer.is_empty());
}

#[test]
fn coverage_spans_several_pieces() {
    let mut buffer = WriteBuffer::default();
    buffer.write(0, &[1; 10], false);
    buffer.take(Take::UpTo(1), |_, _, _| true).unwrap();
    buffer.write(10, &[2; 10], false);
    let pieces = buffer.overlay(0, 20);
    assert!(covers(&pieces, 0, 20) && covers(&pieces, 5, 10));
    assert!(!covers(&buffer.overlay(0, 21), 0, 21));
}

#[test]
fn failed_piece_is_resent_before_its_overwrite() {
    let mut buffer = WriteBuffer::default();
    buffer.write(0, b"old", false);
    let piece = buffer.take(Take::UpTo(1), |_, _, _| true).unwrap();
    buffer.write(0, b"new", false);
    buffer.put_back(&piece);
    let again = buffer.take(Take::UpTo(2), |_, _, _| true).unwrap();
    assert_eq!(&again.data[..], b"old");
    buffer.finish(&again);
    assert_eq!(&buffer.take(Take::UpTo(2), |_, _, _| true).unwrap().data[..], b"new");
}

#[test]
fn clear_ignores_pieces_in_flight() {
    let mut buffer = WriteBuffer::default();
    buffer.write(0, b"old", false);
    let piece = buffer.take(Take::UpTo(1), |_, _, _| true).unwrap();
    assert!(buffer.clear());
    buffer.write(0, b"new", false);
    buffer.take(Take::UpTo(2), |_, _, _| true).unwrap();
    buffer.finish(&piece);
    assert!(!buffer.is_empty(), "a stale ack removed the new data");
}

#[test]
fn appended_data_is_tracked_separately() {
    let mut buffer = WriteBuffer::default();
    buffer.write(0, b"placed", false);
    buffer.write(1000, b"appended", true);
    assert!(buffer.discard_appended(ChunkIndex::from_raw(0)));
    assert_eq!((buffer.bytes(), buffer.dirty_end()), (6, 6));
}

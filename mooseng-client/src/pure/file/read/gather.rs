//! Joins the spans that a read takes from one chunk of a stack, so that patches cost few requests. Pure.

use mooseng_types::BLOCK_SIZE;
use mooseng_types::geometry::ChunkExtent;

use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::plan::Source;
use crate::pure::file::plan::Span;

/// Bytes between two spans of a chunk are read and dropped if they are at most this many.
const GAP_MAX: u64 = 2 * BLOCK_SIZE;

/// Extends a range of a source over its following spans that are near, up to the end of the piece.
pub(crate) fn gathered(first: ChunkExtent, source: &Source, later: &[Span]) -> ChunkExtent {
    let mut end = first.offset + first.length;
    let limit = first.offset - first.offset % PIECE_SIZE + PIECE_SIZE;
    for span in later {
        let Span::Copies(next, other) = span else { break };
        if next.index != first.index || next.offset >= limit || next.offset > end + GAP_MAX {
            break;
        }
        if other.chunk.chunk == source.chunk.chunk {
            end = limit.min(next.offset + next.length);
        }
    }
    ChunkExtent { length: end - first.offset, ..first }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{CHUNK_SIZE, ChunkId, ChunkIndex, ChunkVersion};

    use super::*;
    use crate::pure::chunk::ChunkRef;

    fn source(chunk: u64) -> Source {
        let chunk = ChunkId::from_raw(chunk);
        let version = ChunkVersion::from_raw(1);
        Source {
            chunk: ChunkRef { chunk, version, token: bytes::Bytes::new() },
            servers: Vec::new(),
            nearest: 0,
            valid_length: CHUNK_SIZE,
            intact: false,
            in_order: false,
            code: None,
        }
    }

    fn extent(offset: u64, end: u64) -> ChunkExtent {
        ChunkExtent { index: ChunkIndex::from_raw(0), offset, length: end - offset }
    }

    #[test]
    fn near_spans_of_one_chunk_are_joined_within_a_piece() {
        let bounds =
            [(100, 200, 2), (200, 5000, 1), (5000, 5100, 2), (5100, 900_000, 1), (900_000, 900_100, 2)];
        let spans = bounds.into_iter().chain([(900_100, 2 * PIECE_SIZE, 1)]);
        let spans =
            Vec::from_iter(spans.map(|(from, to, chunk)| Span::Copies(extent(from, to), source(chunk))));
        assert_eq!(gathered(extent(0, 100), &source(1), &spans), extent(0, PIECE_SIZE));
        assert_eq!(gathered(extent(100, 200), &source(2), &spans[1..]), extent(100, 5100));
    }
}

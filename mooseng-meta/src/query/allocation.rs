//! The ranges of a file that hold data.

use std::ops::Range;

use mooseng_types::allocation::blocks_touching;
use mooseng_types::{ByteRanges, ChunkIndex, FsError, InodeId};

use crate::op::allocation::inline_data;
use crate::op::doubtful_holes::possible_data;
use crate::tables::Namespace;

/// Chunks that one query reads.
const CHUNKS_MAX: usize = 256;
/// A query reads no further chunk once it has found this many ranges.
const RANGES_MAX: usize = 4096;

/// The committed data in a section of a file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DataMap {
    /// Ascending ranges of whole blocks; the last block of the file may be short.
    pub data: Vec<Range<u64>>,
    /// The offset at which the section ends, if the file has further chunks.
    pub next: Option<u64>,
    /// Whether the section begins with inline data.
    pub is_inline: bool,
}

impl DataMap {
    fn add(&mut self, index: ChunkIndex, data: &ByteRanges, size: u64) {
        for blocks in data.iter().cloned().map(blocks_touching) {
            let [start, end] = [blocks.start, blocks.end].map(|at| (index.start() + u64::from(at)).min(size));
            match self.data.last_mut() {
                Some(last) if last.end >= start => last.end = last.end.max(end),
                _ => self.data.push(start..end),
            }
        }
    }
}

impl Namespace<'_> {
    /// Returns the data of a file from chunk `first` on.
    pub fn map_data(self, inode: InodeId, first: ChunkIndex) -> Result<DataMap, FsError> {
        let tables = self.tables;
        let size = tables.need_file(inode)?.size;
        let inline = inline_data(tables, inode, first);
        let mut map = DataMap { is_inline: !inline.is_empty(), ..DataMap::default() };
        map.add(first, &inline, size);
        for (chunks_read, (index, chunk)) in
            tables.chunks_from(inode, first, CHUNKS_MAX + 1).into_iter().enumerate()
        {
            if chunks_read == CHUNKS_MAX || map.data.len() >= RANGES_MAX {
                map.next = Some(index.start());
                break;
            }
            let row = tables.shared_chunks().chunk_in(chunk, (inode, index)).ok_or(FsError::Io)?;
            map.add(index, &possible_data(tables, &row, size), size);
        }
        Ok(map)
    }
}

//! Adds chunks that predate the server-to-chunk index to it.

use mooseng_types::{ChunkId, FormatVersion, FsError};

use crate::chunk::ChunkRow;
use crate::codec::v1::row::{Indexed, decode};
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// Maximum chunks per command, which bounds the delay of other commands.
pub const INDEX_MAX: u32 = 1024;

/// Indexes `count` chunks starting at `from`. Returns `EINVAL` at a format version without the index, and `ESTALE` if
/// indexing does not resume at `from`, since an earlier leader may have proposed the same range.
pub(crate) fn chunks(tables: &mut Tables, from: ChunkId, count: u32) -> Result<Reply, FsError> {
    if tables.format_version < FormatVersion::IDENTITY || !(1..=INDEX_MAX).contains(&count) {
        return Err(FsError::Invalid);
    }
    if tables.indexed_to() != Some(from) {
        return Err(FsError::Stale);
    }

    let found = tables.rows.collect(b"c", &key::chunk(from), count as usize, |key, value| {
        let ChunkRow { layout, .. } = decode(key, value);
        (ChunkId::from_raw(key::number_at(key, 1)), layout)
    });
    for (chunk, layout) in &found {
        for (server, replica) in layout.replicas(*chunk) {
            tables.index_replica(server, replica);
        }
    }
    // A short page is the last one, and `None` marks the index as complete.
    let next = match found.last() {
        Some((last, _)) if found.len() == count as usize => last.raw().checked_add(1),
        _ => None,
    };
    tables.rows.put(&key::INDEXED, Indexed(next.map(ChunkId::from_raw)).encode().into());
    Ok(Reply::Done)
}

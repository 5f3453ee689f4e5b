//! *No crash leaves a stripe half written*: immediately afterwards, any choice of a row's shards decodes to the same
//! bytes. This is checked on the disks, before repair.

use mooseng_meta::MetaState;
use mooseng_types::ChunkId;

use super::replicas_agree::{Contents, committed_shards, parity_matches};

/// Returns the chunks with inconsistent shards.
pub(crate) fn no_write_hole(state: &MetaState, contents: &Contents) -> Vec<String> {
    let torn =
        state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX).into_iter().filter(|(chunk, row)| {
            row.layout
                .code()
                .is_some_and(|code| !parity_matches(code, &committed_shards(*chunk, row, contents)))
        });
    torn.map(|(chunk, row)| format!("no_write_hole: the shards of {chunk} are inconsistent: {row:?}"))
        .collect()
}

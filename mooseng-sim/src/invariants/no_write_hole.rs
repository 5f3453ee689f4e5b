//! *No crash leaves a stripe half written*: right after it, the parts that a row counts give the same bytes, whichever of them a reader takes.
//! Looked at on the disks, before anything has healed.

use mooseng_meta::MetaState;
use mooseng_types::ChunkId;

use super::alike::{Contents, committed_parts, parity_matches};

/// The chunks whose parts contradict each other.
pub(crate) fn no_write_hole(state: &MetaState, contents: &Contents) -> Vec<String> {
    let torn = state.chunks(ChunkId::from_raw(0), usize::MAX).into_iter().filter(|(chunk, row)| {
        let code = row.layout.code().filter(|_| !row.is_uncommitted());
        code.is_some_and(|code| !parity_matches(code, &committed_parts(*chunk, row, contents)))
    });
    torn.map(|(chunk, row)| format!("no_write_hole: the parts of {chunk} contradict each other: {row:?}"))
        .collect()
}

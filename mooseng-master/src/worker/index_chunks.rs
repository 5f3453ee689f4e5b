//! Adds chunks that predate an upgrade to the server-to-chunk index, a few at a time.

use mooseng_meta::{ClusterCommand, INDEX_MAX};

use super::{Round, Worker};

/// The indexing worker. Its position is stored in the state.
#[derive(Debug)]
pub(super) struct IndexChunks;

impl Worker for IndexChunks {
    fn name(&self) -> &'static str {
        "index-chunks"
    }

    fn work(&mut self, round: &mut Round<'_>) {
        if let Some(from) = round.state().chunk_table().next_to_index() {
            round.propose(ClusterCommand::IndexChunks { from, count: INDEX_MAX });
        }
    }
}

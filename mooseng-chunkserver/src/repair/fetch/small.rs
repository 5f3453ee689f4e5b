//! The parts of a fetch that are specific to small full copies, which are read and published in batches.

use mooseng_protocol::schema;
use mooseng_types::{ChunkId, ReplicaId};

use super::{Fetch, FetchError, READ_LENGTH};
use crate::store::{FetchedCopy, Store};

/// Small copies whose ids differ only in this many low bits go to the same disk, so that a batch needs few syncs.
const RUN_BITS: u32 = 8;

/// Whether a command fetches a full copy that one request is expected to read. Except for an import, its length is a
/// hint, and 0 means unknown. A copy that writers await joins no batch.
pub(crate) fn is_small(command: &schema::CopyChunk) -> bool {
    let is_full_copy = command.part == 0;
    let is_clone = command.source_chunk != 0;
    let is_plain = is_full_copy && !is_clone && command.length > 0 && !command.awaited;
    let involves_shards = command.data_parts != 0 || !command.others.is_empty();
    (command.is_import || is_plain) && !involves_shards && command.length <= READ_LENGTH
}

/// Returns the copy whose id chooses the disk for the result of a command.
pub(crate) fn placed_like(replica: ReplicaId, command: &schema::CopyChunk) -> ReplicaId {
    let run = ChunkId::from_raw(replica.chunk().raw() >> RUN_BITS);
    if is_small(command) { ReplicaId::full_copy(run) } else { replica }
}

impl Fetch {
    /// Makes [`Self::take`] leave a complete copy that is in memory to [`Self::publish_all`].
    pub(crate) fn join_batch(&mut self) {
        self.is_batched = true;
    }

    /// Publishes the copies of complete fetches together. Returns the result of each, and reports the failures.
    pub(crate) fn publish_all(store: &Store, fetches: &mut [Self]) -> Vec<Result<(), FetchError>> {
        let arrivals: Vec<Option<FetchedCopy>> =
            fetches.iter_mut().map(|fetch| fetch.take_fetched()).collect();
        let is_pending: Vec<bool> = arrivals.iter().map(Option::is_some).collect();
        let mut results = store.publish_all(arrivals.into_iter().flatten().collect()).into_iter();
        // `results` has one item for each pending fetch, in order. The others have already published their copies.
        let result = |(fetch, is_pending): (&Self, bool)| {
            if is_pending && let Some(Err(error)) = results.next() {
                return Err(fetch.report_failure(error.into()));
            }
            Ok(())
        };
        fetches.iter().zip(is_pending).map(result).collect()
    }

    /// Takes the copy of a complete fetch, unless it is published already.
    pub(super) fn take_fetched(&mut self) -> Option<FetchedCopy> {
        let staged = self.incoming.take()?;
        self.report_traffic();
        let version = mooseng_types::ChunkVersion::from_raw(self.command.version);
        Some(FetchedCopy {
            staged,
            version,
            replace: self.command.replace,
            relocation: self.relocation.take(),
        })
    }
}

//! Finds the servers from which a committed chunk can be cloned or read.

use std::time::Duration;

use mooseng_meta::{ChunkRow, MetaState};
use mooseng_types::{ChunkId, ChunkVersion, ServerId};

use super::Registry;
use crate::multiregion::extent_source::{ExtentSource, Patch, SourceReplicas};

impl Registry {
    /// Returns the source for a committed chunk or patch, or `None` if too few of its servers are up. Servers that
    /// have reported the committed version come first.
    pub(crate) fn extent_source(
        &self,
        state: &MetaState,
        chunk: ChunkId,
        row: &ChunkRow,
        now: Duration,
    ) -> Option<ExtentSource> {
        self.stack_source([vec![(chunk, row.clone())], state.shared_chunks().bases_of(row)].concat(), now)
    }

    /// Like [`Self::extent_source`], given a chunk and all those underneath it, from the top down.
    pub(crate) fn stack_source(
        &self,
        mut stack: Vec<(ChunkId, ChunkRow)>,
        now: Duration,
    ) -> Option<ExtentSource> {
        stack.retain(|(_, row)| !row.is_uncommitted());
        // Every chunk but the bottom one is a patch over the next. The source lists the patches from the bottom up.
        let patch = |[(chunk, row), (_, base)]: &[(ChunkId, ChunkRow); 2]| {
            Some(Patch {
                chunk: *chunk,
                version: self.stored_version(*chunk, row, now),
                addresses: self.holders(*chunk, row, now).into_iter().map(|(address, _)| address).collect(),
                patched: row.below.as_ref()?.patched.clone(),
                below_length: base.valid_length,
            })
        };
        let patches = stack.array_windows().rev().map(patch).collect::<Option<_>>()?;
        let (_, top) = stack.first()?;
        let length = top.valid_length;
        let (chunk, row) = stack.pop()?;
        let is_complete_stack = row.below.is_none();
        if !is_complete_stack {
            return None;
        }
        let holders = self.holders(chunk, &row, now);
        let replicas = match row.layout.code() {
            Some(code) => SourceReplicas::Shards { code, shards: holders },
            None => SourceReplicas::Copies(holders.into_iter().map(|(address, _)| address).collect()),
        };
        let version = self.stored_version(chunk, &row, now);
        Some(ExtentSource { chunk, version, length, replicas, patches }).filter(ExtentSource::is_readable)
    }

    /// Returns a server that is up and has a full copy of at least version `from`, although the row does not list it.
    /// A server leaves a chain only with a new version, so its copy has all that was acknowledged up to its own.
    pub(crate) fn unlisted_copy(
        &self,
        chunk: ChunkId,
        row: &ChunkRow,
        from: ChunkVersion,
        now: Duration,
    ) -> Option<ServerId> {
        let listed = row.layout.copies().ok()?;
        let serves =
            |id| self.get(id).is_some_and(|server| server.is_up(now) && server.has_reported(chunk.cell()));
        let others = self.copies.of(chunk).filter(|(id, index, _)| *index == 0 && !listed.contains(id));
        let copies = others.filter(|(id, ..)| serves(*id)).map(|(id, _, copy)| (id, copy));
        let complete = copies.filter(|(_, copy)| (from..row.granted).contains(&copy.version));
        complete.max_by_key(|(_, copy)| (!copy.in_doubt, copy.version)).map(|(id, _)| id)
    }

    /// Returns the version to read. Until the copies that a writer left without a commit are reconciled, it is that of
    /// the copy which readers get.
    fn stored_version(&self, chunk: ChunkId, row: &ChunkRow, now: Duration) -> ChunkVersion {
        let mut reported = row.layout.replicas(chunk).filter_map(|(server, replica)| {
            let copy = self.copy(server, replica)?;
            let is_usable =
                self.get(server)?.is_up(now) && (row.committed..=row.granted).contains(&copy.version);
            is_usable.then_some(copy.version)
        });
        reported.next().unwrap_or(row.committed)
    }

    /// Returns the address and shard index of each server of a row that is up. Those that have reported the version to
    /// read, and are not in doubt, come first.
    fn holders(&self, chunk: ChunkId, row: &ChunkRow, now: Duration) -> Vec<(String, u8)> {
        let version = self.stored_version(chunk, row, now);
        let holders = row.layout.replicas(chunk).filter_map(|(server, replica)| {
            let copy = self.copy(server, replica);
            let server = self.get(server).filter(|server| server.is_up(now))?;
            let is_good = copy.is_some_and(|copy| copy.version == version && !copy.in_doubt);
            Some((!is_good, server.address.clone(), replica.index()))
        });
        let mut holders: Vec<_> = holders.collect();
        holders.sort_by_key(|(is_doubtful, ..)| *is_doubtful);
        holders.into_iter().map(|(_, address, index)| (address, index)).collect()
    }
}

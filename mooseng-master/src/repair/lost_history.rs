//! Finds what a lost history has made of a chunk whose row was restored from a backup (`docs/design/restore.md`).
//!
//! The *lost history* is all that happened between the backup and its restore. The rows have forgotten it, but the
//! chunkservers still have its results.
//!
//! A chunk that has only moved keeps its version, and ordinary repair finds it. Here the version has changed.

use std::collections::{BTreeMap, BTreeSet};

use mooseng_meta::timeline::{Adoption, is_unmerged};
use mooseng_meta::{ChunkRow, Layout, Stripe};
use mooseng_types::{ChunkId, ChunkVersion, FormatVersion, ReplicaId, ServerId};

use super::encoding::Encoding;
use super::{Availability, Inspector, Step, Urgency};
use crate::registry::Copy;

/// The state of a search that has not ended. Other repair of the chunk waits for it, and so do writers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Search {
    /// A listed server may yet return with the bytes of the backup.
    Waiting,
    /// This step is next.
    Next(Step),
}

impl Search {
    pub(crate) fn step(self) -> Option<(Urgency, Step)> {
        match self {
            Self::Waiting => None,
            Self::Next(step) => Some((Urgency::LastCopy, step)),
        }
    }
}

/// A reported copy or shard, with its server and index.
type Replica = (ServerId, u8, Copy);

impl Inspector<'_> {
    /// Returns `None` if the servers have nothing that the row should adopt.
    pub(crate) fn search(self, chunk: ChunkId, row: &ChunkRow) -> Option<Search> {
        if let Some(step) = self.follow_merge(chunk, row) {
            return Some(Search::Next(step));
        }
        match self.search_versions(chunk, row)? {
            Search::Next(Step::Adopt(found)) if self.never_changes(row) => {
                Some(Search::Next(Step::Adopt(Adoption { is_changed: false, ..found })))
            }
            search => Some(search),
        }
    }

    /// Whether every version of a chunk has the bytes of the backup.
    fn never_changes(self, row: &ChunkRow) -> bool {
        row.is_shared() && self.state.format_version() >= FormatVersion::INTEGRITY
    }

    /// Returns the replicas of a chunk on the servers that still count.
    fn present(self, chunk: ChunkId) -> impl Iterator<Item = Replica> {
        let is_present =
            move |(server, ..): &Replica| self.ledger.availabilities.of(*server) != Availability::Gone;
        self.registry.replicas(chunk).into_iter().filter(is_present)
    }

    /// Whether any servers have a chunk as the backup has it, or a later version.
    fn exists(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        let replicas: Vec<Replica> = self.present(chunk).collect();
        has_committed_data(row, &replicas) || replicas.iter().any(|(.., copy)| copy.version > row.committed)
    }

    /// Whether the row lists a server that has not been away for long.
    fn may_return(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        row.layout.replicas(chunk).any(|(server, _)| {
            matches!(self.ledger.availabilities.of(server), Availability::Away | Availability::Missed)
        })
    }

    /// Whether the servers in a row have not reported enough replicas for a read.
    pub(crate) fn is_displaced(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        let serves = |(server, replica): &(ServerId, ReplicaId)| {
            self.registry.copy(*server, *replica).is_some_and(|copy| {
                copy.version == row.committed || (replica.is_full_copy() && copy.version > row.committed)
            })
        };
        let needed = row.layout.code().map_or(1, |code| code.data().into());
        row.layout.replicas(chunk).filter(serves).count() < needed
    }

    /// Finds the successor of a patch, if a lost history has deleted the patch or the chunk underneath it.
    fn follow_merge(self, patch: ChunkId, row: &ChunkRow) -> Option<Step> {
        let (successor, versions) = self.state.shared_chunks().lost_merge(patch, row)?;
        let merged = self.present(successor).filter(|(.., copy)| versions.contains(&copy.version));
        let servers: BTreeSet<ServerId> = merged.map(|(server, ..)| server).collect();
        let is_whole = self.exists(patch, row)
            && self.state.shared_chunks().bases_of(row).iter().all(|(base, row)| self.exists(*base, row));
        (!servers.is_empty() && !is_whole).then(|| Step::FollowMerge(servers.into_iter().collect()))
    }

    /// Searches for replicas with a version that the lost history has made, and decides whether the row adopts them.
    fn search_versions(self, chunk: ChunkId, row: &ChunkRow) -> Option<Search> {
        let lost = self.state.timelines().lost_versions(chunk, row);
        if lost.is_empty() || row.lease.is_some() {
            return None;
        }
        let (newer, others): (Vec<Replica>, Vec<Replica>) = (self.present(chunk))
            .filter(|(.., copy)| copy.version >= row.committed)
            .partition(|(.., copy)| lost.contains(&copy.version));
        if newer.is_empty() {
            return None;
        }

        let listed = row.layout.copies().unwrap_or_default();
        let is_listed = |(server, index, _): &&Replica| *index == 0 && listed.contains(server);
        if others.iter().filter(is_listed).any(|(.., copy)| copy.version >= lost.end) {
            // A writer or a reconciliation has already chosen the bytes.
            return None;
        }
        // If a listed copy was rewritten, the row adopts the newest full copies. Nothing is left to do if it lists one
        // of them already, and the change is on record or the chunk's bytes cannot have changed.
        if newer.iter().any(|replica| is_listed(&replica)) {
            let version =
                newer.iter().filter(|(_, index, _)| *index == 0).map(|(.., copy)| copy.version).max()?;
            let has_newest = newer.iter().filter(is_listed).any(|(.., copy)| copy.version == version);
            let is_noted = (row.holes.is_empty() || row.is_shared())
                && self
                    .state
                    .timelines()
                    .is_changed_file(self.state.shared_chunks().position_of(chunk, row).0);
            let is_done = has_newest && (is_noted || self.never_changes(row));
            return if is_done { None } else { adopt_copies(&newer, version).map(Search::Next) };
        }
        // All newer replicas are unlisted. They are not needed while the chunk can be read as the backup has it.
        if has_committed_data(row, &others) && !self.has_lost_patch(chunk, row) {
            return None;
        }

        let versions: BTreeSet<ChunkVersion> = newer.iter().map(|(.., copy)| copy.version).collect();
        // The newest usable version is adopted, as full copies if possible and otherwise as shards.
        let step = versions.into_iter().rev().find_map(|version| match adopt_copies(&newer, version) {
            Some(step) if !self.state.timelines().has_new_patch(chunk, row) => Some(step),
            _ => self.adopt_shards(chunk, row, &newer, version),
        })?;
        if self.may_return(chunk, row) {
            return Some(Search::Waiting);
        }
        match self.secure_patch(chunk, row) {
            // The chunk stays missing until the upgrade, rather than lose the patch's bytes.
            Some(Search::Next(_)) if self.state.format_version() < FormatVersion::INTEGRITY => None,
            Some(preceding) => Some(preceding),
            None => Some(Search::Next(step)),
        }
    }

    /// Returns what must precede the adoption of a converted chunk, which would replace its patch. A chunk that a lost
    /// history has shared was converted without the patch, which its versions show.
    fn secure_patch(self, chunk: ChunkId, row: &ChunkRow) -> Option<Search> {
        let (patch, over) = self.state.chunk_table().patch_over(chunk, row)?;
        if self.state.timelines().has_new_patch(chunk, row) {
            return None;
        }
        if self.present(chunk).any(|(.., copy)| is_unmerged(copy.version)) || self.exists(patch, &over) {
            return Some(Search::Next(Step::KeepPatch));
        }
        self.may_return(patch, &over).then_some(Search::Waiting)
    }

    /// Whether the servers have deleted the backup's patch over a chunk. After a merge, the old shards may outlast it.
    fn has_lost_patch(self, chunk: ChunkId, row: &ChunkRow) -> bool {
        let has_reported = |(server, _)| self.ledger.availabilities.of(server) == Availability::Serving;
        self.state.chunk_table().patch_over(chunk, row).is_some_and(|(patch, over)| {
            !self.state.timelines().has_new_patch(chunk, row)
                && self.registry.replicas(patch).is_empty()
                && over.layout.replicas(patch).all(has_reported)
        })
    }

    /// Returns `None` if the shards of this version are too few, or do not know their code.
    fn adopt_shards(
        self,
        chunk: ChunkId,
        row: &ChunkRow,
        replicas: &[Replica],
        version: ChunkVersion,
    ) -> Option<Step> {
        // Before format version 21, the last holder of a shared patch could make a whole chunk of it.
        if row.is_shared() && row.below.is_some() {
            return None;
        }
        let shards = replicas
            .iter()
            .filter(|(_, index, copy)| *index > 0 && copy.version == version && !copy.in_doubt);
        let shards: BTreeMap<u8, ServerId> = shards.map(|(server, index, _)| (*index, *server)).collect();
        let Encoding { answered, code, chunk_length } = self.ledger.encoding(chunk, version);
        // `answered` has a bit for each shard that has described its encoding. The others are asked first.
        let silent = shards.iter().filter(|(index, _)| answered & (1 << **index) == 0);
        let silent: Vec<_> = silent.map(|(index, server)| (*server, *index)).collect();
        if !silent.is_empty() {
            return Some(Step::Describe { shards: silent });
        }

        let code = code.filter(|code| shards.range(..=code.shards()).count() >= code.data().into())?;
        // A row names a server for every shard, so a missing shard gets an unused server. Repair sees that this server
        // lacks the shard, and rebuilds it.
        let mut unused =
            self.registry.iter().map(|(id, _)| id).filter(|id| shards.values().all(|shard| shard != id));
        let fallback = *shards.values().next()?;
        let servers = (1..=code.shards())
            .map(|index| shards.get(&index).copied().or_else(|| unused.next()).unwrap_or(fallback));
        let layout = Layout::Striped(Stripe::new(code.data(), code.parity(), servers.collect())?);
        // A write would have taken the next version. A truncation takes none, but shortens what is encoded.
        let is_unchanged = row.layout.code().is_none()
            && row.below.is_none()
            && version == row.committed.next()
            && u64::from(chunk_length) == self.state.chunk_table().copy_length(row);
        Some(Step::Adopt(Adoption { version, layout, is_changed: !is_unchanged }))
    }
}

/// Whether the chunk can be read as the backup has it, from any servers.
fn has_committed_data(row: &ChunkRow, replicas: &[Replica]) -> bool {
    let committed = replicas.iter().filter(|(.., copy)| copy.version == row.committed && !copy.in_doubt);
    let indexes: BTreeSet<u8> = committed.map(|(_, index, _)| *index).collect();
    row.layout.code().map_or(indexes.contains(&0), |code| indexes.range(1..).count() >= code.data().into())
}

fn adopt_copies(replicas: &[Replica], version: ChunkVersion) -> Option<Step> {
    let copies = replicas.iter().filter(|(_, index, copy)| *index == 0 && copy.version == version);
    let servers: Vec<ServerId> = copies.map(|(server, ..)| *server).collect();
    (!servers.is_empty()).then_some(Step::Adopt(Adoption {
        version,
        layout: Layout::Copies(servers),
        is_changed: true,
    }))
}

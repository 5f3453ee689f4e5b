//! The store's operations on many packed copies at once: writing, deleting, quarantining and compacting.
//!
//! An operation that holds the locks of several copies takes them in the order of their ids.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::DiskFile;
use mooseng_protocol::checksum;
use mooseng_protocol::limits::PACKED_BYTES_MAX;
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId};

use super::Store;
use super::chunk::bundling::bundle;
use super::chunk::packed::{Content, Packing, delete_packed, pack};
use super::chunk::verify::{Verification, VerifyStatus};
use super::chunk::{Chunk, Phase};
use super::disk::ChunkDisk;
use super::error::StoreError;
use super::pack::{Limits, Totals};
use crate::copy_events::CopyEvent;
use crate::placement;

/// The whole content of a new, small full copy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PackedCopy<'a> {
    pub(crate) chunk: ChunkId,
    pub(crate) bytes: &'a [u8],
    /// The checksum of each block.
    pub(crate) checksums: &'a [u32],
}

/// The place of a packed copy's data.
#[derive(Debug)]
pub struct PackedData {
    /// The id of the copy.
    pub replica: ReplicaId,
    /// The copy's version.
    pub version: ChunkVersion,
    /// Its container.
    pub file: Arc<dyn DiskFile>,
    /// Its bytes in the container.
    pub range: Range<u64>,
}

impl PackedCopy<'_> {
    fn check(&self) -> Result<(), StoreError> {
        let part = ReplicaId::full_copy(self.chunk);
        if self.bytes.is_empty() || self.bytes.len() > PACKED_BYTES_MAX {
            return Err(StoreError::Invalid { part, what: "a packed copy is empty or longer than 1 MiB" });
        }
        if !checksum::matches(part, 0, self.bytes, self.checksums) {
            return Err(StoreError::DamagedOnTheWay { part });
        }
        Ok(())
    }
}

impl Store {
    /// Makes small fetched copies go into containers. The cluster's format version never falls, so `false` is ignored.
    pub(crate) fn set_packing(&self, allowed: bool) {
        if !allowed {
            return;
        }
        for disk in self.disks.iter() {
            disk.packs.allow();
        }
    }

    /// Whether small fetched copies go into containers.
    pub(crate) fn is_packing(&self) -> bool {
        self.disks.iter().any(|disk| disk.packs.is_allowed())
    }

    /// Makes packed copies move into the quarantine in bundles. As for packing, `false` is ignored.
    pub(crate) fn set_bundling(&self, allowed: bool) {
        if !allowed {
            return;
        }
        for disk in self.disks.iter() {
            disk.packs.allow_bundles();
        }
    }

    /// Replaces the default limits of containers. Call it before the store is shared.
    pub(crate) fn limit_containers(&self, limits: Limits) {
        for disk in self.disks.iter() {
            disk.packs.limit(limits);
        }
    }

    /// Returns the index of the disk for a packed write whose first copy is `first`. Does no I/O.
    pub(crate) fn disk_for_packed(&self, first: ChunkId) -> Option<usize> {
        placement::choose(ReplicaId::full_copy(first), &self.spaces())
    }

    /// Durably creates small full copies on the disk with index `disk`, with one sync. A copy that exists with this
    /// version and content is left as it is. If any other copy of one of the chunks exists, nothing is created.
    pub(crate) fn write_packed(
        &self,
        disk: usize,
        version: ChunkVersion,
        copies: &[PackedCopy<'_>],
    ) -> Result<(), StoreError> {
        copies.iter().try_for_each(PackedCopy::check)?;
        let mut copies = copies.to_vec();
        copies.sort_unstable_by_key(|copy| copy.chunk);
        if let Some(pair) = copies.windows(2).find(|pair| pair[0].chunk == pair[1].chunk) {
            let part = ReplicaId::full_copy(pair[0].chunk);
            return Err(StoreError::Invalid { part, what: "a packed write has the chunk twice" });
        }
        let chunks = self.find_or_place_on(disk, &copies)?;
        let written = self.pack_all(version, &chunks, &copies);
        if written.is_err() {
            for chunk in &chunks {
                chunk.cancel_placement();
                self.remove_if_gone(chunk);
            }
        }
        written
    }

    fn find_or_place_on(
        &self,
        disk: usize,
        copies: &[PackedCopy<'_>],
    ) -> Result<Vec<Arc<Chunk>>, StoreError> {
        let Some(first) = copies.first() else { return Ok(Vec::new()) };
        // The disk may have failed or begun to drain since it was chosen.
        let usable = |disk: usize| self.disks.get(disk).filter(|disk| disk.accepts_new_copies());
        let disk = usable(disk).or_else(|| usable(self.disk_for_packed(first.chunk)?));
        let mut index = self.lock();
        let mut find_or_place = |part: ReplicaId| match (index.get(part), disk) {
            (Some(found), _) => Ok(found),
            (None, Some(disk)) => {
                let placed = Arc::new(Chunk::absent(part, Arc::clone(disk), Arc::clone(&self.open_copies)));
                index.insert(Arc::clone(&placed));
                Ok(placed)
            }
            (None, None) if self.disks.iter().all(|disk| disk.failed()) => Err(StoreError::NoDisk { part }),
            (None, None) => Err(StoreError::NoSpace { part }),
        };
        copies.iter().map(|copy| find_or_place(ReplicaId::full_copy(copy.chunk))).collect()
    }

    fn pack_all(
        &self,
        version: ChunkVersion,
        chunks: &[Arc<Chunk>],
        copies: &[PackedCopy<'_>],
    ) -> Result<(), StoreError> {
        // A concurrent request may have placed some of the copies on another disk.
        let mut of_disk: Vec<Vec<Packing<'_>>> = self.disks.iter().map(|_| Vec::new()).collect();
        for (chunk, copy) in chunks.iter().zip(copies) {
            let content = Content { version, bytes: copy.bytes, checksums: copy.checksums };
            let mut state = chunk.lock();
            if chunk.needs_packing(&mut state, content)? {
                of_disk[self.disk_index(chunk)].push(Packing { chunk, state, content });
            }
        }
        self.disks.iter().zip(of_disk).try_for_each(|(disk, mut copies)| pack(disk, &mut copies))
    }

    /// Durably deletes the packed ones among these copies, with one sync per container. [`Chunk::delete`] must follow
    /// for each copy; it deletes the others, and those for which this call has failed.
    pub(crate) fn delete_packed(&self, replicas: &[ReplicaId]) {
        let mut chunks: Vec<_> = replicas.iter().filter_map(|replica| self.find(*replica)).collect();
        chunks.sort_unstable_by_key(|chunk| chunk.id());
        chunks.dedup_by_key(|chunk| chunk.id());
        for disk in self.disks.iter() {
            let here: Vec<_> =
                chunks.iter().filter(|chunk| Arc::ptr_eq(chunk.disk(), disk)).cloned().collect();
            if let Err(error) = delete_packed(disk, &here) {
                tracing::debug!(%error, "failed to delete packed copies together; deleting each on its own");
            }
        }
    }

    /// Whether a copy would be quarantined in a bundle. Does not wait for a disk.
    pub(crate) fn may_bundle(&self, replica: ReplicaId) -> bool {
        self.find(replica)
            .is_some_and(|chunk| chunk.disk().packs.may_bundle() && chunk.disk().has_record(replica))
    }

    /// Quarantines the packed ones among these copies in bundles, unless they are newer than the given version, and
    /// reports them lost. Returns the others, and those for which this call has failed.
    pub(crate) fn quarantine_packed(
        &self,
        mut copies: BTreeMap<ReplicaId, ChunkVersion>,
        until_unix_s: u64,
    ) -> BTreeMap<ReplicaId, ChunkVersion> {
        let chunks: Vec<_> = copies.keys().filter_map(|replica| self.find(*replica)).collect();
        for disk in self.disks.iter().filter(|disk| disk.packs.may_bundle()) {
            let here = chunks.iter().filter(|chunk| Arc::ptr_eq(chunk.disk(), disk));
            // `copies` has the id of every chunk here, so this compares the two versions.
            let mut locked: Vec<_> = here
                .map(|chunk| (chunk, chunk.lock()))
                .filter(|(chunk, state)| state.packed && Some(&state.version) <= copies.get(&chunk.id()))
                .collect();
            bundle(disk, &mut locked, until_unix_s);
            locked.retain(|(_, state)| state.phase == Phase::Gone);
            for (chunk, _) in &locked {
                self.events.record(chunk.id(), CopyEvent::Lost);
            }
            // `remove_if_gone` locks a copy again, which must not happen while copies with higher ids are locked.
            // Collecting the chunks first drops all guards.
            for chunk in locked.into_iter().map(|(chunk, _)| chunk).collect::<Vec<_>>() {
                self.remove_if_gone(chunk);
                copies.remove(&chunk.id());
            }
        }
        copies
    }

    /// Does one bounded step of compacting a disk's containers. Returns whether more is ready.
    pub(crate) fn compact(&self, disk: &Arc<ChunkDisk>, now: Duration) -> bool {
        let Some(packs) = disk.usable_packs() else { return false };
        let is_short = disk.space().usable_bytes() < disk.space().free_space_target();
        let step = match packs.compact(now, is_short) {
            Ok(step) => step,
            Err(error) => {
                if disk.is_transient(&error) {
                    // Quarantined copies must not keep containers from shrinking.
                    disk.space().ask_for_space();
                    tracing::debug!(disk = %disk.root().display(), %error, "failed to compact containers; retrying later");
                }
                return false;
            }
        };
        for chunk in step.damaged.iter().filter_map(|chunk| self.find(ReplicaId::full_copy(*chunk))) {
            // This moves a damaged copy aside and reports it.
            let mut verification = Verification::new(chunk);
            while matches!(verification.step(), Ok(VerifyStatus::InProgress)) {}
        }
        if step.more || packs.is_compaction_delayed(now) {
            disk.space().note_freeing();
        }
        step.more
    }

    /// Locates the data of every packed copy that is in use, in the order of disks and ids.
    pub(crate) fn packed_data(&self) -> Vec<PackedData> {
        let mut all = Vec::new();
        for packs in self.disks.iter().filter(|disk| !disk.failed()).filter_map(|disk| disk.packs.get()) {
            all.extend(packs.list().into_iter().filter_map(|copy| {
                let replica = ReplicaId::full_copy(copy.chunk);
                // A record whose copy is not published in the index is skipped.
                self.find(replica)?.published()?;
                let record = packs.record(copy.chunk).ok()??;
                let range = record.offset..record.offset + u64::from(record.length);
                Some(PackedData { replica, version: record.version, file: record.file, range })
            }));
        }
        all
    }
}

impl ChunkDisk {
    /// Whether a container has a record of the copy. Does no I/O.
    pub(super) fn has_record(&self, replica: ReplicaId) -> bool {
        replica.is_full_copy() && self.packs.get().is_some_and(|packs| packs.get(replica.chunk()).is_some())
    }

    /// Returns the totals of the disk's containers; zeros while it is removed. Does no I/O.
    pub(crate) fn pack_totals(&self) -> Totals {
        self.packs.get().map(|packs| packs.totals()).unwrap_or_default()
    }

    /// Returns the number of copies that were unpacked since the server started.
    pub(crate) fn unpacked_copies(&self) -> u64 {
        self.packs.unpacked.get()
    }
}

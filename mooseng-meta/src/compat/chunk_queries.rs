//! The released queries of [`MetaState`] about chunks. Each forwards to the view of its subject.

use mooseng_types::{
    CellId, ChunkId, ChunkIndex, ClassId, ClassName, ClassState, FsError, Goal, InodeId, ReplicaId, ServerId,
    StorageClass, Strictness, TimeNs,
};

use crate::chunk::ChunkRow;
use crate::chunk_reservation::ChunkReservation;
use crate::crdt::{PathKey, VersionVector};
use crate::mirror::Source;
use crate::pin::{CutBlocker, ExtentId, PendingClone, PinnedExtent};
use crate::snapshot::{ContentTag, ExportCursor, ExportPage, SnapshotId, Snapshots};
use crate::staged_chunks::{Position, StagedChunk, WantedExtent};
use crate::state::MetaState;

impl MetaState {
    #[deprecated(note = "use `chunk_table().locate`")]
    #[doc(hidden)]
    pub fn locate(
        &self,
        inode: InodeId,
        first: ChunkIndex,
        count: u32,
    ) -> Result<Vec<(ChunkIndex, ChunkId, ChunkRow)>, FsError> {
        self.chunk_table().locate(inode, first, count)
    }

    #[deprecated(note = "use `chunk_table().patch_over`")]
    #[doc(hidden)]
    #[must_use]
    pub fn patch_over(&self, chunk: ChunkId, row: &ChunkRow) -> Option<(ChunkId, ChunkRow)> {
        self.chunk_table().patch_over(chunk, row)
    }

    #[deprecated(note = "use `chunk_table().chunks_of`")]
    #[doc(hidden)]
    pub fn chunks_of(
        &self,
        inode: InodeId,
        first: ChunkIndex,
        limit: usize,
    ) -> Result<Vec<ChunkId>, FsError> {
        self.chunk_table().chunks_of(inode, first, limit)
    }

    #[deprecated(note = "use `chunk_table().chunks`")]
    #[doc(hidden)]
    #[must_use]
    pub fn chunks(&self, from: ChunkId, limit: usize) -> Vec<(ChunkId, ChunkRow)> {
        self.chunk_table().chunks(from, limit)
    }

    #[deprecated(note = "use `chunk_table().dead_chunks`")]
    #[doc(hidden)]
    #[must_use]
    pub fn dead_chunks(&self, from: ChunkId, limit: usize) -> Vec<(ChunkId, Vec<(ServerId, ReplicaId)>)> {
        self.chunk_table().dead_chunks(from, limit)
    }

    #[deprecated(note = "use `chunk_table().is_in_use`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_in_use(&self, chunk: ChunkId) -> bool {
        self.chunk_table().is_in_use(chunk)
    }

    #[deprecated(note = "use `chunk_table().spared_chunk`")]
    #[doc(hidden)]
    #[must_use]
    pub fn spared_chunk(&self) -> Option<ChunkId> {
        self.chunk_table().spared_chunk()
    }

    #[deprecated(note = "use `chunk_table().is_dead`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_dead(&self, chunk: ChunkId) -> bool {
        self.chunk_table().is_dead(chunk)
    }

    #[deprecated(note = "use `chunk_table().chunk_reservation`")]
    #[doc(hidden)]
    #[must_use]
    pub fn chunk_reservation(&self, first: ChunkId) -> Option<ChunkReservation> {
        self.chunk_table().chunk_reservation(first)
    }

    #[deprecated(note = "use `chunk_table().is_reserved`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_reserved(&self, chunk: ChunkId) -> bool {
        self.chunk_table().is_reserved(chunk)
    }

    #[deprecated(note = "use `chunk_table().has_issued`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_issued(&self, chunk: ChunkId) -> bool {
        self.chunk_table().has_issued(chunk)
    }

    #[deprecated(note = "use `chunk_table().copy_length`")]
    #[doc(hidden)]
    #[must_use]
    pub fn copy_length(&self, row: &ChunkRow) -> u64 {
        self.chunk_table().copy_length(row)
    }

    #[deprecated(note = "use `chunk_table().next_to_index`")]
    #[doc(hidden)]
    #[must_use]
    pub fn next_to_index(&self) -> Option<ChunkId> {
        self.chunk_table().next_to_index()
    }

    #[deprecated(note = "use `chunk_table().is_indexed`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_indexed(&self) -> bool {
        self.chunk_table().is_indexed()
    }

    #[deprecated(note = "use `chunk_table().replicas_on`")]
    #[doc(hidden)]
    #[must_use]
    pub fn replicas_on(
        &self,
        server: ServerId,
        after: Option<ReplicaId>,
        limit: usize,
    ) -> Option<Vec<ReplicaId>> {
        self.chunk_table().replicas_on(server, after, limit)
    }

    #[deprecated(note = "use `cuts().export`")]
    #[doc(hidden)]
    pub fn export(
        &self,
        subscriber: CellId,
        cursor: &ExportCursor,
        budget: usize,
    ) -> Result<ExportPage, FsError> {
        self.cuts().export(subscriber, cursor, budget)
    }

    #[deprecated(note = "use `cuts().content_tag`")]
    #[doc(hidden)]
    #[must_use]
    pub fn content_tag(&self, chunk: ChunkId, row: &ChunkRow) -> ContentTag {
        self.cuts().content_tag(chunk, row)
    }

    #[deprecated(note = "use `cuts().cut_blockers`")]
    #[doc(hidden)]
    #[must_use]
    pub fn cut_blockers(&self, limit: usize) -> Vec<CutBlocker> {
        self.cuts().cut_blockers(limit)
    }

    #[deprecated(note = "use `cuts().pinned_extent`")]
    #[doc(hidden)]
    #[must_use]
    pub fn pinned_extent(&self, snapshot: SnapshotId, at: ExtentId) -> Option<PinnedExtent> {
        self.cuts().pinned_extent(snapshot, at)
    }

    #[deprecated(note = "use `cuts().extent_to_clone`")]
    #[doc(hidden)]
    #[must_use]
    pub fn extent_to_clone(&self, at: ExtentId) -> Option<PinnedExtent> {
        self.cuts().extent_to_clone(at)
    }

    #[deprecated(note = "use `cuts().snapshots_pinning`")]
    #[doc(hidden)]
    #[must_use]
    pub fn snapshots_pinning(&self, at: ExtentId) -> Vec<SnapshotId> {
        self.cuts().snapshots_pinning(at)
    }

    #[deprecated(note = "use `cuts().is_layout_pinned`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_layout_pinned(&self, row: &ChunkRow) -> bool {
        self.cuts().is_layout_pinned(row)
    }

    #[deprecated(note = "use `cuts().pending_clone`")]
    #[doc(hidden)]
    #[must_use]
    pub fn pending_clone(&self, at: ExtentId) -> Option<PendingClone> {
        self.cuts().pending_clone(at)
    }

    #[deprecated(note = "use `cuts().pending_clones`")]
    #[doc(hidden)]
    #[must_use]
    pub fn pending_clones(&self, limit: usize) -> Vec<(ExtentId, PendingClone)> {
        self.cuts().pending_clones(limit)
    }

    #[deprecated(note = "use `cuts().preserved_bytes`")]
    #[doc(hidden)]
    #[must_use]
    pub fn preserved_bytes(&self, snapshot: SnapshotId) -> u64 {
        self.cuts().preserved_bytes(snapshot)
    }

    #[deprecated(note = "use `cuts().has_pins_to_sweep`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_pins_to_sweep(&self) -> bool {
        self.cuts().has_pins_to_sweep()
    }

    #[deprecated(note = "use `cuts().snapshots`")]
    #[doc(hidden)]
    #[must_use]
    pub fn snapshots(&self) -> &Snapshots {
        self.cuts().snapshots()
    }

    #[deprecated(note = "use `cuts().has_changes_since`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_changes_since(&self, base: SnapshotId) -> bool {
        self.cuts().has_changes_since(base)
    }

    #[deprecated(note = "use `cuts().objects_changed_since`")]
    #[doc(hidden)]
    #[must_use]
    pub fn objects_changed_since(
        &self,
        since: SnapshotId,
        from: InodeId,
        limit: usize,
    ) -> Option<Vec<InodeId>> {
        self.cuts().objects_changed_since(since, from, limit)
    }

    #[deprecated(note = "use `cuts().is_created_since`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_created_since(&self, since: SnapshotId, inode: InodeId) -> bool {
        self.cuts().is_created_since(since, inode)
    }

    #[deprecated(note = "use `cuts().leases_blocking_cut`")]
    #[doc(hidden)]
    #[must_use]
    pub fn leases_blocking_cut(&self, limit: usize) -> Vec<(ChunkId, ChunkRow)> {
        self.cuts().leases_blocking_cut(limit)
    }

    #[deprecated(note = "use `cuts().snapshots_shipping`")]
    #[doc(hidden)]
    #[must_use]
    pub fn snapshots_shipping(&self, inode: InodeId) -> Vec<SnapshotId> {
        self.cuts().snapshots_shipping(inode)
    }

    #[deprecated(note = "use `cuts().extent_as_of`")]
    #[doc(hidden)]
    #[must_use]
    pub fn extent_as_of(
        &self,
        snapshot: SnapshotId,
        inode: InodeId,
        index: ChunkIndex,
    ) -> Option<(ChunkId, ChunkRow)> {
        self.cuts().extent_as_of(snapshot, inode, index)
    }

    #[deprecated(note = "use `goals().classes`")]
    #[doc(hidden)]
    #[must_use]
    pub fn classes(&self) -> Vec<(ClassId, StorageClass)> {
        self.goals().classes()
    }

    #[deprecated(note = "use `goals().class`")]
    #[doc(hidden)]
    #[must_use]
    pub fn class(&self, id: ClassId) -> Option<StorageClass> {
        self.goals().class(id)
    }

    #[deprecated(note = "use `goals().class_named`")]
    #[doc(hidden)]
    #[must_use]
    pub fn class_named(&self, name: &ClassName) -> Option<(ClassId, StorageClass)> {
        self.goals().class_named(name)
    }

    #[deprecated(note = "use `goals().objects_of`")]
    #[doc(hidden)]
    #[must_use]
    pub fn objects_of(&self, class: ClassId) -> Option<u64> {
        self.goals().objects_of(class)
    }

    #[deprecated(note = "use `goals().class_objects`")]
    #[doc(hidden)]
    #[must_use]
    pub fn class_objects(&self) -> Vec<(ClassId, u64)> {
        self.goals().class_objects()
    }

    #[deprecated(note = "use `goals().class_of`")]
    #[doc(hidden)]
    pub fn class_of(&self, inode: InodeId) -> Result<ClassId, FsError> {
        self.goals().class_of(inode)
    }

    #[deprecated(note = "use `goals().class_for`")]
    #[doc(hidden)]
    #[must_use]
    pub fn class_for(&self, inode: InodeId) -> Option<StorageClass> {
        self.goals().class_for(inode)
    }

    #[deprecated(note = "use `goals().class_or_default`")]
    #[doc(hidden)]
    #[must_use]
    pub fn class_or_default(&self, class: ClassId) -> Option<StorageClass> {
        self.goals().class_or_default(class)
    }

    #[deprecated(note = "use `goals().at_home`")]
    #[doc(hidden)]
    #[must_use]
    pub fn at_home(&self, class: StorageClass) -> StorageClass {
        self.goals().at_home(class)
    }

    #[deprecated(note = "use `goals().class_in_use`")]
    #[doc(hidden)]
    #[must_use]
    pub fn class_in_use(&self, inode: InodeId, now: TimeNs) -> Option<(StorageClass, ClassState)> {
        self.goals().class_in_use(inode, now)
    }

    #[deprecated(note = "use `goals().goal_for`")]
    #[doc(hidden)]
    #[must_use]
    pub fn goal_for(&self, row: &ChunkRow, now: TimeNs) -> Option<(Goal, Strictness)> {
        self.goals().goal_for(row, now)
    }

    #[deprecated(note = "use `goals().across_regions`")]
    #[doc(hidden)]
    #[must_use]
    pub fn across_regions(&self, goal: Goal) -> Goal {
        self.goals().across_regions(goal)
    }

    #[deprecated(note = "use `goals().is_idle`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_idle(&self, inode: InodeId, now: TimeNs) -> bool {
        self.goals().is_idle(inode, now)
    }

    #[deprecated(note = "use `imports().source`")]
    #[doc(hidden)]
    #[must_use]
    pub fn source(&self, source: CellId) -> Option<Source> {
        self.imports().source(source)
    }

    #[deprecated(note = "use `imports().sources`")]
    #[doc(hidden)]
    #[must_use]
    pub fn sources(&self) -> Vec<(CellId, Source)> {
        self.imports().sources()
    }

    #[deprecated(note = "use `imports().wanted_extents`")]
    #[doc(hidden)]
    #[must_use]
    pub fn wanted_extents(&self, source: CellId, after: Option<Position>, limit: usize) -> Vec<WantedExtent> {
        self.imports().wanted_extents(source, after, limit)
    }

    #[deprecated(note = "use `imports().merge_touches`")]
    #[doc(hidden)]
    #[must_use]
    pub fn merge_touches(&self, source: CellId) -> Vec<InodeId> {
        self.imports().merge_touches(source)
    }

    #[deprecated(note = "use `imports().materialize_touches`")]
    #[doc(hidden)]
    #[must_use]
    pub fn materialize_touches(&self, paths: &[PathKey]) -> Vec<InodeId> {
        self.imports().materialize_touches(paths)
    }

    #[deprecated(note = "use `imports().acknowledged`")]
    #[doc(hidden)]
    #[must_use]
    pub fn acknowledged(&self, source: CellId) -> Option<VersionVector> {
        self.imports().acknowledged(source)
    }

    #[deprecated(note = "use `imports().is_expected_by_round`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_expected_by_round(&self, inode: InodeId) -> bool {
        self.imports().is_expected_by_round(inode)
    }

    #[deprecated(note = "use `imports().is_local_only`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_local_only(&self, directory: InodeId) -> bool {
        self.imports().is_local_only(directory)
    }

    #[deprecated(note = "use `imports().staged_for`")]
    #[doc(hidden)]
    #[must_use]
    pub fn staged_for(&self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        self.imports().staged_for(source, wanted)
    }

    #[deprecated(note = "use `imports().staged_chunks`")]
    #[doc(hidden)]
    #[must_use]
    pub fn staged_chunks(&self, from: Option<&StagedChunk>, limit: usize) -> Vec<StagedChunk> {
        self.imports().staged_chunks(from, limit)
    }

    #[deprecated(note = "use `imports().chunks_with`")]
    #[doc(hidden)]
    #[must_use]
    pub fn chunks_with(&self, wanted: &WantedExtent) -> Vec<(ChunkId, ChunkRow)> {
        self.imports().chunks_with(wanted)
    }

    #[deprecated(note = "use `shared_chunks().holders_of`")]
    #[doc(hidden)]
    #[must_use]
    pub fn holders_of(&self, chunk: ChunkId, cursor: &[u8], limit: usize) -> (Vec<InodeId>, Vec<u8>) {
        self.shared_chunks().holders_of(chunk, cursor, limit)
    }

    #[deprecated(note = "use `shared_chunks().dependent_versions`")]
    #[doc(hidden)]
    #[must_use]
    pub fn dependent_versions(&self, file: InodeId) -> Vec<InodeId> {
        self.shared_chunks().dependent_versions(file)
    }
}

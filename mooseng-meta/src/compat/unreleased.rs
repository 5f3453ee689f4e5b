//! Queries of [`MetaState`] that other crates still call. Each forwards to the view of its subject.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use mooseng_types::quota::{Account, Amount, ByteCount, QuotaSummary};
use mooseng_types::{
    Attributes, ByteRanges, CellId, ChunkId, ChunkIndex, ChunkVersion, FileName, FsError, Goal, InodeId,
    RequestId, SessionId, Strictness, TimeNs,
};

use crate::chunk::{ChunkRow, Tail};
use crate::command::Command;
use crate::lease_conflict::LeaseConflict;
use crate::pin::{CutBlocker, ExtentId, PinnedExtent};
use crate::quota::{CreditRequest, QuotaStatus, Shortage};
use crate::reply::Reply;
use crate::sharing::{HolderClasses, PendingCopy};
use crate::snapshot::SnapshotId;
use crate::staged_chunks::{Position, WantedExtent};
use crate::state::MetaState;
use crate::timeline::Timeline;
use crate::trash::TrashPosition;
use crate::tree_job::{Job, NewJob, User};
use crate::tree_snapshot::{NewSnapshot, Schedule, TreeSnapshot};
use crate::usage::Usage;

impl MetaState {
    #[cfg_attr(any(), deprecated(note = "use `access().s3_keys`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn s3_keys(&self) -> Vec<crate::s3_key::S3Key> {
        self.access().s3_keys()
    }

    #[cfg_attr(any(), deprecated(note = "use `access().rate_limits`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn rate_limits(&self) -> crate::rate_limit::RateLimits {
        self.access().rate_limits()
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().quota_summary`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn quota_summary(&self) -> QuotaSummary {
        self.accounts().quota_summary()
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().quota_count`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn quota_count(&self) -> usize {
        self.accounts().quota_count()
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().quota`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn quota(&self, account: Account, now: TimeNs) -> Option<QuotaStatus<'_>> {
        self.accounts().quota(account, now)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().quotas_after`"))]
    #[doc(hidden)]
    pub fn quotas_after(&self, after: Option<Account>) -> impl Iterator<Item = Account> {
        self.accounts().quotas_after(after)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().quotas_around`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn quotas_around(&self, inode: InodeId) -> Vec<Account> {
        self.accounts().quotas_around(inode)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().quota_charges`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn quota_charges(&self, inode: InodeId) -> Vec<(Account, u64)> {
        self.accounts().quota_charges(inode)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().quotas_near_limit`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn quotas_near_limit(&self, limit: usize) -> Vec<Account> {
        self.accounts().quotas_near_limit(limit)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().assess_credit`"))]
    #[doc(hidden)]
    pub fn assess_credit(&self, request: &CreditRequest, now: TimeNs) -> Result<Amount, Shortage> {
        self.accounts().assess_credit(request, now)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().last_credit`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn last_credit(&self, account: Account, session: SessionId) -> Amount {
        self.accounts().last_credit(account, session)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().credit_holders`"))]
    #[doc(hidden)]
    pub fn credit_holders(&self, account: Account) -> impl Iterator<Item = (SessionId, Amount)> {
        self.accounts().credit_holders(account)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().excess_credit`"))]
    #[doc(hidden)]
    pub fn excess_credit(&self, session: SessionId, now: TimeNs) -> impl Iterator<Item = Account> {
        self.accounts().excess_credit(session, now)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().has_usage`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn has_usage(&self) -> bool {
        self.accounts().has_usage()
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().has_usage_work`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn has_usage_work(&self) -> bool {
        self.accounts().has_usage_work()
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().used_by`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn used_by(&self, account: Account) -> Amount {
        self.accounts().used_by(account)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().counted_by`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn counted_by(&self, account: Account, counts: ByteCount) -> Amount {
        self.accounts().counted_by(account, counts)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().usage`"))]
    #[doc(hidden)]
    pub fn usage(&self, inode: InodeId) -> Result<Usage, FsError> {
        self.accounts().usage(inode)
    }

    #[cfg_attr(any(), deprecated(note = "use `accounts().stored_bytes`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn stored_bytes(&self, usage: &Usage) -> i128 {
        self.accounts().stored_bytes(usage)
    }

    #[cfg_attr(any(), deprecated(note = "use `cuts().pinned_stack`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn pinned_stack(
        &self,
        snapshot: Option<SnapshotId>,
        at: ExtentId,
        extent: &PinnedExtent,
    ) -> Option<Vec<(ChunkId, ChunkRow)>> {
        self.cuts().pinned_stack(snapshot, at, extent)
    }

    #[cfg_attr(any(), deprecated(note = "use `cuts().awaits_clone`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_clone(&self, at: ExtentId, has_servers: bool) -> bool {
        self.cuts().awaits_clone(at, has_servers)
    }

    #[cfg_attr(any(), deprecated(note = "use `goals().common_goal`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn common_goal(&self) -> Option<Goal> {
        self.goals().common_goal()
    }

    #[cfg_attr(any(), deprecated(note = "use `goals().common_goal_of`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn common_goal_of(&self, files: &BTreeSet<InodeId>) -> Option<Goal> {
        self.goals().common_goal_of(files)
    }

    #[cfg_attr(any(), deprecated(note = "use `goals().goal_of`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn goal_of(&self, chunk: ChunkId, row: &ChunkRow, now: TimeNs) -> Option<(Goal, Strictness)> {
        self.goals().goal_of(chunk, row, now)
    }

    #[cfg_attr(any(), deprecated(note = "use `goals().may_have_other_holders`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn may_have_other_holders(&self, row: &ChunkRow) -> bool {
        self.goals().may_have_other_holders(row)
    }

    #[cfg_attr(any(), deprecated(note = "use `goals().holder_classes`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn holder_classes(
        &self,
        chunk: ChunkId,
        row: &ChunkRow,
        cursor: &[u8],
        limit: usize,
        now: TimeNs,
    ) -> (HolderClasses, Vec<u8>) {
        self.goals().holder_classes(chunk, row, cursor, limit, now)
    }

    #[cfg_attr(any(), deprecated(note = "use `goals().goals_of_holders`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn goals_of_holders(
        &self,
        row: &ChunkRow,
        classes: &HolderClasses,
        now: TimeNs,
    ) -> Vec<(Goal, Strictness)> {
        self.goals().goals_of_holders(row, classes, now)
    }

    #[cfg_attr(any(), deprecated(note = "use `imports().is_omitted`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn is_omitted(&self, source: CellId, wanted: &WantedExtent) -> bool {
        self.imports().is_omitted(source, wanted)
    }

    #[cfg_attr(any(), deprecated(note = "use `imports().placed_chunk`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn placed_chunk(&self, arg0: Position) -> Option<(ChunkId, ChunkRow)> {
        self.imports().placed_chunk(arg0)
    }

    #[cfg_attr(any(), deprecated(note = "use `imports().extent_to_refetch`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn extent_to_refetch(&self, at: Position) -> Option<WantedExtent> {
        self.imports().extent_to_refetch(at)
    }

    #[cfg_attr(any(), deprecated(note = "use `imports().file_version`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn file_version(&self, inode: InodeId) -> Option<Vec<u8>> {
        self.imports().file_version(inode)
    }

    #[cfg_attr(any(), deprecated(note = "use `imports().replacements`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn replacements(&self, lost: &WantedExtent, file_version: &[u8]) -> Vec<(ChunkId, ChunkRow)> {
        self.imports().replacements(lost, file_version)
    }

    #[cfg_attr(any(), deprecated(note = "use `imports().bases_for`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn bases_for(&self, source: CellId, wanted: &WantedExtent) -> Vec<(ChunkId, ChunkRow)> {
        self.imports().bases_for(source, wanted)
    }

    #[cfg_attr(any(), deprecated(note = "use `imports().unchanged_chunk`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn unchanged_chunk(&self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        self.imports().unchanged_chunk(source, wanted)
    }

    #[cfg_attr(any(), deprecated(note = "use `imports().patch_base_for`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn patch_base_for(&self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        self.imports().patch_base_for(source, wanted)
    }

    #[cfg_attr(any(), deprecated(note = "use `namespace().trash_from`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn trash_from(&self, first: TrashPosition, limit: usize) -> Vec<TrashPosition> {
        self.namespace().trash_from(first, limit)
    }

    #[cfg_attr(any(), deprecated(note = "use `path_table().is_moving_paths`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn is_moving_paths(&self) -> bool {
        self.path_table().is_moving_paths()
    }

    #[cfg_attr(any(), deprecated(note = "use `path_table().inode_horizon`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn inode_horizon(&self) -> u64 {
        self.path_table().inode_horizon()
    }

    #[cfg_attr(any(), deprecated(note = "use `path_table().is_displaced_below`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn is_displaced_below(&self, inode: InodeId, horizon: u64) -> bool {
        self.path_table().is_displaced_below(inode, horizon)
    }

    #[cfg_attr(any(), deprecated(note = "use `session_table().stored_reply`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn stored_reply(&self, id: RequestId) -> Option<Reply> {
        self.session_table().stored_reply(id)
    }

    #[cfg_attr(any(), deprecated(note = "use `session_table().session_name`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn session_name(&self, session: SessionId) -> Option<String> {
        self.session_table().session_name(session)
    }

    #[cfg_attr(any(), deprecated(note = "use `session_table().tails`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn tails(&self) -> &BTreeMap<InodeId, Tail> {
        self.session_table().tails()
    }

    #[cfg_attr(any(), deprecated(note = "use `session_table().awaited_tail`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn awaited_tail(&self, command: &Command) -> Option<InodeId> {
        self.session_table().awaited_tail(command)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().extents_from`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn extents_from(&self, inode: InodeId, first: ChunkIndex, limit: usize) -> Vec<(ChunkId, ChunkRow)> {
        self.shared_chunks().extents_from(inode, first, limit)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().base_of`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn base_of(&self, patch: &ChunkRow) -> Option<(ChunkId, ChunkRow)> {
        self.shared_chunks().base_of(patch)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().bases_of`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn bases_of(&self, patch: &ChunkRow) -> Vec<(ChunkId, ChunkRow)> {
        self.shared_chunks().bases_of(patch)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().stack_ids`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn stack_ids(&self, top: ChunkId) -> Vec<ChunkId> {
        self.shared_chunks().stack_ids(top)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().position_of`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn position_of(&self, chunk: ChunkId, row: &ChunkRow) -> ExtentId {
        self.shared_chunks().position_of(chunk, row)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().shown_position`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn shown_position(&self, chunk: ChunkId, row: &ChunkRow) -> ExtentId {
        self.shared_chunks().shown_position(chunk, row)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().indexed_chunks_of`"))]
    #[doc(hidden)]
    pub fn indexed_chunks_of(
        &self,
        from: ExtentId,
        limit: usize,
    ) -> Vec<(mooseng_types::ChunkIndex, ChunkId)> {
        self.shared_chunks().indexed_chunks_of(from, limit)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().is_immutable`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn is_immutable(&self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.shared_chunks().is_immutable(chunk, row)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().needs_copy`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn needs_copy(&self, at: ExtentId) -> bool {
        self.shared_chunks().needs_copy(at)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().idle_patch`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn idle_patch(&self, at: ExtentId) -> Option<(ChunkId, ChunkRow)> {
        self.shared_chunks().idle_patch(at)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().is_worth_merging`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn is_worth_merging(&self, at: ExtentId, now: TimeNs) -> bool {
        self.shared_chunks().is_worth_merging(at, now)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().merge_pays`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn merge_pays(&self, patch: &ChunkRow) -> bool {
        self.shared_chunks().merge_pays(patch)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().merged_ranges`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn merged_ranges(&self, patch: &ChunkRow) -> Option<ByteRanges> {
        self.shared_chunks().merged_ranges(patch)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().stand_in_source`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn stand_in_source(&self, at: ExtentId) -> Option<(ChunkId, ChunkRow, Option<ByteRanges>)> {
        self.shared_chunks().stand_in_source(at)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().pending_stand_in`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn pending_stand_in(&self, at: ExtentId) -> Option<ChunkId> {
        self.shared_chunks().pending_stand_in(at)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().pending_stand_ins`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn pending_stand_ins(&self) -> Vec<ExtentId> {
        self.shared_chunks().pending_stand_ins()
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().lost_merge`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn lost_merge(&self, patch: ChunkId, row: &ChunkRow) -> Option<(ChunkId, Range<ChunkVersion>)> {
        self.shared_chunks().lost_merge(patch, row)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().predecessor`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn predecessor(&self, chunk: ChunkId) -> Option<ChunkId> {
        self.shared_chunks().predecessor(chunk)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().has_shared_chunks`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn has_shared_chunks(&self) -> bool {
        self.shared_chunks().has_shared_chunks()
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().merge_candidates`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn merge_candidates(&self, after: Option<ExtentId>, limit: usize) -> Vec<ExtentId> {
        self.shared_chunks().merge_candidates(after, limit)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().pending_copies`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn pending_copies(&self, limit: usize) -> Vec<ExtentId> {
        self.shared_chunks().pending_copies(limit)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().pending_copy`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn pending_copy(&self, at: ExtentId) -> Option<(PendingCopy, bool)> {
        self.shared_chunks().pending_copy(at)
    }

    #[cfg_attr(any(), deprecated(note = "use `shared_chunks().held_bytes`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn held_bytes(&self, number: u64) -> u64 {
        self.shared_chunks().held_bytes(number)
    }

    #[cfg_attr(any(), deprecated(note = "use `timelines().timeline`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn timeline(&self) -> &Timeline {
        self.timelines().timeline()
    }

    #[cfg_attr(any(), deprecated(note = "use `timelines().origin_of`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn origin_of(&self, chunk: ChunkId) -> u32 {
        self.timelines().origin_of(chunk)
    }

    #[cfg_attr(any(), deprecated(note = "use `timelines().next_version`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn next_version(&self, chunk: ChunkId, granted: ChunkVersion) -> ChunkVersion {
        self.timelines().next_version(chunk, granted)
    }

    #[cfg_attr(any(), deprecated(note = "use `timelines().was_restored`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn was_restored(&self) -> bool {
        self.timelines().was_restored()
    }

    #[cfg_attr(any(), deprecated(note = "use `timelines().lost_versions`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn lost_versions(&self, chunk: ChunkId, row: &ChunkRow) -> Range<ChunkVersion> {
        self.timelines().lost_versions(chunk, row)
    }

    #[cfg_attr(any(), deprecated(note = "use `timelines().has_new_patch`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn has_new_patch(&self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.timelines().has_new_patch(chunk, row)
    }

    #[cfg_attr(any(), deprecated(note = "use `timelines().is_changed_file`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn is_changed_file(&self, inode: InodeId) -> bool {
        self.timelines().is_changed_file(inode)
    }

    #[cfg_attr(any(), deprecated(note = "use `timelines().changed_files`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn changed_files(&self, after: InodeId, limit: usize) -> Vec<(InodeId, bool)> {
        self.timelines().changed_files(after, limit)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().running_jobs`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn running_jobs(&self) -> &BTreeMap<u64, Job> {
        self.trees().running_jobs()
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().job`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn job(&self, token: u64) -> Option<&Job> {
        self.trees().job(token)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().check_runs_jobs`"))]
    #[doc(hidden)]
    pub fn check_runs_jobs(&self) -> Result<(), FsError> {
        self.trees().check_runs_jobs()
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().is_snapshot_in_use`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn is_snapshot_in_use(&self, number: u64) -> bool {
        self.trees().is_snapshot_in_use(number)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().check_search`"))]
    #[doc(hidden)]
    pub fn check_search(&self, user: &User, directory: InodeId) -> Result<(), FsError> {
        self.trees().check_search(user, directory)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().directory_in_snapshot`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn directory_in_snapshot(&self, directory: InodeId, name: &FileName) -> Option<InodeId> {
        self.trees().directory_in_snapshot(directory, name)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().job_root`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn job_root(&self, job: &NewJob) -> Option<InodeId> {
        self.trees().job_root(job)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().is_changed_by_job`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn is_changed_by_job(&self, directory: InodeId) -> bool {
        self.trees().is_changed_by_job(directory)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().quota_in_way_of_restore`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn quota_in_way_of_restore(&self, source: InodeId, now: TimeNs) -> Option<InodeId> {
        self.trees().quota_in_way_of_restore(source, now)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().tree_snapshots`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn tree_snapshots(&self) -> &BTreeMap<u64, TreeSnapshot> {
        self.trees().tree_snapshots()
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().snapshot_schedules`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn snapshot_schedules(&self) -> &BTreeMap<InodeId, Schedule> {
        self.trees().snapshot_schedules()
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().removed_snapshots`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn removed_snapshots(&self) -> &BTreeSet<u64> {
        self.trees().removed_snapshots()
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().is_in_snapshot`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn is_in_snapshot(&self, inode: InodeId) -> bool {
        self.trees().is_in_snapshot(inode)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().original`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn original(&self, shown: InodeId) -> Option<(u64, InodeId)> {
        self.trees().original(shown)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().snapshot_named`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn snapshot_named(&self, root: InodeId, name: &FileName) -> Option<(u64, &TreeSnapshot)> {
        self.trees().snapshot_named(root, name)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().expired_snapshot`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn expired_snapshot(&self, now: TimeNs) -> Option<u64> {
        self.trees().expired_snapshot(now)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().check_snapshot`"))]
    #[doc(hidden)]
    pub fn check_snapshot(&self, new: &NewSnapshot) -> Result<(), FsError> {
        self.trees().check_snapshot(new)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().within`"))]
    #[doc(hidden)]
    pub fn within(&self, root: InodeId) -> impl FnMut(InodeId) -> bool {
        self.trees().within(root)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().snapshot_blockers`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn snapshot_blockers(&self, root: InodeId, limit: usize) -> Vec<CutBlocker> {
        self.trees().snapshot_blockers(root, limit)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().missing_stand_ins`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn missing_stand_ins(&self, root: InodeId, limit: usize) -> Vec<LeaseConflict> {
        self.trees().missing_stand_ins(root, limit)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().snapshot_directory`"))]
    #[doc(hidden)]
    pub fn snapshot_directory(&self, directory: InodeId, inherits: bool) -> Result<Attributes, FsError> {
        self.trees().snapshot_directory(directory, inherits)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().hidden_privileges`"))]
    #[doc(hidden)]
    #[must_use]
    pub fn hidden_privileges(&self, shown: InodeId) -> Option<(u16, Option<Bytes>)> {
        self.trees().hidden_privileges(shown)
    }

    #[cfg_attr(any(), deprecated(note = "use `trees().snapshot_changes`"))]
    #[doc(hidden)]
    pub fn snapshot_changes(
        &self,
        from: InodeId,
        to: InodeId,
        cursor: &[u8],
    ) -> Result<(BTreeSet<InodeId>, Vec<u8>), FsError> {
        self.trees().snapshot_changes(from, to, cursor)
    }
}

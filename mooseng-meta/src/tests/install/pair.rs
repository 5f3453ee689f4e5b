//! Test fixture: a primary and a mirror, and the steps of a round between them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::{
    CellId, ChunkIndex, ClassName, FileKind, FormatVersion, FsError, Goal, InodeId, ServerId, StorageClass,
    TimeNs,
};

use crate::command::{
    ClassCommand, ClusterCommand, InstallCommand, InstallStep, RepairCommand, SnapshotCommand,
};
use crate::mirror::{InboundPhase, SourceCut, StagePosition};
use crate::op::install;
use crate::role::{Role, RoleState};
use crate::snapshot::{ExportCursor, Extent, KEY_LIMIT_DEFAULT, Record, SnapshotId};
use crate::testing::World;
use crate::{MetaState, MetaStore, Reply, StageCommand, StageStep, check};

pub(super) const PRIMARY: CellId = CellId::from_raw(1);
pub(super) const MIRROR: CellId = CellId::from_raw(2);

pub(super) struct Pair {
    pub(super) primary: World,
    pub(super) mirror: World,
}

/// Returns a writable cell with a class that keeps trash.
pub(super) fn cell(id: CellId, slot: u8) -> World {
    let mut world = World::of(id);
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CELLS });
    let class = StorageClass::new(ClassName::parse("kept").unwrap(), Goal::any(2));
    world.run(ClassCommand::Create { class: Box::new(StorageClass { trash_retention_s: 60, ..class }) });
    world.state.tables.cells_mut().take_slot(slot);
    world
}

pub(super) fn set_primary(world: &mut World, primary: CellId) {
    world
        .state
        .tables
        .cells_mut()
        .put_role(RoleState { role: Role { generation: 1, primary }, ..RoleState::default() });
}

pub(super) fn step(step: InstallStep) -> InstallCommand {
    InstallCommand { source: PRIMARY, step }
}

pub(super) fn restart(world: &mut World) {
    world.state.skip(world.state.applied_index() + 1);
    world.flush();
    world.state =
        MetaState::open(Arc::clone(&world.store) as Arc<dyn MetaStore>, world.state.cell()).unwrap();
}

pub(super) fn reap(world: &mut World) {
    world.done(RepairCommand::ReapOrphans { inodes: world.state.namespace().orphans(usize::MAX) });
}

pub(super) fn assert_clean(world: &World) {
    assert_eq!(check(&world.state), []);
}

impl Pair {
    /// The primary has the higher slot, so the mirror holds ids beyond its own range.
    pub(super) fn new() -> Self {
        let mut pair = Self { primary: cell(PRIMARY, 1), mirror: cell(MIRROR, 0) };
        set_primary(&mut pair.mirror, PRIMARY);
        pair
    }

    pub(super) fn phase(&self) -> Option<InboundPhase> {
        Some(self.mirror.state.imports().source(PRIMARY)?.round?.phase)
    }

    /// Cuts a snapshot and begins its round.
    pub(super) fn begin(&mut self, is_full: bool) -> SnapshotId {
        let installed =
            self.mirror.state.imports().source(PRIMARY).and_then(|it| it.installed).filter(|_| !is_full);
        let subscribers = vec![(MIRROR, installed.map(|cut| SnapshotId::from_raw(cut.snapshot)))];
        let response = self.primary.run(SnapshotCommand::Cut { subscribers, key_limit: KEY_LIMIT_DEFAULT });
        assert!(!matches!(response, Reply::Refused(_)), "{response:?}");
        let subscriber = self.primary.state.cuts().snapshots().subscriber(MIRROR).unwrap();
        let snapshot = subscriber.open.unwrap();
        let cut = SourceCut { epoch: 1, snapshot: snapshot.raw(), time: TimeNs::from_raw(5) };
        self.mirror.done(step(InstallStep::Begin { cut, base: subscriber.base.map(SnapshotId::raw) }));
        snapshot
    }

    pub(super) fn page(&self, records: Vec<Record>, next: Option<&ExportCursor>) -> InstallCommand {
        let round = self.mirror.state.imports().source(PRIMARY).unwrap().round.unwrap();
        let records_before = round.position.records;
        let cursor = next.map(|it| Bytes::copy_from_slice(it.as_bytes())).unwrap_or_default();
        let position = StagePosition { cursor, records: records_before + records.len() as u64, hash: 0 };
        let (snapshot, is_last) = (round.cut.snapshot, next.is_none());
        step(InstallStep::Stage { snapshot, records_before, records, position, is_last })
    }

    /// Stages the remaining records in pages of about `bytes`.
    pub(super) fn stage(&mut self, bytes: usize) {
        while self.phase() == Some(InboundPhase::Staging) {
            let logged = self.mirror.state.imports().source(PRIMARY).unwrap().round.unwrap().position.cursor;
            let page = self
                .primary
                .state
                .cuts()
                .export(MIRROR, &ExportCursor::from_bytes(&logged).unwrap(), bytes)
                .unwrap();
            self.mirror.done(self.page(page.records, page.next.as_ref()));
        }
    }

    /// Stages the missing chunks, and returns their number.
    pub(super) fn fetch(&mut self) -> usize {
        let (mut after, mut fetched, servers) = (None, 0, vec![ServerId::from_raw(1)]);
        while let Some(wanted) = self.mirror.state.imports().wanted_extents(PRIMARY, after, 1).pop() {
            after = Some(wanted.position());
            if !self.mirror.state.tables.imports().is_staged(PRIMARY, &wanted) {
                let command = |step| StageCommand { source: PRIMARY, steps: vec![step] };
                self.mirror.done(command(StageStep::Allocate(wanted, servers.clone())));
                let chunk = self.mirror.state.tables.imports().staged_for(PRIMARY, &wanted).unwrap().0;
                self.mirror.done(command(StageStep::Commit(wanted.position(), chunk, servers.clone())));
                fetched += 1;
            }
        }
        fetched
    }

    /// Publishes and installs the round in steps of `budget` rows, and calls `between` after each.
    pub(super) fn install(
        &mut self,
        snapshot: SnapshotId,
        budget: usize,
        mut between: impl FnMut(&mut World),
    ) {
        while let Some(phase) = self.phase() {
            let t = &mut self.mirror.state.tables;
            let result = match phase {
                InboundPhase::Staged => install::publish(t, PRIMARY, snapshot.raw(), budget),
                _ => install::install(t, TimeNs::from_raw(9), PRIMARY, budget),
            };
            crate::op::usage::settle(t);
            assert_eq!(result, Ok(()));
            assert_clean(&self.mirror);
            between(&mut self.mirror);
        }
        if self.mirror.state.imports().source(PRIMARY).unwrap().omitted.any() {
            return self.abandon(snapshot);
        }
        self.primary.done(SnapshotCommand::Acknowledge { subscriber: MIRROR, snapshot });
        self.merge();
    }

    /// Gives up the round on both sides.
    pub(super) fn abandon(&mut self, snapshot: SnapshotId) {
        while self.phase().is_some() {
            assert_eq!(install::discard(&mut self.mirror.state.tables, PRIMARY, 3), Ok(()));
        }
        self.primary.done(SnapshotCommand::Abandon { subscriber: Some(MIRROR), snapshot });
        self.merge();
    }

    fn merge(&mut self) {
        while self.primary.state.cuts().snapshots().needs_merge() {
            self.primary.run(SnapshotCommand::Merge);
        }
    }

    /// Runs a whole round, one row at a time. Returns the number of chunks that it fetched.
    pub(super) fn round(&mut self, is_full: bool) -> usize {
        let snapshot = self.begin(is_full);
        self.stage(4096);
        let fetched = self.fetch();
        self.install(snapshot, 1, |_| ());
        fetched
    }

    pub(super) fn assert_equal(&self) {
        assert_eq!(tree(&self.mirror), tree(&self.primary));
    }
}

/// Returns the inode at a path.
pub(super) fn find(world: &World, path: &str) -> Result<InodeId, FsError> {
    path.split('/').try_fold(world.state.cell().root(), |dir, name| Ok(world.lookup(dir, name)?.inode))
}

/// Describes everything that clients can see or restore, by path. Leaves out the cell and the content versions.
pub(super) fn tree(world: &World) -> BTreeMap<String, String> {
    let (state, t) = (&world.state, &world.state.tables);
    let (mut seen, mut pending) = (BTreeMap::new(), vec![(String::new(), state.cell().root())]);
    if t.namespace().is_trash_mirrored() {
        for inode in state.namespace().trash_ending_by(TimeNs::from_raw(i64::MAX), usize::MAX) {
            let row = t.trashed(inode).unwrap();
            let place = (inode.count(), row.parent.count(), row.name, row.deleted, row.end);
            pending.push((format!("trash {place:?}"), inode));
        }
    }
    while let Some((path, inode)) = pending.pop() {
        // A mirror does not get the snapshots of a directory.
        let row = t.need(inode).unwrap();
        let attr = crate::inode::InodeRow {
            flags: row.flags.with(mooseng_types::InodeFlags::SNAPSHOT, false),
            ..row
        }
        .attr(inode);
        let attr = attr.with(|it| (it.inode, it.content_version) = (InodeId::from_raw(inode.count()), 0));
        let names = state.namespace().listxattr(inode).unwrap().into_iter();
        let xattrs: Vec<_> =
            names.map(|name| (state.namespace().getxattr(inode, &name).unwrap(), name)).collect();
        let rows = t
            .shared_chunks()
            .extents_from(inode, ChunkIndex::from_raw(0), usize::MAX)
            .into_iter()
            .filter(|(_, row)| !row.is_uncommitted());
        let extents: Vec<_> =
            rows.map(|(chunk, row)| Extent::of(t.cuts().content_tag(chunk, &row), &row)).collect();
        let data = (
            state.namespace().inline(inode),
            state.namespace().readlink(inode).ok(),
            t.inode(inode).unwrap().class,
        );
        if attr.kind == FileKind::Directory && attr.nlink > 0 {
            let entries = state.namespace().readdir(inode, 0, usize::MAX).unwrap().entries.into_iter();
            pending.extend(
                entries.map(|it| (format!("{path}/{}", it.name.as_bytes().escape_ascii()), it.inode)),
            );
        }
        seen.insert(path, format!("{attr:?} {xattrs:?} {extents:?} {data:?}"));
    }
    seen
}

/// Writes the first `length` bytes of a chunk, if the lease is granted.
pub(super) fn write(world: &mut World, file: InodeId, index: u32, length: u64) {
    if let Reply::Grant(grant) = world.run(World::grant_by(world.session, file, index, &[])) {
        let (size, is_patch) = (
            ChunkIndex::from_raw(index).start() + length,
            world.state.chunk(grant.chunk).unwrap().below.is_some(),
        );
        let written = is_patch.then_some(length as u32 / 2..length as u32).into_iter().collect();
        world.attr(world.commit_written(file, size, index, &grant, true, &written));
    }
}

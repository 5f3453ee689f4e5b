//! Test fixture: three members of a shared directory, whose rounds advance one step at a time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mooseng_types::{CellId, ChunkIndex, FormatVersion, FsError, InodeId, ServerId, TimeNs};

use super::super::pair::{assert_clean, cell};
use crate::command::{ClusterCommand, InstallCommand, InstallStep, MergeCommand, SnapshotCommand};
use crate::members::NewMember;
use crate::mirror::{InboundPhase, SourceCut, StagePosition};
use crate::op::shared::attributes_of;
use crate::op::{install, members};
use crate::snapshot::{ExportCursor, KEY_LIMIT_DEFAULT, ObjectId, SnapshotId};
use crate::testing::World;
use crate::{MERGE_PATHS_MAX, Reply, StageCommand, StageStep, key};

/// A subscriber and its source.
pub(super) type Link = (usize, usize);
pub(super) const LINKS: [Link; 6] = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];

pub(super) struct Trio {
    pub(super) members: [World; 3],
    /// The chunks that were fetched from another cell, and those that were cloned locally.
    pub(super) transfers: (usize, usize),
    /// The rounds that ended without an acknowledgement.
    pub(super) repeated: usize,
}

pub(super) fn id(member: usize) -> CellId {
    CellId::from_raw(u16::try_from(member).unwrap() + 1)
}

fn inodes(world: &World) -> BTreeSet<InodeId> {
    let id = |key: &[u8], _: &[u8]| InodeId::from_raw(key::number_at(key, 1));
    world.state.tables.rows.collect(b"i", &[], usize::MAX, id).into_iter().collect()
}

/// Asserts that `change` touches no existing inode outside `scope`.
fn within(world: &mut World, scope: &[InodeId], change: impl FnOnce(&mut World)) {
    let existing = inodes(world);
    world.state.take_touched();
    change(world);
    crate::op::end_entry(&mut world.state.tables);
    for inode in world.state.take_touched().inodes {
        assert!(scope.contains(&inode) || !existing.contains(&inode), "{inode} is not in {scope:?}");
    }
    assert_clean(world);
}

impl Trio {
    pub(super) fn new() -> Self {
        let members = [0u8, 1, 2].map(|slot| {
            let mut world = cell(id(slot.into()), slot);
            world.done(ClusterCommand::RaiseLevel { level: FormatVersion::RESILIENCE });
            let peers = (0..3).filter(|peer| *peer != usize::from(slot)).map(id).collect();
            members::join(&mut world.state.tables, &NewMember { peers, is_founder: true });
            world
        });
        Self { members, transfers: (0, 0), repeated: 0 }
    }

    /// Raises all members to the format version in which files share chunks with their earlier versions.
    pub(super) fn raise_format(&mut self) {
        for member in &mut self.members {
            member.done(ClusterCommand::RaiseLevel { level: FormatVersion::INTEGRITY });
        }
    }

    pub(super) fn phase(&self, (to, from): Link) -> Option<InboundPhase> {
        Some(self.members[to].state.imports().source(id(from))?.round?.phase)
    }

    /// Does the next step of a link. Returns `false` if it has nothing to do.
    pub(super) fn step(&mut self, link @ (to, from): Link, budget: usize, is_full: bool) -> bool {
        let [member, source] = self.members.get_disjoint_mut([to, from]).unwrap();
        if let Some(world) =
            [&mut *member, &mut *source].into_iter().find(|it| it.state.path_table().is_moving_paths())
        {
            within(world, &[], |world| world.done(MergeCommand::MovePaths));
            return true;
        }
        let command = |step| InstallCommand { source: id(from), step };
        let logged = member.state.imports().source(id(from)).unwrap_or_default();
        let Some(round) = logged.round else { return self.ask(link, logged.installed, is_full) };
        let snapshot = round.cut.snapshot;
        match round.phase {
            InboundPhase::Staging => {
                let cursor = ExportCursor::from_bytes(&round.position.cursor).unwrap();
                let page = source.state.cuts().export(id(to), &cursor, budget * 16).unwrap();
                let cursor = page.next.iter().flat_map(ExportCursor::as_bytes).copied().collect::<Bytes>();
                let (records_before, records, is_last) =
                    (round.position.records, page.records, page.next.is_none());
                let position =
                    StagePosition { cursor, records: records_before + records.len() as u64, hash: 0 };
                member.done(command(InstallStep::Stage {
                    snapshot,
                    records_before,
                    records,
                    position,
                    is_last,
                }));
            }
            InboundPhase::Staged => {
                for wanted in member.state.imports().wanted_extents(id(from), None, usize::MAX) {
                    if member.state.tables.imports().is_staged(id(from), &wanted) {
                        continue;
                    }
                    let at = (ObjectId::of(wanted.inode).in_cell(id(from)), wanted.index);
                    assert!(
                        source.state.cuts().pinned_extent(SnapshotId::from_raw(snapshot), at).is_some(),
                        "{at:?}"
                    );
                    let is_remote = member.state.imports().chunks_with(&wanted).is_empty();
                    *(if is_remote { &mut self.transfers.0 } else { &mut self.transfers.1 }) += 1;
                    let stage = |step| StageCommand { source: id(from), steps: vec![step] };
                    let servers = vec![ServerId::from_raw(1)];
                    member.done(stage(StageStep::Allocate(wanted, servers.clone())));
                    let chunk = member.state.imports().staged_for(id(from), &wanted).unwrap().0;
                    member.done(stage(StageStep::Commit(wanted.position(), chunk, servers)));
                }
                let response = member.run(command(InstallStep::Publish { snapshot }));
                assert!(matches!(response, Reply::Done | Reply::Refused(FsError::InUse)), "{response:?}");
            }
            InboundPhase::Installing | InboundPhase::Discarding => {
                let scope = install::merge::touched_by_next(&member.state.tables, id(from), budget);
                within(member, &scope, |member| {
                    install::install(&mut member.state.tables, TimeNs::from_raw(9), id(from), budget)
                        .unwrap();
                    crate::op::usage::settle(&mut member.state.tables);
                });
            }
        }
        true
    }

    /// Ends the source's previous round, and begins another if anything has changed.
    fn ask(&mut self, (to, from): Link, installed: Option<SourceCut>, is_full: bool) -> bool {
        let [member, source] = self.members.get_disjoint_mut([to, from]).unwrap();
        let base = installed.map(|cut| SnapshotId::from_raw(cut.snapshot));
        if let Some(snapshot) = source.state.cuts().snapshots().subscriber(id(to)).and_then(|it| it.open) {
            if base == Some(snapshot) {
                source.done(SnapshotCommand::Acknowledge { subscriber: id(to), snapshot });
            } else {
                source.done(SnapshotCommand::Abandon { subscriber: Some(id(to)), snapshot });
                self.repeated += 1;
            }
            while source.state.cuts().snapshots().needs_merge() {
                source.run(SnapshotCommand::Merge);
            }
        }
        let base = base.filter(|_| !is_full);
        if base.is_some_and(|base| !source.state.cuts().has_changes_since(base)) {
            return false;
        }
        let response = source
            .run(SnapshotCommand::Cut { subscribers: vec![(id(to), base)], key_limit: KEY_LIMIT_DEFAULT });
        assert!(!matches!(response, Reply::Refused(_)), "{response:?}");
        let subscriber = source.state.cuts().snapshots().subscriber(id(to)).unwrap();
        let cut = SourceCut { epoch: 1, snapshot: subscriber.open.unwrap().raw(), time: TimeNs::from_raw(5) };
        let step = InstallStep::Begin { cut, base: subscriber.base.map(SnapshotId::raw) };
        member.done(InstallCommand { source: id(from), step });
        true
    }

    /// Advances a link until its round is in this phase; with `None`, until it has ended.
    pub(super) fn run_to(&mut self, link: Link, phase: Option<InboundPhase>) {
        while self.step(link, 8, false) && self.phase(link) != phase {}
    }

    /// Drops the bases that the others have from a member, as they do when its epoch changes.
    pub(super) fn forget_rounds_from(&mut self, member: usize) {
        for other in (0..3).filter(|other| *other != member) {
            install::set_installed(&mut self.members[other].state.tables, id(member), None).unwrap();
        }
    }

    pub(super) fn materialize(&mut self, member: usize) -> bool {
        let world = &mut self.members[member];
        let paths = world.state.path_table().paths_to_materialize(None, MERGE_PATHS_MAX);
        let (scope, is_due) = (world.state.imports().materialize_touches(&paths), !paths.is_empty());
        if is_due {
            within(world, &scope, |world| world.done(MergeCommand::Materialize { paths }));
        }
        is_due
    }

    pub(super) fn collect(&mut self, member: usize) {
        let world = &mut self.members[member];
        let peers = (0..3).filter(|peer| *peer != member);
        let stable = peers.fold(world.state.path_table().known_vector(), |stable, peer| {
            stable.meet(&world.state.imports().acknowledged(id(peer)).unwrap_or_default())
        });
        let paths = world.state.path_table().tombstone_paths(None, MERGE_PATHS_MAX);
        within(world, &[], |world| world.done(MergeCommand::Collect { stable, paths }));
    }

    /// Runs rounds until no member has anything to log, and returns the tree that all have.
    pub(super) fn settle(&mut self) -> BTreeMap<String, String> {
        let is_busy = |_: &usize| {
            let steps = LINKS.map(|link| self.step(link, 4096, false));
            steps.into_iter().chain([0, 1, 2].map(|member| self.materialize(member))).any(|did| did)
        };
        assert!((0..200).take_while(is_busy).count() < 200, "the members never become idle");
        let [first, second, third] = self.members.each_ref().map(tree);
        assert_eq!(first, second);
        assert_eq!(first, third);
        first
    }
}

/// Describes what must converge, by path.
fn tree(world: &World) -> BTreeMap<String, String> {
    let (state, t) = (&world.state, &world.state.tables);
    let (mut seen, mut pending) = (BTreeMap::new(), vec![(String::new(), state.cell().root())]);
    while let Some((path, inode)) = pending.pop() {
        let row = t.inode(inode).unwrap();
        let mut attributes = attributes_of(t, inode, &row);
        if row.is_dir() {
            attributes.mtime = TimeNs::from_raw(0);
            let entries = state.namespace().readdir(inode, 0, usize::MAX).unwrap().entries.into_iter();
            pending.extend(
                entries.map(|it| (format!("{path}/{}", it.name.as_bytes().escape_ascii()), it.inode)),
            );
        }
        let rows = t.shared_chunks().extents_from(inode, ChunkIndex::from_raw(0), usize::MAX).into_iter();
        let extents: Vec<_> = rows
            .map(|(chunk, row)| (row.index, t.cuts().content_tag(chunk, &row), row.valid_length))
            .collect();
        let data =
            (row.kind, row.size, state.namespace().inline(inode), state.namespace().readlink(inode).ok());
        seen.insert(path, format!("{attributes:?} {data:?} {extents:?}"));
    }
    seen
}

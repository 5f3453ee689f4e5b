//! Tests of content tags and pins, against a model of the bytes on the chunkservers.

use std::collections::BTreeMap;

use mooseng_types::{CellId, ChunkId, ChunkIndex, FileKind, FormatVersion, FsError, InodeId, ServerId};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::check::check;
use crate::command::{
    ClusterCommand, ContentCommand, PinCommand, RepairCommand, SnapshotCommand, TreeCommand,
};
use crate::detached::DetachedGoal;
use crate::layout::{Layout, Stripe};
use crate::pin::{ExtentId, PinnedExtent};
use crate::reply::Reply;
use crate::snapshot::{ContentTag, KEY_LIMIT_DEFAULT, SnapshotId};
use crate::testing::World;

const FIRST: ChunkIndex = ChunkIndex::from_raw(0);
const SERVER: ServerId = ServerId::from_raw(1);
const MIRRORS: [CellId; 2] = [CellId::from_raw(1), CellId::from_raw(2)];
const WRITER: u8 = 9;
/// The most bytes that a file has.
const LENGTH: usize = 8;

type Files = BTreeMap<InodeId, (ContentTag, Vec<u8>)>;

/// One file, the bytes of all chunks, and two subscribers.
struct Model {
    world: World,
    file: InodeId,
    disks: BTreeMap<ChunkId, Vec<u8>>,
    /// What each subscriber has, and what its open round must deliver.
    mirrors: [(Files, Option<Files>); 2],
}

impl Model {
    fn new() -> Self {
        Self::at_level(FormatVersion::RESILIENCE)
    }

    fn at_level(level: FormatVersion) -> Self {
        let mut world = World::new();
        world.done(ClusterCommand::RaiseLevel { level });
        world.session = world.open(WRITER);
        let file = world.make(InodeId::ROOT, "f", FileKind::File);
        let mut model = Self { world, file, disks: BTreeMap::new(), mirrors: Default::default() };
        assert!(model.write(0..8, 1));
        model
    }

    fn at(&self) -> ExtentId {
        (self.file, FIRST)
    }

    fn read(&self, extent: &PinnedExtent) -> Vec<u8> {
        let byte = |chunk, at: u32| {
            assert!(self.world.state.chunk(chunk).is_some(), "{chunk} is dead");
            self.disks[&chunk].get(at as usize).copied().unwrap_or(0)
        };
        let read = |at| match &extent.below {
            Some((below, length)) if !below.patched.iter().any(|range| range.contains(&at)) => {
                if at < *length { byte(below.chunk, at) } else { 0 }
            }
            _ => byte(extent.chunk, at),
        };
        (0..extent.valid_length).map(read).collect()
    }

    /// Returns the tag and the bytes of the file's chunk.
    fn live(&self) -> Option<(ContentTag, Vec<u8>)> {
        let state = &self.world.state;
        let (mut chunk, mut row) = state.tables.chunk_at(self.file, FIRST)?;
        if row.is_uncommitted() {
            (chunk, row) = state.shared_chunks().base_of(&row)?;
        }
        let below =
            row.below.clone().map(|it| (it, state.shared_chunks().base_of(&row).unwrap().1.valid_length));
        let extent = PinnedExtent { chunk, valid_length: row.valid_length, below };
        Some((state.cuts().content_tag(chunk, &row), self.read(&extent)))
    }

    /// Whether a writer must wait if no server has space for a patch.
    fn blocks(&mut self, index: u32) -> bool {
        let mut grant = World::grant_by(self.world.session, self.file, index, &[]);
        let ContentCommand::GrantWrite { candidates, .. } = &mut grant else { unreachable!() };
        candidates.clear();
        self.world.run(grant) == Reply::Refused(FsError::LeaseHeld)
    }

    /// Replaces an idle patch by a private copy.
    fn copy_patch(&mut self) {
        let Some((patch, _)) = self.world.state.shared_chunks().idle_patch(self.at()) else { return };
        let before = self.live().unwrap().1;
        self.world.done(TreeCommand::BeginCopy(self.at(), vec![SERVER]));
        let copy = self.world.state.shared_chunks().pending_copy(self.at()).unwrap().0;
        self.disks.insert(copy.chunk, if copy.merges { before.clone() } else { self.disks[&patch].clone() });
        self.world.done(TreeCommand::EndCopy(self.at(), copy.chunk, true));
        assert_eq!(self.live().unwrap().1, before);
    }

    /// Returns `false` if the copies must be reconciled first.
    fn write(&mut self, range: std::ops::Range<u32>, value: u8) -> bool {
        if self.world.state.shared_chunks().needs_copy(self.at()) {
            self.copy_patch();
        }
        let Reply::Grant(grant) = self.world.run(World::grant_by(self.world.session, self.file, 0, &[]))
        else {
            assert!(self.world.state.shared_chunks().needs_copy(self.at()));
            return false;
        };
        let bytes = self.disks.entry(grant.chunk).or_default();
        bytes.truncate(grant.valid_length as usize);
        bytes.resize(LENGTH, 0);
        bytes[range.start as usize..range.end as usize].fill(value);
        let (size, written) = (range.end.into(), std::iter::once(range).collect());
        self.world.attr(self.world.commit_written(self.file, size, 0, &grant, true, &written));
        true
    }

    /// The writer lapses with uncommitted data, and a cut follows. `sequel` selects what then becomes of the lease.
    fn cut_while_lapsed(&mut self, mirror: usize, sequel: u8, value: u8) {
        let (session, inode) = (self.world.session, self.file);
        let Reply::Grant(grant) = self.world.run(World::grant_by(session, inode, 0, &[])) else { return };
        let written = std::iter::once(0..LENGTH as u32).collect();
        let commit =
            |world: &World, release| world.commit_written(inode, LENGTH as u64, 0, &grant, release, &written);
        for (value, is_last) in [(value, sequel.is_multiple_of(2)), (!value, true)] {
            self.disks.insert(grant.chunk, vec![value; LENGTH]);
            self.world.done(ClusterCommand::LapseSession { session });
            self.cut(&[mirror]);
            if is_last && sequel / 2 == 0 {
                self.world.done(ClusterCommand::RevokeLease { inode, index: FIRST });
            }
            assert_eq!(self.world.open(WRITER), session);
            match sequel / 2 {
                0 if is_last => {}
                1 if is_last => self.replace_file(),
                2 if is_last => {
                    self.world.attr(World::truncate(inode, u64::from(value % 2), Some(session)));
                    // A file that had this size keeps its lease.
                    self.world.run(ContentCommand::ReleaseLease { session, inode, indexes: vec![FIRST] });
                }
                _ => {
                    if self.world.state.cuts().extent_to_clone(self.at()).is_some() {
                        self.world.refused(FsError::LeaseHeld, commit(&self.world, is_last));
                        self.begin_clone();
                        self.end_clones();
                    }
                    self.world.attr(commit(&self.world, is_last));
                    self.acknowledge(mirror);
                }
            }
            if is_last {
                return;
            }
        }
    }

    /// Encodes the chunk, or merges it with its patch into copies. Returns whether that was accepted.
    fn reshape(&mut self) -> bool {
        let Some((tag, bytes)) = self.live() else { return false };
        let chunk = *self.world.state.chunk_table().chunks_of(self.file, FIRST, 1).unwrap().last().unwrap();
        let row = self.world.state.chunk(chunk).unwrap();
        if self.world.state.tables.patch_over(chunk, &row).is_some_and(|(_, patch)| !patch.is_quiet()) {
            return false;
        }
        let layout = match row.layout.code() {
            Some(_) => Layout::Copies(vec![SERVER]),
            None => Layout::Striped(Stripe::new(1, 1, vec![SERVER, ServerId::from_raw(2)]).unwrap()),
        };
        self.world.done(RepairCommand::BeginSettle { chunk, granted: row.granted });
        let version = row.granted.next();
        let is_done = self.world.run(RepairCommand::Reshape { chunk, version, layout }) == Reply::Done;
        if is_done && !row.is_shared() {
            self.disks.insert(chunk, bytes.clone());
        }
        let has_subscribers = !self.world.state.cuts().snapshots().subscribers.is_empty();
        assert!(!has_subscribers || self.live() == Some((tag, bytes)), "a new layout is not a change");
        is_done
    }

    fn settle(&mut self) {
        let Some((chunk, row)) = self.world.state.tables.chunk_at(self.file, FIRST) else { return };
        if row.is_uncommitted() {
            self.world.refused(FsError::Stale, RepairCommand::BeginSettle { chunk, granted: row.granted });
        } else if row.layout.code().is_none() {
            let before = self.live().unwrap().0;
            self.world.done(RepairCommand::BeginSettle { chunk, granted: row.granted });
            self.world.done(RepairCommand::EndSettle { chunk, version: row.granted.next() });
            assert_ne!(self.live().unwrap().0, before);
        }
    }

    fn replace_file(&mut self) {
        self.world.run(World::unlink(InodeId::ROOT, "f"));
        self.world.run(crate::TrashCommand::Purge { inodes: vec![self.file] });
        self.world.done(RepairCommand::ReapOrphans { inodes: vec![self.file] });
        assert!(self.world.state.namespace().attributes(self.file).is_err());
        self.file = self.world.make(InodeId::ROOT, "f", FileKind::File);
    }

    fn begin_clone(&mut self) {
        let Some(source) = self.world.state.cuts().extent_to_clone(self.at()) else { return };
        self.world.done(PinCommand::BeginClone {
            extent: self.at(),
            server: SERVER,
            goal: DetachedGoal::OneCopy,
        });
        self.disks
            .insert(self.world.state.cuts().pending_clone(self.at()).unwrap().chunk, self.read(&source));
    }

    fn end_clones(&mut self) {
        for (extent, clone) in self.world.state.cuts().pending_clones(usize::MAX) {
            self.world.done(PinCommand::EndClone { extent, chunk: clone.chunk, server: Some(SERVER) });
        }
    }

    fn open(&self, mirror: usize) -> Option<SnapshotId> {
        self.world.state.cuts().snapshots().subscriber(MIRRORS[mirror])?.open
    }

    fn cut(&mut self, mirrors: &[usize]) {
        if mirrors.iter().all(|it| self.open(*it).is_none()) {
            let all = self.world.state.cuts().snapshots();
            let subscriber = |it: &usize| (MIRRORS[*it], all.subscriber(MIRRORS[*it]).and_then(|it| it.base));
            let subscribers = mirrors.iter().map(subscriber).collect();
            self.world.done(SnapshotCommand::Cut { subscribers, key_limit: KEY_LIMIT_DEFAULT });
            for mirror in mirrors {
                self.mirrors[*mirror].1 = Some(self.live().map(|it| (self.file, it)).into_iter().collect());
            }
        }
    }

    /// Fetches what the subscriber lacks, and checks that it then has the bytes of the cut.
    fn fetch(&mut self, mirror: usize) {
        let Some(snapshot) = self.open(mirror) else { return };
        for (inode, (tag, bytes)) in self.mirrors[mirror].1.clone().unwrap() {
            let (chunk, row) = self.world.state.cuts().extent_as_of(snapshot, inode, FIRST).unwrap();
            assert_eq!(self.world.state.tables.cuts().content_tag_as_of(snapshot, chunk, &row), tag);
            match self.mirrors[mirror].0.get(&inode).filter(|it| it.0 == tag) {
                Some((_, present)) => assert!(present.starts_with(&bytes), "a stale tag"),
                None => {
                    let pinned = self.world.state.cuts().pinned_extent(snapshot, (inode, FIRST)).unwrap();
                    assert_eq!(self.read(&pinned), bytes);
                    self.mirrors[mirror].0.insert(inode, (tag, bytes));
                }
            }
            self.world.done(PinCommand::Unpin { snapshot, extents: vec![(inode, FIRST)] });
        }
    }

    fn acknowledge(&mut self, mirror: usize) {
        self.fetch(mirror);
        if let Some(snapshot) = self.open(mirror) {
            self.world.done(SnapshotCommand::Acknowledge { subscriber: MIRRORS[mirror], snapshot });
        }
    }

    fn abandon(&mut self, mirror: usize) {
        if let Some(snapshot) = self.open(mirror) {
            self.world.done(SnapshotCommand::Abandon { subscriber: Some(MIRRORS[mirror]), snapshot });
        }
    }

    fn assert_nothing_leaks(&mut self) {
        self.end_clones();
        while self.world.state.cuts().has_pins_to_sweep() {
            self.world.done(PinCommand::Sweep);
        }
        let chunks = self.world.state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX);
        assert!(chunks.iter().all(|(_, row)| !row.is_detached()));
        assert_eq!(
            chunks.len(),
            self.world.state.chunk_table().chunks_of(self.file, FIRST, 9).unwrap().len()
        );
        assert!(self.world.rows().0.keys().all(|key| key[0] != b'P'));
        assert_eq!(check(&self.world.state), []);
    }

    fn step(&mut self, (kind, a, b): (u8, u8, u8)) {
        let mirror = usize::from(a % 2);
        match kind {
            0..=3 => _ = self.write(a.min(b).into()..u32::from(a.max(b)) + 1, kind * 64 + a * 8 + b),
            4 | 5 => _ = self.world.attr(World::truncate(self.file, a.into(), None)),
            6..=8 => _ = self.reshape(),
            9 => self.settle(),
            10 => self.replace_file(),
            11 | 12 => self.begin_clone(),
            13 | 14 => self.end_clones(),
            15..=17 => self.cut(&[mirror]),
            18 => self.cut(&[0, 1]),
            19 => self.fetch(mirror),
            20 | 21 => self.acknowledge(mirror),
            22 => self.abandon(mirror),
            23..=25 => self.cut_while_lapsed(mirror, b, kind + a * 8 + b),
            26 => self.copy_patch(),
            _ => self.world.done(PinCommand::Sweep),
        }
    }
}

proptest! {
    #[test]
    fn rounds_get_the_bytes_of_their_cut_and_nothing_leaks(steps in vec((0..28u8, 0..8u8, 0..8u8), 0..80)) {
        let mut model = Model::new();
        for step in steps {
            model.step(step);
            prop_assert_eq!(check(&model.world.state), []);
        }
        (0..2).for_each(|mirror| model.acknowledge(mirror));
        model.assert_nothing_leaks();
    }
}

#[test]
fn round_keeps_a_shared_chunk_that_is_reconciled() {
    let mut model = Model::new();
    model.cut(&[0]);
    model.world.attr(World::truncate(model.file, 1, None));
    model.abandon(0);
    model.cut(&[0]);
    model.settle();
    model.acknowledge(0);
    model.assert_nothing_leaks();
}

#[test]
fn only_changed_chunks_are_pinned() {
    let mut model = Model::new();
    model.cut(&[0]);
    assert!(model.blocks(0), "a full round ships everything");
    model.acknowledge(0);
    let other = model.world.grant(model.file, 1);
    model.world.attr(model.world.commit(model.file, 1 << 27, 1, &other, true));
    model.world.done(SnapshotCommand::Cut {
        subscribers: vec![(
            MIRRORS[0],
            model.world.state.cuts().snapshots().subscriber(MIRRORS[0]).unwrap().base,
        )],
        key_limit: KEY_LIMIT_DEFAULT,
    });
    assert!(!model.blocks(0) && model.blocks(1));
}

#[test]
fn encoding_waits_after_a_truncation() {
    let mut model = Model::at_level(FormatVersion::CELLS);
    assert!(model.reshape() && model.write(2..6, 7));
    model.cut(&[0]);
    model.world.attr(World::truncate(model.file, 3, None));
    assert!(!model.reshape());
    model.fetch(0);
    assert!(model.reshape());
}

#[test]
fn late_clone_does_not_serve_a_later_snapshot() {
    let mut model = Model::new();
    model.cut(&[0]);
    model.begin_clone();
    model.abandon(0);
    assert!(model.write(0..8, 2));
    model.cut(&[0]);
    model.end_clones();
    assert!(model.blocks(0));
    model.acknowledge(0);
    model.assert_nothing_leaks();
}

#[test]
fn new_patch_prevents_a_cut() {
    let mut model = Model::new();
    assert!(model.reshape());
    model.world.grant(model.file, 1);
    assert_eq!(model.world.state.cuts().cut_blockers(9), [], "a new chunk is a hole until its commit");
    model.world.grant(model.file, 0);
    let cut = SnapshotCommand::Cut { subscribers: vec![(MIRRORS[0], None)], key_limit: KEY_LIMIT_DEFAULT };
    model.world.refused(FsError::LeaseHeld, cut);
}

#[test]
fn chunk_of_a_dead_writer_is_shipped_once_and_again_when_its_lease_ends() {
    let mut model = Model::new();
    let session = model.world.session;
    model.world.grant(model.file, 0);
    model.world.done(ClusterCommand::LapseSession { session });
    model.cut(&[0]);
    let (base, tag) = (model.open(0).unwrap(), model.live().unwrap().0);
    model.acknowledge(0);
    model.cut(&[1]);
    assert!(!model.world.state.cuts().has_changes_since(base));
    let class = mooseng_types::ClassId::from_raw(0);
    let lost =
        crate::staged_chunks::WantedExtent { inode: model.file, index: FIRST, tag, valid_length: 8, class };
    assert_eq!(model.world.state.imports().replacements(&lost, &[]).len(), 1, "a mirror can fetch it again");
    model.world.done(ClusterCommand::CloseSession { session });
    assert!(model.world.state.cuts().has_changes_since(base) && model.live().unwrap().0 != tag);
    model.acknowledge(1);
    model.assert_nothing_leaks();
}

#[test]
fn forced_recovery_changes_tags_and_ends_rounds() {
    let mut model = Model::new();
    model.cut(&[0]);
    let (before, state) = (model.live().unwrap().0, &mut model.world.state);
    let membership = crate::Membership { epoch: state.membership().epoch + 1, ..state.membership().clone() };
    state.force_recover(state.applied_index() + 1, 2, membership);
    assert!(model.live().unwrap().0 != before && model.open(0).is_none());
}

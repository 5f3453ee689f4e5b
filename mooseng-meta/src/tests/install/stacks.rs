//! Follows the bytes of one chunk through stacks of patches: in snapshots, past lapsed writers, and at a mirror.

use std::collections::BTreeMap;
use std::ops::Range;

use mooseng_types::{ByteRanges, ChunkId, ChunkIndex, FileKind, FormatVersion, FsError, InodeId, ServerId};
use proptest::collection::vec;
use proptest::prelude::*;

use super::pair::{MIRROR, PRIMARY, Pair, assert_clean};
use super::trees::{create, enable};
use crate::command::{ClusterCommand, TreeCommand};
use crate::stack::PATCHES_MAX;
use crate::staged_chunks::{ChangedBlocks, WantedExtent};
use crate::testing::World;
use crate::tree_snapshot::Origin;
use crate::{ChunkRow, ExtentId, SnapshotId, StageCommand, StageStep, WriteGrant};

const FIRST: ChunkIndex = ChunkIndex::from_raw(0);
/// The model keeps one value for this many bytes.
const UNIT: u32 = 16 << 10;
const UNITS: u32 = 1024;
/// What a patch holds outside its ranges.
const GARBAGE: u32 = u32::MAX;

type Content = Vec<u32>;

fn servers() -> Vec<ServerId> {
    vec![ServerId::from_raw(1)]
}

fn ranges(units: &Range<u32>) -> ByteRanges {
    std::iter::once(units.start * UNIT..units.end * UNIT).collect()
}

/// A file, a mirror of it, and what their chunkservers store.
struct Site {
    pair: Pair,
    file: InodeId,
    stored: BTreeMap<ChunkId, Content>,
    /// The units that writers and copies have stored.
    written: u64,
    expected: Content,
    /// The file and its content in each snapshot.
    snapshots: BTreeMap<u64, (InodeId, Content)>,
    /// The open round, and the content at its cut.
    round: Option<(SnapshotId, Content)>,
}

impl Site {
    fn new() -> Self {
        let mut pair = Pair::new();
        for world in [&mut pair.primary, &mut pair.mirror] {
            enable(world);
            world.done(ClusterCommand::RaiseLevel { level: FormatVersion::INTEGRITY });
        }
        pair.primary.session = pair.primary.open(9);
        let file = pair.primary.make(PRIMARY.root(), "f", FileKind::File);
        let (stored, snapshots) = (BTreeMap::new(), BTreeMap::new());
        let mut site = Self { pair, file, stored, written: 0, expected: Vec::new(), snapshots, round: None };
        site.write(0..UNITS);
        site.written = 0;
        site
    }

    fn at(&self) -> ExtentId {
        (self.file, FIRST)
    }

    fn read_stack(&self, stack: &[(ChunkId, ChunkRow)]) -> Content {
        let value = |unit: u32| {
            let has =
                |row: &ChunkRow| row.below.as_ref().is_none_or(|it| it.patched.contains(&(unit * UNIT)));
            let (chunk, row) = stack.iter().find(|(_, row)| has(row)).unwrap();
            if unit * UNIT < row.valid_length { self.stored[chunk][unit as usize] } else { 0 }
        };
        (0..stack[0].1.valid_length / UNIT).map(value).collect()
    }

    fn read(&self, world: &World, file: InodeId) -> Content {
        let (top, row) = world.state.imports().placed_chunk((file, FIRST)).unwrap();
        let mut stack = [vec![(top, row.clone())], world.state.shared_chunks().bases_of(&row)].concat();
        assert!(stack.len() <= PATCHES_MAX + 1);
        stack.retain(|(_, row)| !row.is_uncommitted());
        self.read_stack(&stack)
    }

    /// Does what a chunkserver does for a clone.
    fn store(&mut self, chunk: ChunkId, content: &Content, only: Option<&ByteRanges>) {
        let is_kept = |unit: u32| only.is_none_or(|it| it.contains(&(unit * UNIT)));
        let value =
            |unit| if is_kept(unit) { content.get(unit as usize).copied().unwrap_or(0) } else { GARBAGE };
        self.written += (0..content.len() as u32).filter(|unit| is_kept(*unit)).count() as u64;
        self.stored.insert(chunk, (0..UNITS).map(value).collect());
    }

    fn copy(&mut self, begin: fn(ExtentId, Vec<ServerId>) -> TreeCommand) {
        let (at, content) = (self.at(), self.read(&self.pair.primary, self.file));
        self.pair.primary.done(begin(at, servers()));
        let state = &self.pair.primary.state;
        let ((copy, _), (_, row)) =
            (state.shared_chunks().pending_copy(at).unwrap(), state.shared_chunks().idle_patch(at).unwrap());
        let only = state.shared_chunks().merged_ranges(&row).filter(|_| !copy.merges);
        self.store(copy.chunk, &content, only.as_ref());
        self.pair.primary.done(TreeCommand::EndCopy(at, copy.chunk, true));
    }

    fn lease(&mut self) -> WriteGrant {
        if self.pair.primary.state.shared_chunks().needs_copy(self.at()) {
            self.copy(TreeCommand::BeginCopy);
        }
        let grant = self.pair.primary.grant(self.file, 0);
        let is_patch = self.pair.primary.state.chunk(grant.chunk).unwrap().below.is_some();
        let blank = if is_patch { GARBAGE } else { 0 };
        let copy = self.stored.entry(grant.chunk).or_insert_with(|| vec![blank; UNITS as usize]);
        copy[(grant.valid_length / UNIT).min(UNITS) as usize..].fill(blank);
        grant
    }

    fn write_under(&mut self, grant: &WriteGrant, units: &Range<u32>, release: bool) {
        let (world, span) = (&mut self.pair.primary, units.start as usize..units.end as usize);
        let value = world.state.applied_index() as u32;
        self.stored.get_mut(&grant.chunk).unwrap()[span.clone()].fill(value);
        self.expected.resize(self.expected.len().max(span.end), 0);
        self.expected[span].fill(value);
        self.written += units.len() as u64;
        world.attr(world.commit_written(
            self.file,
            (units.end * UNIT).into(),
            0,
            grant,
            release,
            &ranges(units),
        ));
    }

    fn write(&mut self, units: Range<u32>) {
        let grant = self.lease();
        self.write_under(&grant, &units, true);
    }

    fn truncate(&mut self, units: u32) {
        let world = &mut self.pair.primary;
        self.expected.truncate(units as usize);
        world.attr(World::truncate(
            self.file,
            self.expected.len() as u64 * u64::from(UNIT),
            Some(world.session),
        ));
    }

    /// Does what repair does after a lease has ended without a commit.
    fn reconcile(&mut self) {
        let (chunk, row) = self.pair.primary.state.imports().placed_chunk(self.at()).unwrap();
        if row.lease.is_none() && !row.is_quiet() {
            self.pair.primary.done(crate::RepairCommand::EndSettle { chunk, version: row.granted });
        }
    }

    fn snapshot(&mut self) {
        let world = &mut self.pair.primary;
        world.done(create(PRIMARY.root(), &world.state.applied_index().to_string(), Origin::Manual));
        let (number, snapshot) = world.state.trees().tree_snapshots().last_key_value().unwrap();
        self.snapshots.insert(*number, (snapshot.shown(self.file).unwrap(), self.expected.clone()));
    }

    fn remove(&mut self, number: u64) {
        let world = &mut self.pair.primary;
        self.snapshots.remove(&number);
        world.done(TreeCommand::Remove(number));
        while world.state.trees().removed_snapshots().contains(&number) {
            world.done(TreeCommand::Sweep(number));
        }
    }

    /// Takes two snapshots while a lapsed session has the lease. It then returns and goes on.
    fn lapse(&mut self, units: &Range<u32>, has_committed: bool) {
        let (grant, at) = (self.lease(), self.at());
        if has_committed {
            self.write_under(&grant, units, false);
        }
        let session = self.pair.primary.session;
        self.pair.primary.done(ClusterCommand::LapseSession { session });
        if let Some((_, _, only)) = self.pair.primary.state.shared_chunks().stand_in_source(at) {
            self.pair.primary.refused(FsError::LeaseHeld, create(PRIMARY.root(), "early", Origin::Manual));
            self.pair.primary.done(TreeCommand::BeginStandIn(at, servers()));
            let chunk = self.pair.primary.state.shared_chunks().pending_stand_in(at).unwrap();
            self.store(chunk, &self.read(&self.pair.primary, self.file), only.as_ref());
            self.pair.primary.done(TreeCommand::EndStandIn(at, chunk, true));
        }
        self.snapshot();
        self.snapshot();
        self.verify();
        self.pair.primary.open(9);
        assert_eq!(self.pair.primary.grant(self.file, 0).version, grant.version, "the lease has lasted");
        self.write_under(&grant, units, true);
    }

    /// Installs the open round, with a patch if the masters accept one, and begins the next.
    fn ship(&mut self) {
        if let Some((round, content)) = self.round.take() {
            self.pair.stage(4096);
            self.import(round, &content);
            self.pair.install(round, 999, |_| ());
            assert_eq!(self.read(&self.pair.mirror, self.mirrored()), content);
        }
        self.round = Some((self.pair.begin(false), self.expected.clone()));
    }

    fn mirrored(&self) -> InodeId {
        self.pair.mirror.lookup(MIRROR.root(), "f").unwrap().inode
    }

    fn import(&mut self, round: SnapshotId, content: &Content) {
        let Some(wanted) = self.pair.mirror.state.imports().wanted_extents(PRIMARY, None, 1).pop() else {
            return;
        };
        let source = &self.pair.primary.state;
        let pinned = source.cuts().pinned_extent(round, self.at()).unwrap();
        assert_eq!(
            self.read_stack(&source.cuts().pinned_stack(Some(round), self.at(), &pinned).unwrap()),
            *content
        );

        let mut steps = vec![StageStep::Allocate(wanted, servers())];
        if let Some((top, row)) = self.pair.mirror.state.imports().patch_base_for(PRIMARY, &wanted) {
            let old = self.read(&self.pair.mirror, self.mirrored());
            let changed =
                (0..).zip(content).filter(|(unit, new)| old.get(*unit as usize).unwrap_or(&0) != *new);
            let ranges = changed.flat_map(|(unit, _)| ranges(&(unit..unit + 1))).collect();
            let changes = ChangedBlocks { base: (top, row.committed, row.valid_length), ranges };
            steps.push(StageStep::AllocatePatch(wanted, servers(), changes));
        }
        self.pair.mirror.done(StageCommand { source: PRIMARY, steps });
        assert_clean(&self.pair.mirror);
        let (chunk, row) = self.pair.mirror.state.imports().staged_for(PRIMARY, &wanted).unwrap();
        self.store(chunk, content, row.below.as_ref().map(|it| &it.patched));
        let steps = vec![StageStep::Commit(wanted.position(), chunk, servers())];
        self.pair.mirror.done(StageCommand { source: PRIMARY, steps });
    }

    fn verify(&self) {
        [&self.pair.primary, &self.pair.mirror].into_iter().for_each(assert_clean);
        assert_eq!(self.read(&self.pair.primary, self.file), self.expected);
        for (number, (file, content)) in &self.snapshots {
            assert_eq!(self.read(&self.pair.primary, *file), *content, "snapshot {number}");
        }
    }

    /// Returns the bytes in the primary's chunks, without redundancy.
    fn stored_bytes(&self) -> u64 {
        self.pair
            .primary
            .state
            .chunk_table()
            .chunks(ChunkId::from_raw(0), usize::MAX)
            .iter()
            .map(|it| it.1.own_bytes())
            .sum()
    }
}

/// Returns one unit, far from that of the previous number.
fn scattered(number: u32) -> Range<u32> {
    number * 37 % UNITS..number * 37 % UNITS + 1
}

#[test]
fn space_and_writes_follow_the_changes_and_held_is_what_removal_frees() {
    const ROUNDS: u32 = 200;
    let mut site = Site::new();
    let before = site.stored_bytes();
    for round in 0..ROUNDS {
        site.snapshot();
        site.write(scattered(round));
    }
    site.verify();
    let (stored, numbers) = (site.stored_bytes(), Vec::from_iter(site.snapshots.keys().copied()));
    assert!(site.written < 3 * u64::from(ROUNDS), "{} units were written", site.written);
    assert!(stored - before < u64::from(3 * ROUNDS * UNIT), "{stored} bytes are stored");

    let held: u64 = numbers.iter().map(|it| site.pair.primary.state.shared_chunks().held_bytes(*it)).sum();
    numbers.into_iter().for_each(|number| site.remove(number));
    assert_eq!(stored - site.stored_bytes(), held);
    assert!(held > 0);
}

#[test]
fn page_that_is_rewritten_between_all_snapshots_needs_no_merge() {
    let mut site = Site::new();
    for _ in 0..3 * PATCHES_MAX {
        site.snapshot();
        site.write(5..6);
    }
    site.verify();
    assert_eq!(site.written, 3 * PATCHES_MAX as u64);
}

#[test]
fn mirror_writes_follow_the_changes() {
    const ROUNDS: u32 = 40;
    let mut site = Site::new();
    (0..2).for_each(|_| site.ship());
    let mut at_mirror = 0;
    for round in 0..ROUNDS {
        site.write(scattered(round));
        let before = site.written;
        site.ship();
        at_mirror += site.written - before;
    }
    site.verify();
    let blocks = at_mirror * u64::from(UNIT) / mooseng_types::BLOCK_SIZE;
    assert!((1..2 * u64::from(ROUNDS)).contains(&blocks), "the mirror wrote {blocks} blocks");
}

#[test]
fn chunk_that_is_mostly_truncated_is_not_shared() {
    let mut site = Site::new();
    let round = site.pair.begin(false);
    site.pair.stage(4096);
    let wanted = site.pair.mirror.state.imports().wanted_extents(PRIMARY, None, 1).pop().unwrap();
    site.import(round, &site.expected.clone());
    site.pair.install(round, 999, |_| ());

    let is_shared = |units: u32| {
        let wanted = WantedExtent { valid_length: units * UNIT, ..wanted };
        site.pair.mirror.state.imports().unchanged_chunk(PRIMARY, &wanted).is_some()
    };
    assert_eq!([UNITS + 1, UNITS, UNITS / 2, UNITS / 4].map(is_shared), [false, true, true, false]);
}

#[test]
fn stand_in_is_void_once_its_writer_has_returned() {
    let mut site = Site::new();
    let (at, _) = (site.at(), site.lease());
    let world = &mut site.pair.primary;
    world.done(ClusterCommand::LapseSession { session: world.session });
    world.done(TreeCommand::BeginStandIn(at, servers()));
    let chunk = world.state.shared_chunks().pending_stand_in(at).unwrap();
    world.open(9);
    world.done(ClusterCommand::LapseSession { session: world.session });
    world.refused(FsError::Stale, TreeCommand::EndStandIn(at, chunk, true));

    world.done(TreeCommand::BeginStandIn(at, servers()));
    let chunk = world.state.shared_chunks().pending_stand_in(at).unwrap();
    world.done(TreeCommand::EndStandIn(at, chunk, true));
    world.done(ClusterCommand::RevokeLease { inode: at.0, index: at.1 });
    assert!(world.state.chunk_table().is_dead(chunk));
    assert_clean(world);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, max_shrink_time: 20_000, ..ProptestConfig::with_cases(8) })]

    #[test]
    fn every_holder_keeps_its_bytes(steps in vec((0u8..40, 0..UNITS, 0..9u32), 0..200)) {
        let mut site = Site::new();
        for (number, (kind, from, scale)) in steps.into_iter().enumerate() {
            let units = from..(from + (1 << (scale * scale / 8))).min(UNITS);
            match kind {
                0..=17 => {
                    site.snapshot();
                    site.write(units);
                }
                18..=21 => site.write(units),
                22..=23 => site.truncate(UNITS / 2 + from / 2),
                24 => {
                    site.lease();
                    site.truncate(site.expected.len().max(2) as u32 - 1);
                    site.reconcile();
                }
                25..=27 => site.lapse(&units, scale % 2 == 0),
                28..=32 => {
                    let chosen = site.snapshots.keys().nth(from as usize % site.snapshots.len().max(1)).copied();
                    chosen.into_iter().for_each(|number| site.remove(number));
                }
                33 if site.pair.primary.state.tables.shared_chunks().mergeable_patch(site.at()).is_some() => {
                    site.copy(TreeCommand::BeginMerge);
                }
                _ => site.ship(),
            }
            if number % 16 == 0 {
                site.verify();
            }
        }
        (0..2).for_each(|_| site.ship());
        site.verify();
    }
}

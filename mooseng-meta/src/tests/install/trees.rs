//! Property test: snapshots of any directories stay as they were through any history, beside clones and a mirror.

use std::collections::BTreeMap;

use mooseng_types::{CHUNK_SIZE, ChunkIndex, FileKind, FormatVersion, FsError, InodeId, ServerId, TimeNs};
use proptest::collection::vec;
use proptest::prelude::*;

use super::histories::apply;
use super::pair::{MIRROR, PRIMARY, Pair, assert_clean, find, reap, restart, set_primary, tree, write};
use crate::ShareChunks;
use crate::command::{ClusterCommand, ContentCommand, TreeCommand};
use crate::testing::World;
use crate::tree_snapshot::{NewSnapshot, Origin, Retention, Schedule};

const FIRST: ChunkIndex = ChunkIndex::from_raw(0);

pub(super) fn enable(world: &mut World) {
    super::trash::upgrade(world);
    (0..3).for_each(|_| world.done(ClusterCommand::AdvanceUsage));
}

pub(super) fn create(root: InodeId, name: &str, origin: Origin) -> TreeCommand {
    TreeCommand::Create(NewSnapshot { root, path: "".into(), name: World::name(name), origin, token: 0 })
}

/// Returns the objects of a tree, each with a description that has no inode number.
pub(super) fn walk(world: &World, root: InodeId) -> Vec<(InodeId, String)> {
    let (state, mut open, mut seen) = (&world.state, vec![(root, String::new())], Vec::new());
    while let Some((inode, path)) = open.pop() {
        let attr = state.namespace().attributes(inode).unwrap();
        if attr.kind == FileKind::Directory {
            let entries = state.namespace().readdir(inode, 0, usize::MAX).unwrap().entries;
            open.extend(entries.iter().map(|it| (it.inode, format!("{path}/{:?}", it.name))));
        }
        let extent = |(chunk, row): (_, crate::ChunkRow)| {
            (
                chunk,
                state.shared_chunks().base_of(&row).map(|it| it.1.valid_length),
                row.index,
                row.granted,
                row.valid_length,
                row.below,
            )
        };
        let extents: Vec<_> =
            state.tables.shared_chunks().extents_from(inode, FIRST, 99).into_iter().map(extent).collect();
        let xattrs: Vec<_> = state
            .namespace()
            .listxattr(inode)
            .unwrap()
            .iter()
            .map(|name| state.namespace().getxattr(inode, name))
            .collect();
        let data = (
            state.namespace().inline(inode),
            state.namespace().readlink(inode),
            state.accounts().usage(inode),
        );
        seen.push((
            inode,
            format!(
                "{path} {:?} {extents:?} {xattrs:?} {data:?}",
                (attr.size, attr.mode, attr.nlink, attr.ctime)
            ),
        ));
    }
    seen
}

fn describe(world: &World, root: InodeId) -> Vec<String> {
    walk(world, root).into_iter().map(|it| it.1).collect()
}

pub(super) fn pick<T: Copy>(all: impl IntoIterator<Item = T>, n: u8) -> Option<T> {
    let all: Vec<T> = all.into_iter().collect();
    all.get(usize::from(n) % all.len().max(1)).copied()
}

/// The root and the description of each snapshot.
type Taken = BTreeMap<u64, (InodeId, Vec<String>)>;

fn step(world: &mut World, taken: &mut Taken, (kind, [a, b, c, d]): (u8, [u8; 4])) -> Option<()> {
    let top = world.state.cell().root();
    let any = |root, kind, n| {
        pick(
            walk(world, root)
                .into_iter()
                .map(|it| it.0)
                .filter(|it| world.state.namespace().attributes(*it).unwrap().kind == kind),
            n,
        )
    };
    match kind {
        23..=25 => {
            let root = any(top, FileKind::Directory, a % 2 * b)?;
            let expected = describe(world, root);
            world.done(create(root, &world.state.applied_index().to_string(), Origin::Manual));
            let (number, snapshot) = world.state.trees().tree_snapshots().last_key_value().unwrap();
            taken.insert(*number, (snapshot.shown(root).unwrap(), expected));
        }
        26..=27 => world.done(TreeCommand::Remove(taken.remove_entry(&pick(taken.keys().copied(), a)?)?.0)),
        28..=29 => world.done(TreeCommand::Sweep(*pick(world.state.trees().removed_snapshots(), a)?)),
        30..=33 => {
            let source = any(pick(taken.values().map(|it| it.0).chain([top]), a)?, FileKind::File, b)?;
            let to = (any(top, FileKind::File, c)?, ChunkIndex::from_raw((d % 2).into()));
            let length =
                if d < 99 { CHUNK_SIZE } else { world.state.namespace().attributes(source).unwrap().size };
            world.run(ContentCommand::Share(ShareChunks { from: (source, FIRST), to, length }));
        }
        34..=35 => {
            let at = (any(top, FileKind::File, a)?, ChunkIndex::from_raw((b % 3).into()));
            let merges = c % 2 == 0 && world.state.format_version() >= FormatVersion::INTEGRITY;
            let begin = if merges { TreeCommand::BeginMerge } else { TreeCommand::BeginCopy };
            world.run(begin(at, vec![ServerId::from_raw(1)]));
        }
        36 => {
            let at = pick(world.state.shared_chunks().pending_copies(99), a)?;
            world.done(TreeCommand::EndCopy(
                at,
                world.state.shared_chunks().pending_copy(at)?.0.chunk,
                b % 4 > 0,
            ));
        }
        37 => restart(world),
        38.. => apply(world, (12, [a, b, c, d])),
        _ => apply(world, (kind, [a, b, c, d])),
    }
    Some(())
}

#[test]
fn snapshot_of_a_former_primary_outlives_its_directory() {
    let mut pair = Pair::new();
    [&mut pair.primary, &mut pair.mirror].into_iter().for_each(enable);
    let world = &mut pair.mirror;
    set_primary(world, MIRROR);
    let root = world.make(MIRROR.root(), "d", FileKind::Directory);
    world.make(root, "f", FileKind::File);
    let expected = describe(world, root);
    world.done(create(root, "s", Origin::Manual));
    set_primary(world, PRIMARY);
    pair.round(true);
    let world = &mut pair.mirror;
    reap(world);
    assert!(find(world, "d").is_err());
    let all = world.state.trees().snapshot_directory(MIRROR.root(), false).unwrap().inode;
    let own = world.lookup(all, &format!("removed-{}", root.raw())).unwrap().inode;
    assert_eq!(describe(world, world.lookup(own, "s").unwrap().inode), expected);
    assert_clean(world);
}

#[test]
fn chunk_of_a_deleted_file_is_shown_in_its_snapshot() {
    let (world, root) = (&mut Pair::new().primary, PRIMARY.root());
    enable(world);
    let file = world.make(root, "f", FileKind::File);
    write(world, file, 0, 9000);
    let (chunk, _) = world.state.tables.chunk_at(file, FIRST).unwrap();
    world.done(create(root, "s", Origin::Manual));
    world.done(World::unlink(root, "f"));
    reap(world);
    let shown = world.state.trees().tree_snapshots().values().next().unwrap().shown(file).unwrap();
    assert_eq!(
        world.state.shared_chunks().shown_position(chunk, &world.state.chunk(chunk).unwrap()),
        (shown, FIRST)
    );
}

#[test]
fn scheduled_snapshot_is_named_after_its_entry_and_taken_once() {
    let (world, root) = (&mut Pair::new().primary, PRIMARY.root());
    enable(world);
    let (since, retention) = (TimeNs::from_raw(0), Retention([9; 5]));
    let schedule = Schedule { path: Vec::new(), every_s: 60, retention, since, has_run: false };
    world.done(TreeCommand::Schedule(root, Some(schedule)));
    world.done(create(root, "proposed", Origin::Scheduled));
    world.refused(FsError::Stale, create(root, "repeated", Origin::Scheduled));
    let name = &world.state.trees().tree_snapshots().values().next().unwrap().wanted.name;
    assert!(name.as_bytes().starts_with(b"auto-1970"), "{name:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, max_shrink_time: 20_000, ..ProptestConfig::with_cases(48) })]

    #[test]
    fn snapshots_never_change_and_leave_nothing(steps in vec((0u8..42, any::<[u8; 4]>()), 0..240), raised_at in 0..8usize) {
        let (mut pair, mut taken) = (Pair::new(), Taken::new());
        super::trash::enable(&mut pair.primary);
        [&mut pair.primary, &mut pair.mirror].into_iter().for_each(super::trash::upgrade);
        (0..3).for_each(|_| pair.primary.done(ClusterCommand::AdvanceUsage));
        for (number, steps) in steps.chunks(20).enumerate() {
            for world in [&mut pair.primary, &mut pair.mirror].into_iter().filter(|_| number == raised_at) {
                world.done(ClusterCommand::RaiseLevel { level: FormatVersion::INTEGRITY });
            }
            let (expected, round) = (tree(&pair.primary), pair.begin(false));
            steps.iter().for_each(|it| _ = step(&mut pair.primary, &mut taken, *it));
            assert_clean(&pair.primary);
            taken.values().for_each(|(root, expected)| assert_eq!(describe(&pair.primary, *root), *expected));
            pair.stage(4096);
            pair.fetch();
            pair.install(round, 999, |_| ());
            prop_assert_eq!(tree(&pair.mirror), expected);
        }
        let world = &mut pair.primary;
        taken.keys().for_each(|number| world.done(TreeCommand::Remove(*number)));
        while let Some(&number) = world.state.trees().removed_snapshots().first() {
            world.done(TreeCommand::Sweep(number));
        }
        assert_clean(world);
        prop_assert!(world.rows().0.keys().all(|key| !matches!(key[..], [b'V', b'x' | b'h' | b'b' | b'z', ..])));
    }
}

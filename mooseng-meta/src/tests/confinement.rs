//! Tests of confinement: the visible objects against a model, and exports across cells.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mooseng_types::{
    CellId, Export, ExportId, FileKind, FormatVersion, FsError, InodeId, RequestId, SessionId, SetAttr,
    Squash,
};
use proptest::prelude::*;

use crate::check::check;
use crate::command::{
    AttrCommand, CellCommand, ClusterCommand, Command, ConfineCommand, NameCommand, RenameMode,
    RepairCommand, Request,
};
use crate::confinement::{Confinement, DEPTH_MAX, nowhere};
use crate::reply::Reply;
use crate::state::MetaState;
use crate::store::MetaStore;
use crate::testing::World;

const ROOT: InodeId = InodeId::ROOT;
const NAMES: [&str; 3] = ["a", "b", "c"];

fn world() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::SECURITY });
    world
}

pub(super) fn export(root: InodeId, squash: Squash) -> Export {
    Export { id: ExportId::from_raw(1), squash, ..Export::new("e", b"/e", root) }
}

fn confine(world: &mut World, root: InodeId) -> (SessionId, Confinement) {
    let session = world.open(2);
    let confinement = Confinement::of(&export(root, Squash::None), CellId::ROOT, &world.state);
    world.done(ConfineCommand::Session { session, confinement });
    (session, confinement)
}

/// Returns the entries below a directory, found by listing.
fn tree(state: &MetaState, top: InodeId) -> BTreeMap<(InodeId, Vec<u8>), InodeId> {
    let entries = state.namespace().readdir(top, 0, usize::MAX).map_or_else(|_| Vec::new(), |it| it.entries);
    let own = entries.iter().map(|it| ((top, it.name.as_bytes().to_vec()), it.inode));
    own.chain(entries.iter().flat_map(|it| tree(state, it.inode))).collect()
}

/// Whether the confined session acts, what it does, and indexes of two objects and two names.
pub(super) type Step = (bool, u8, [usize; 4]);

pub(super) fn command_of(
    (_, what, [x, y, name, other]): Step,
    objects: &[InodeId],
    directories: &[InodeId],
) -> Command {
    let (parent, new_parent) = (directories[x % directories.len()], directories[y % directories.len()]);
    let (text, new_name) = (NAMES[name % 3], World::name(NAMES[other % 3]));
    let rename = |mode| NameCommand::Rename {
        parent,
        name: World::name(text),
        new_parent,
        new_name: new_name.clone(),
        mode,
    };
    match what {
        0 => World::create(parent, text, FileKind::Directory).into(),
        1 | 2 => World::create(parent, text, FileKind::File).into(),
        3..=5 => NameCommand::Link { inode: objects[x % objects.len()], new_parent, new_name }.into(),
        6 => World::unlink(parent, text).into(),
        7 => World::rmdir(parent, text).into(),
        8 | 9 => rename(RenameMode::Replace).into(),
        _ => rename(RenameMode::Exchange).into(),
    }
}

proptest! {
    /// The model: an object is inside if a listing from the root finds it. The session may see only such objects, and
    /// those that were deleted there or that it has unlinked. Once it has looked up a name, it sees the object while that name is inside.
    #[test]
    fn visible_objects_match_the_model(steps in prop::collection::vec((any::<bool>(), 0..13_u8, prop::array::uniform4(0..64_usize)), 1..120)) {
        let mut world = world();
        let root = world.make(ROOT, "in", FileKind::Directory);
        let mut directories = vec![root, world.make(ROOT, "out", FileKind::Directory)];
        let mut objects = vec![world.make(directories[1], "a", FileKind::File)];
        let (session, confinement) = confine(&mut world, root);
        let (mut deleted_inside, mut unlinked, mut looked_up) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (seq, step) in (1..).zip(steps) {
            let (inside, all) = (tree(&world.state, root), tree(&world.state, ROOT));
            let response = match step {
                (_, 11, [x, ..]) => {
                    let (directory, names) = (directories[x % directories.len()], NAMES.map(World::name).to_vec());
                    looked_up.extend(inside.iter().filter(|((at, _), _)| *at == directory).map(|(at, inode)| (at.clone(), *inode)));
                    world.run(ConfineCommand::RecordLinks { directory, names })
                }
                (_, 12, _) => {
                    world.flush();
                    world.state = MetaState::open(Arc::clone(&world.store) as Arc<dyn MetaStore>, CellId::ROOT).unwrap();
                    Reply::Done
                }
                (is_confined, ..) => {
                    let request = Request { id: RequestId { session, seq }, acked_below: seq };
                    world.request(is_confined.then_some(request), command_of(step, &objects, &directories))
                }
            };
            match response {
                Reply::Attr(attr) if attr.kind == FileKind::Directory => directories.push(attr.inode),
                Reply::Attr(attr) => objects.push(attr.inode),
                _ => {}
            }
            let (now_inside, now_all) = (tree(&world.state, root), tree(&world.state, ROOT));
            if step.0 {
                let names = |of: &BTreeMap<_, InodeId>, inode| of.values().filter(|it| **it == inode).count();
                unlinked.extend(inside.values().copied().filter(|it| names(&now_inside, *it) < names(&inside, *it)));
                let outside = |all: &BTreeMap<_, _>, inside: &BTreeMap<_, _>| -> Vec<((InodeId, Vec<u8>), InodeId)> {
                    all.clone().into_iter().filter(|(at, _)| !inside.contains_key(at)).collect()
                };
                prop_assert_eq!(outside(&all, &inside), outside(&now_all, &now_inside));
                prop_assert!(now_inside.values().all(|new| inside.values().any(|it| it == new) || !all.values().any(|it| it == new)));
            }
            // The session knows the names that are made inside, but not those that arrive with a directory.
            looked_up.extend(now_inside.clone().into_iter().filter(|(at, inode)| all.get(at) != Some(inode)));
            looked_up.retain(|(at, inode)| now_inside.get(at) == Some(inode));
            deleted_inside.extend(inside.values().copied().filter(|it| !now_all.values().any(|other| other == it)));
            let view = world.state.session_table().view(confinement, Some(session));
            for inode in objects.iter().chain(&directories).chain([&ROOT]) {
                let is_kept = *inode == root || deleted_inside.contains(inode);
                let may_see = is_kept || unlinked.contains(inode) || now_inside.values().any(|it| it == inode);
                let must_see = is_kept || looked_up.iter().any(|(_, it)| it == inode) || (may_see && directories.contains(inode));
                prop_assert!(if view.sees(*inode) { may_see } else { !must_see }, "{inode} after {step:?}");
            }
        }

        // No row outlives its subject.
        for _ in 0..8 {
            for ((parent, name), _) in tree(&world.state, ROOT) {
                let name = std::str::from_utf8(&name).unwrap();
                world.run(World::unlink(parent, name));
                world.run(World::rmdir(parent, name));
            }
        }
        world.done(ClusterCommand::CloseSession { session });
        world.done(RepairCommand::ReapOrphans { inodes: world.state.namespace().orphans(usize::MAX) });
        prop_assert_eq!(world.rows().0.into_keys().filter(|key| key[0] == b'E').count(), 0);
        prop_assert_eq!(check(&world.state), []);
    }
}

#[test]
fn work_outside_exports_writes_no_row() {
    let mut world = world();
    let root = world.make(ROOT, "in", FileKind::Directory);
    confine(&mut world, root);
    let inode = world.make(ROOT, "a", FileKind::File);
    world.attr(NameCommand::Link { inode, new_parent: ROOT, new_name: World::name("b") });
    world.done(World::unlink(ROOT, "a"));
    world.done(World::unlink(ROOT, "b"));
    assert_eq!(world.rows().0.into_keys().filter(|key| key[0] == b'E').count(), 1);
}

#[test]
fn file_of_an_earlier_format_becomes_visible_by_its_name() {
    let mut world = World::new();
    let root = world.make(ROOT, "in", FileKind::Directory);
    let inode = world.make(root, "old", FileKind::File);
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::SECURITY });
    let (_, confinement) = confine(&mut world, root);
    assert!(!world.state.session_table().view(confinement, None).is_recorded(inode, root, b"old"));
    world.done(ConfineCommand::RecordLinks { directory: root, names: vec![World::name("old")] });
    assert!(world.state.session_table().view(confinement, None).sees(inode));
}

#[test]
fn earlier_generation_and_other_commands_are_refused() {
    let mut world = world();
    let (session, older) = confine(&mut world, ROOT);
    let newer = Confinement { generation: older.generation + 1, read_only: true, ..older };
    for confinement in [newer, older] {
        world.done(ConfineCommand::Session { session, confinement });
    }
    assert_eq!(world.state.session_table().confinement(session), Some(newer));
    world.session = session;
    let lifted = ConfineCommand::Session { session, confinement: Confinement { read_only: false, ..newer } };
    assert_eq!(world.numbered(1, 1, lifted), Reply::Refused(FsError::NotPermitted));
}

#[test]
fn walk_is_bounded() {
    let mut world = world();
    let (_, confinement) = confine(&mut world, ROOT);
    let deepest = (0..DEPTH_MAX).fold(ROOT, |parent, _| world.make(parent, "d", FileKind::Directory));
    let beyond = world.make(deepest, "f", FileKind::File);
    assert_eq!(
        [deepest, beyond].map(|inode| world.state.session_table().view(confinement, None).sees(inode)),
        [true, false]
    );
}

#[test]
fn export_reaches_only_its_own_cells() {
    let mut world = world();
    let (above, beside) =
        (world.make(ROOT, "a", FileKind::Directory), world.make(ROOT, "b", FileKind::Directory));
    let path = vec![(ROOT, World::name("a")), (above, World::name("j"))];
    let junction = world
        .attr(CellCommand::Create { path, region: "east".into(), voters: vec![1], after: CellId::ROOT })
        .inode;
    let cell = CellId::from_raw(1);
    let within = InodeId::of_cell(cell, 7).unwrap();
    let reach = |world: &World, root, cell| {
        let it = Confinement::of(&export(root, Squash::All), cell, &world.state);
        (it.root, it.read_only)
    };
    for root in [ROOT, above, junction] {
        assert_eq!(reach(&world, root, cell), (cell.root(), false));
    }
    assert_eq!(reach(&world, beside, cell), (nowhere(cell), true));
    assert_eq!(reach(&world, within, cell), (within, false));
    assert_eq!(reach(&world, within, CellId::ROOT), (nowhere(CellId::ROOT), true));
    let change = SetAttr { mode: Some(0o700), ..SetAttr::default() };
    world.attr(AttrCommand::SetAttr { inode: above, change, session: None });
    assert_eq!(reach(&world, ROOT, cell), (nowhere(cell), false));
}

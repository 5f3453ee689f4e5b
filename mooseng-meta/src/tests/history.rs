//! Tests of the history: its paths against a model, its authors, its bounds and its confinement.

use std::collections::BTreeSet;
use std::sync::Arc;

use mooseng_types::{CellId, FileKind, FormatVersion, InodeId, RequestId, SetAttr, Squash, TimeNs};
use proptest::prelude::*;

use super::confinement::{Step, command_of, export};
use crate::command::{
    AttrCommand, ClusterCommand, Command, CommandBatch, ConfineCommand, Entry, NameCommand, RenameMode,
    Request,
};
use crate::confinement::Confinement;
use crate::history::{Action, Author, Position, Users};
use crate::legacy::LoggedEntry;
use crate::query::history::{Change, NameCache, Query};
use crate::state::MetaState;
use crate::store::MetaStore;
use crate::testing::World;
use crate::trash::deletions_in_view;

const ROOT: InodeId = InodeId::ROOT;
const DIR: FileKind = FileKind::Directory;
const FILE: FileKind = FileKind::File;
const ALL: Query<'static> =
    Query { top: ROOT, path: b"", from: None, since: TimeNs::from_raw(0), view: None };

fn world() -> World {
    let mut world = super::trash::world();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::INTEGRITY });
    world
}

/// Applies a request of the fixture's session as it comes from the log.
fn apply(world: &mut World, users: &[Option<u32>], command: impl Into<Command>) {
    let index = world.state.applied_index() + 1;
    let request = Some(Request { id: RequestId { session: world.session, seq: index }, acked_below: index });
    let entry = Entry { stamp: TimeNs::from_raw(index as i64), request, command: command.into() };
    let logged = LoggedEntry::decode(&entry.encode_with_users(&Users::new(users.to_vec()))).unwrap();
    world.state.apply_committed(index, &logged);
}

fn reopen(world: &mut World) {
    world.flush();
    world.state = MetaState::open(Arc::clone(&world.store) as Arc<dyn MetaStore>, CellId::ROOT).unwrap();
}

/// Reads all pages. Returns their changes, the number of gaps, the number of pages and the last position.
fn read(world: &World, mut query: Query<'_>) -> (Vec<Change>, usize, usize, Position) {
    let (mut changes, mut gaps, mut names) = (Vec::new(), 0, NameCache::default());
    for pages in 1.. {
        let page = world.state.history(&query, &mut names);
        changes.extend(page.changes);
        gaps += usize::from(page.gap_until.is_some());
        query.from = Some(page.next);
        if !page.has_more {
            return (changes, gaps, pages, page.next);
        }
    }
    unreachable!()
}

fn lines(world: &World, query: Query<'_>) -> Vec<String> {
    let line = |it: Change| {
        let paths = [it.path, it.new_path].map(|it| String::from_utf8(it.unwrap_or_default()).unwrap());
        let action = format!("{:?}", it.action);
        format!("{} {}", action.split('(').next().unwrap(), paths.join(" ").trim_end())
    };
    read(world, query).0.into_iter().map(line).collect()
}

fn rename(parent: InodeId, name: &str, new_parent: InodeId, new_name: &str) -> NameCommand {
    let [name, new_name] = [name, new_name].map(World::name);
    NameCommand::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace }
}

fn chmod(inode: InodeId, mode: u16) -> AttrCommand {
    AttrCommand::SetAttr { inode, change: SetAttr { mode: Some(mode), ..SetAttr::default() }, session: None }
}

/// An entry's directory and object, and its path.
type Listed = (InodeId, InodeId, Vec<u8>);

fn tree(state: &MetaState, top: InodeId, path: &[u8]) -> Vec<Listed> {
    let entries = state.namespace().readdir(top, 0, usize::MAX).map_or_else(|_| Vec::new(), |it| it.entries);
    let own = entries.iter().map(|it| (top, it.inode, [path, it.name.as_bytes()].join(&b'/')));
    own.flat_map(|it| tree(state, it.1, &it.2).into_iter().chain([it])).collect()
}

/// Returns the objects and paths of the entries that the other tree lacks.
fn missing(entries: &[Listed], other: &[Listed]) -> Vec<(InodeId, Vec<u8>)> {
    let key = |it: &Listed| (it.0, it.1, it.2.rsplit(|byte| *byte == b'/').next().map(<[u8]>::to_vec));
    let lacked = entries.iter().filter(|it| !other.iter().any(|other| key(other) == key(it)));
    lacked.map(|it| (it.1, it.2.clone())).collect()
}

proptest! {
    /// The model: listings before and after each command show which names were lost and gained, and under which paths.
    #[test]
    fn every_change_has_the_paths_of_its_time(steps in prop::collection::vec(any::<Step>(), 1..60), restart in 0..30_usize) {
        let (mut world, mut wanted) = (world(), BTreeSet::new());
        for (number, (_, what, picks)) in steps.into_iter().enumerate() {
            if number == restart {
                reopen(&mut world);
                wanted.clear();
            }
            let before = tree(&world.state, ROOT, b"");
            let objects: Vec<InodeId> = before.iter().map(|it| it.1).chain([ROOT]).collect();
            let directories: Vec<_> = objects.iter().copied().filter(|it| world.state.namespace().parent_of(*it).is_ok()).collect();
            world.run(command_of((false, what % 11, picks), &objects, &directories));
            let (after, time) = (tree(&world.state, ROOT, b""), world.state.applied_index() as i64);
            wanted.extend(missing(&before, &after).into_iter().map(|it| (time, "lost", it)));
            wanted.extend(missing(&after, &before).into_iter().map(|it| (time, "gained", it)));
        }
        let mut found = BTreeSet::new();
        for Change { time, object, action, path, new_path, .. } in read(&world, ALL).0 {
            let first = if matches!(action, Action::Create | Action::Link) { "gained" } else { "lost" };
            found.extend(path.map(|path| (time.raw(), first, (object, path))));
            found.extend(new_path.map(|path| (time.raw(), "gained", (object, path))));
        }
        prop_assert_eq!(found, wanted);
    }
}

#[test]
fn path_selects_what_is_below_and_above_it_even_if_it_is_gone() {
    let mut world = world();
    let a = world.make(ROOT, "a", DIR);
    let b = world.make(a, "b", DIR);
    let file = world.make(b, "f", FILE);
    world.make(b, "g", FILE);
    world.make(a, "bb", FILE);
    for command in
        [Command::from(chmod(file, 0o600)), chmod(file, 0o600).into(), rename(b, "f", b, "g").into()]
    {
        world.run(command);
    }
    world.run(World::unlink(b, "missing"));
    world.run(World::unlink(b, "g"));
    world.run(World::rmdir(a, "b"));
    world.run(rename(ROOT, "a", ROOT, "z"));
    let wanted = [
        "Create /a",
        "Create /a/b",
        "Create /a/b/f",
        "Create /a/b/g",
        "SetPermissions /a/b/f",
        "Replace /a/b/g",
        "Rename /a/b/f /a/b/g",
        "Remove /a/b/g",
        "Remove /a/b",
        "Rename /a /z",
    ];
    assert_eq!(lines(&world, Query { path: b"/a/b", ..ALL }), wanted);
}

#[test]
fn later_link_does_not_move_a_change_of_permissions() {
    let mut world = world();
    let [own, other] = ["own", "other"].map(|name| world.make(ROOT, name, DIR));
    let file = world.make(own, "f", FILE);
    let from = Some(read(&world, ALL).3);
    world.run(chmod(file, 0o600));
    for directory in [other, own] {
        world.run(NameCommand::Link { inode: file, new_parent: directory, new_name: World::name("later") });
        world.run(World::unlink(directory, "later"));
    }
    assert_eq!(lines(&world, Query { from, ..ALL })[0], "SetPermissions /own/f");
    world.run(World::unlink(own, "f"));
    assert_eq!(lines(&world, Query { from, ..ALL })[0], "SetPermissions /own/f");
}

#[test]
fn each_change_of_a_batch_has_its_user_and_the_trash_keeps_it() {
    let mut world = world();
    let names = ["a", "b", "c"];
    for name in names {
        world.make(ROOT, name, FILE);
    }
    let (from, users) = (Some(read(&world, ALL).3), [Some(7), None, Some(0)]);
    apply(
        &mut world,
        &users,
        CommandBatch::new(names.map(|name| World::unlink(ROOT, name).into()).into()).unwrap(),
    );
    let wanted = users.map(|user| Author::new("mount", user));
    assert!(read(&world, Query { from, ..ALL }).0.iter().map(|it| &it.author).eq(&wanted));
    reopen(&mut world);
    let trash = deletions_in_view(world.store.view().into(), CellId::ROOT, ROOT, 9).unwrap();
    assert!(trash.iter().map(|(_, deleter)| deleter).eq(&wanted));
}

#[test]
fn trash_rows_of_an_earlier_format_version_have_no_deleter() {
    let mut world = super::trash::world();
    world.make(ROOT, "a", FILE);
    apply(&mut world, &[], World::unlink(ROOT, "a"));
    world.flush();
    let trash = deletions_in_view(world.store.view().into(), CellId::ROOT, ROOT, 9).unwrap();
    assert_eq!(trash[0].1, Author::default());
}

#[test]
fn forgotten_changes_are_reported_as_a_gap() {
    let mut world = world();
    world.state.tables.history.bytes_max = 10_000;
    world.make(ROOT, "first", FILE);
    let (_, gaps, _, early) = read(&world, ALL);
    assert_eq!(gaps, 0);
    (0..200).for_each(|number| _ = world.make(ROOT, &number.to_string(), FILE));
    let (changes, gaps, _, late) = read(&world, Query { from: Some(early), ..ALL });
    assert!(gaps == 1 && (10..100).contains(&changes.len()), "{gaps} {}", changes.len());
    assert_eq!(read(&world, Query { since: changes[0].time, ..ALL }).1, 0);

    reopen(&mut world);
    let gaps = |from| read(&world, Query { from: Some(from), ..ALL }).1;
    assert_eq!([gaps(late), gaps(early), gaps(Position { epoch: late.epoch + 1, ..late })], [0, 1, 1]);
}

#[test]
fn names_in_a_large_directory_are_found_in_bounded_requests() {
    let mut world = world();
    let files: Vec<InodeId> = (0..5000).map(|number| world.make(ROOT, &number.to_string(), FILE)).collect();
    reopen(&mut world);
    let changed = [4999, 0, 2500, 17, 4000, 3, 1234, 77];
    for number in changed {
        world.run(chmod(files[number], 0o600));
    }
    assert_eq!(lines(&world, ALL), changed.map(|number| format!("SetPermissions /{number}")));
    assert!((2..=3).contains(&read(&world, ALL).2));
}

#[test]
fn export_sees_only_what_happened_inside_it_and_only_its_own_clients() {
    let mut world = world();
    let [top, outside] = ["top", "outside"].map(|name| world.make(ROOT, name, DIR));
    let moved = world.make(outside, "moved", DIR);
    world.make(moved, "secret", FILE);
    world.run(World::unlink(moved, "secret"));
    apply(&mut world, &[Some(1)], rename(outside, "moved", top, "in"));
    let private = world.make(top, "private", DIR);
    world.run(AttrCommand::SetAttr {
        inode: private,
        change: SetAttr { mode: Some(0o700), uid: Some(0), ..SetAttr::default() },
        session: None,
    });
    world.make(private, "key", FILE);
    let confinement =
        |world: &World, squash| Confinement::of(&export(top, squash), CellId::ROOT, &world.state);
    world.session = world.open(2);
    world.done(ConfineCommand::Session {
        session: world.session,
        confinement: confinement(&world, Squash::None),
    });
    apply(&mut world, &[Some(2)], World::create(moved, "own", FILE));

    let view = world.state.session_table().view(confinement(&world, Squash::None), None);
    let inside = || Query { top, view: Some(&view), ..ALL };
    let mut wanted = vec![
        "Rename  /in",
        "Create /private",
        "SetPermissions /private",
        "Create /private/key",
        "Create /in/own",
    ];
    assert_eq!(lines(&world, inside()), wanted);
    let known: Vec<Author> =
        read(&world, inside()).0.into_iter().map(|it| it.author).filter(Author::is_known).collect();
    assert_eq!(known, [Author::new("mount", Some(2))]);

    let view = world.state.session_table().view(confinement(&world, Squash::Root), None);
    wanted.retain(|line| !line.ends_with("key"));
    assert_eq!(lines(&world, Query { top, view: Some(&view), ..ALL }), wanted);
}

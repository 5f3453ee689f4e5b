//! Tests of storage classes: predefined classes, assignment and removal.

use std::collections::BTreeSet;
use std::sync::Arc;

use mooseng_types::{
    BLOCK_SIZE, CLASSES_MAX, CellId, ClassId, ClassName, ClusterId, DESCRIPTION_MAX, FileKind, FormatVersion,
    FsError, Goal, InodeId, Labels, ServerId, StorageClass, TimeNs, Topology,
};

use crate::check::check;
use crate::chunk::ChunkRow;
use crate::command::{ClassCommand, ClusterCommand, Command, RepairCommand, SET_CLASS_MAX};
use crate::key;
use crate::layout::{Layout, Stripe};
use crate::reply::Reply;
use crate::server::{ServerMode, ServerPlace};
use crate::state::MetaState;
use crate::store::{MemoryStore, MetaStore};
use crate::testing::World;

const RAISE: ClusterCommand = ClusterCommand::RaiseLevel { level: FormatVersion::CLASSES };

fn class(name: &str, goal: &str) -> Box<StorageClass> {
    Box::new(StorageClass::new(ClassName::parse(name).unwrap(), goal.parse().unwrap()))
}

fn id(raw: u16) -> ClassId {
    ClassId::from_raw(raw)
}

fn raised() -> World {
    let mut world = World::new();
    world.done(RAISE);
    world
}

fn names(state: &MetaState) -> Vec<String> {
    state
        .goals()
        .classes()
        .into_iter()
        .map(|(id, class)| format!("{} {}: {}", id.raw(), class.name, class.keep))
        .collect()
}

#[test]
fn import_is_all_or_nothing() {
    let import = |classes: &[(&str, &str)], replace| ClassCommand::Import {
        classes: classes.iter().map(|(name, goal)| *class(name, goal)).collect(),
        replace,
    };
    let mut world = raised();
    world.refused(FsError::NotSupported, import(&[("new", "1")], false));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::OPERATIONS });
    let before = names(&world.state);
    world.refused(FsError::Exists, import(&[("new", "1"), ("2CP", "3")], false));
    world.refused(FsError::Invalid, import(&[("new", "1"), ("new", "2")], true));
    let many: Vec<String> = (0..CLASSES_MAX).map(|number| format!("c{number}")).collect();
    let many: Vec<_> = many.iter().map(|name| (name.as_str(), "1")).collect();
    world.refused(FsError::NoSpace, import(&many, false));
    assert_eq!(names(&world.state), before);
    let all = [("new", "1"), ("2CP", "3"), ("3CP", "3")];
    assert_eq!(world.run(import(&all, true)), Reply::Changed(2));
    assert_eq!(world.run(import(&all, false)), Reply::Changed(0));
    let after = names(&world.state);
    assert_eq!((after[1].as_str(), &after[before.len()..]), ("1 2CP: 3", &["7 new: *".to_owned()][..]));
}

#[test]
fn predefined_classes_are_independent_of_bootstrap_order() {
    let world = raised();
    let wanted = ["0 default: 2", "1 2CP: 2", "2 3CP: 3"];
    assert_eq!(names(&world.state), wanted);
    let mut world = World::new();
    let empty = Arc::new(MemoryStore::new()) as Arc<dyn MetaStore>;
    world.state = MetaState::open(empty, CellId::ROOT).unwrap();
    world.done(RAISE);
    assert_eq!(names(&world.state), [""; 0]);
    world.done(ClusterCommand::Bootstrap { cluster: ClusterId::from_bytes([7; 16]), copies: 3 });
    assert_eq!(names(&world.state)[0], "0 default: 3");
    assert_eq!(check(&world.state), []);
}

#[test]
fn coded_classes_are_added_unless_name_is_taken() {
    let mut world = raised();
    let coded = ClassCommand::Create { class: class("x", "@4+2") };
    assert_eq!(Command::from(coded.clone()).format_version(), FormatVersion::CODES);
    world.refused(FsError::NotSupported, coded);
    assert_eq!(world.run(ClassCommand::Create { class: class("EC8+3", "3") }), Reply::Class(id(3)));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CODES });
    let wanted = ["3 EC8+3: 3", "4 EC4+2: @4+2", "5 EC8+4: @8+4", "6 EC16+4: @16+4"];
    assert_eq!(names(&world.state)[3..], wanted);
    let removed = ClassCommand::Remove { id: id(4) };
    assert_eq!(world.run(removed), Reply::Class(id(4)));
    assert_eq!(check(&world.state), []);
}

#[test]
fn idle_large_file_is_encoded_and_stays_encoded() {
    let mut world = raised();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::CODES });
    let coded = class("x", "3");
    let coded =
        Box::new(StorageClass { archive: Some("@4+2".parse().unwrap()), archive_delay_s: 600, ..*coded });
    let Reply::Class(id) = world.run(ClassCommand::Create { class: coded }) else { panic!() };
    let file = world.make(InodeId::ROOT, "file", FileKind::File);
    world.run(ClassCommand::Set { id, inodes: vec![file] });
    let grant = world.grant(file, 0);
    let length = BLOCK_SIZE + 1;
    world.attr(world.commit(file, length, 0, &grant, true));
    let changed = world.state.namespace().attributes(file).unwrap().ctime;
    let goal = |row: &ChunkRow, seconds: i64| {
        let now = TimeNs::from_raw(changed.raw() + seconds * 1_000_000_000);
        world.state.goals().goal_for(row, now).unwrap().0.to_string()
    };
    let row = world.state.chunk(grant.chunk).unwrap();
    assert_eq!([goal(&row, 599), goal(&row, 600)], ["3", "@4+2"]);
    let short = ChunkRow { valid_length: length as u32 - 1, ..row.clone() };
    assert_eq!(goal(&short, 600), "3", "shards would save no space");
    let stripe = |k, m, servers: u32| {
        let servers = (1..=servers).map(ServerId::from_raw).collect();
        ChunkRow { layout: Layout::Striped(Stripe::new(k, m, servers).unwrap()), ..row.clone() }
    };
    assert_eq!([goal(&stripe(4, 2, 6), 1), goal(&stripe(2, 1, 3), 1)], ["@4+2", "3"]);
}

#[test]
fn settings_define_goal_before_classes_exist() {
    let mut world = World::new();
    world.refused(FsError::NotSupported, ClassCommand::Create { class: class("x", "2") });
    world.refused(FsError::NotFound, ClassCommand::Set { id: id(0), inodes: vec![InodeId::ROOT] });
    assert_eq!(world.state.goals().class_for(InodeId::ROOT).unwrap().keep, Goal::any(2));
    let command = Command::from(ClassCommand::Remove { id: id(1) });
    assert_eq!(command.format_version(), FormatVersion::CLASSES);
}

#[test]
fn new_objects_inherit_class_and_existing_keep_theirs() {
    let mut world = raised();
    let dir = world.make(InodeId::ROOT, "dir", FileKind::Directory);
    let before = world.make(dir, "before", FileKind::File);
    assert_eq!(world.run(ClassCommand::Create { class: class("gold", "A,B") }), Reply::Class(id(3)));
    let set = ClassCommand::Set { id: id(3), inodes: vec![dir, dir, InodeId::from_raw(99)] };
    assert_eq!(world.run(set.clone()), Reply::Changed(1));
    assert_eq!(world.run(set), Reply::Changed(0));
    let after = world.make(dir, "after", FileKind::File);
    let classes = [dir, before, after].map(|inode| world.state.goals().class_of(inode).unwrap());
    assert_eq!(classes, [id(3), id(0), id(3)]);
    assert_eq!(world.state.goals().class_for(after).unwrap().keep.to_string(), "A,B");
    assert_eq!(
        (world.state.goals().objects_of(id(3)), world.state.goals().objects_of(id(0))),
        (Some(2), None)
    );
    assert_eq!(check(&world.state), []);
}

#[test]
fn only_unused_class_can_be_removed() {
    let mut world = raised();
    let file = world.make(InodeId::ROOT, "file", FileKind::File);
    world.run(ClassCommand::Set { id: id(1), inodes: vec![file] });
    world.refused(FsError::InUse, ClassCommand::Remove { id: id(1) });
    world.done(World::unlink(InodeId::ROOT, "file"));
    world.refused(FsError::InUse, ClassCommand::Remove { id: id(1) });
    world.done(RepairCommand::ReapOrphans { inodes: vec![file] });
    assert_eq!(world.run(ClassCommand::Remove { id: id(1) }), Reply::Class(id(1)));
    world.refused(FsError::NotFound, ClassCommand::Remove { id: id(1) });
    world.refused(FsError::NotPermitted, ClassCommand::Remove { id: id(0) });
    assert_eq!(world.run(ClassCommand::Create { class: class("new", "2") }), Reply::Class(id(1)));
}

#[test]
fn class_names_are_unique_and_default_is_fixed() {
    let mut world = raised();
    world.refused(FsError::Exists, ClassCommand::Create { class: class("2CP", "2") });
    world.refused(FsError::Exists, ClassCommand::Change { id: id(2), class: class("2CP", "2") });
    world.refused(FsError::NotFound, ClassCommand::Change { id: id(9), class: class("x", "2") });
    world.refused(FsError::NotPermitted, ClassCommand::Change { id: id(0), class: class("x", "2") });
    let changed = ClassCommand::Change { id: id(0), class: class("default", "3") };
    assert_eq!(world.run(changed), Reply::Class(id(0)));
    let renamed = ClassCommand::Change { id: id(1), class: class("two", "2") };
    assert_eq!(world.run(renamed), Reply::Class(id(1)));
    assert_eq!(names(&world.state), ["0 default: 3", "1 two: 2", "2 3CP: 3"]);
    assert_eq!(world.state.goals().class_named(&ClassName::parse("two").unwrap()).unwrap().0, id(1));
}

#[test]
fn class_count_is_bounded() {
    let mut world = raised();
    for number in 3..CLASSES_MAX {
        world.run(ClassCommand::Create { class: class(&format!("c{number}"), "2") });
    }
    assert_eq!(world.state.goals().classes().len(), CLASSES_MAX);
    world.refused(FsError::NoSpace, ClassCommand::Create { class: class("more", "2") });
}

#[test]
fn oversized_command_fails_check() {
    let long = StorageClass { description: "x".repeat(DESCRIPTION_MAX + 1), ..*class("x", "2") };
    let command = |command: ClassCommand| Command::from(command).check();
    assert_eq!(command(ClassCommand::Create { class: Box::new(long) }), Err(FsError::Invalid));
    let inodes = vec![InodeId::ROOT; SET_CLASS_MAX + 1];
    assert_eq!(command(ClassCommand::Set { id: id(1), inodes }), Err(FsError::Invalid));
}

#[test]
fn server_location_is_stored_from_classes_version() {
    let place = ServerPlace { labels: Labels::parse(&["A"]).unwrap(), region: "eu".into(), rack: "r".into() };
    let register = |place| ClusterCommand::RegisterServer {
        uuid: [1; 16],
        name: "cs".to_owned(),
        address: "h:1".to_owned(),
        place,
    };
    let mut world = World::new();
    let server = Reply::Server(ServerId::from_raw(1));
    assert_eq!(world.run(register(None)), server);
    let format = |world: &World| world.rows().0[&key::server(ServerId::from_raw(1))[..]][0];
    assert_eq!(format(&world), 1);
    world.done(RAISE);
    assert_eq!((format(&world), world.state.servers()[0].place.clone()), (1, ServerPlace::default()));
    assert_eq!(world.run(register(Some(place.clone()))), server);
    assert_eq!((format(&world), world.state.servers()[0].place.clone()), (2, place.clone()));
    assert_eq!(Command::from(register(Some(place))).format_version(), FormatVersion::CLASSES);
    assert_eq!(Command::from(register(None)).format_version(), FormatVersion::FIRST);
}

#[test]
fn server_mode_survives_reregistration() {
    let mut world = raised();
    let mode = |world: &World| world.state.servers()[0].mode;
    let register = ClusterCommand::RegisterServer {
        uuid: [1; 16],
        name: "cs".to_owned(),
        address: "h:1".to_owned(),
        place: Some(ServerPlace::default()),
    };
    let server = ServerId::from_raw(1);
    world.refused(FsError::NotFound, ClusterCommand::SetServerMode { server, mode: ServerMode::Draining });
    assert_eq!(world.run(register.clone()), Reply::Server(server));
    assert_eq!(mode(&world), ServerMode::Normal);
    world.done(ClusterCommand::SetServerMode { server, mode: ServerMode::Draining });
    assert_eq!(world.run(register), Reply::Server(server));
    assert_eq!(mode(&world), ServerMode::Draining);
    world.done(ClusterCommand::SetServerMode { server, mode: ServerMode::Normal });
    assert_eq!(mode(&world), ServerMode::Normal);
}

#[test]
fn topology_is_stored_until_replaced() {
    let mut world = World::new();
    let stored = |world: &World| world.state.topology().to_string();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::ADMINISTRATION });
    assert_eq!(stored(&world), "");
    for text in ["* r1\n10.0.0.0/8 eu|r2\n", "10.0.0.1 r3\n", ""] {
        let command = ClusterCommand::SetTopology { topology: Topology::parse(text).unwrap() };
        assert_eq!(Command::from(command.clone()).format_version(), FormatVersion::ADMINISTRATION);
        world.done(command);
        assert_eq!(stored(&world), text);
    }
}

#[test]
fn only_empty_server_is_forgotten_and_gets_new_id() {
    let mut world = raised();
    let register = |uuid: u8| ClusterCommand::RegisterServer {
        uuid: [uuid; 16],
        name: "cs".to_owned(),
        address: "h:1".to_owned(),
        place: Some(ServerPlace::default()),
    };
    let first = ServerId::from_raw(1);
    let forget = ClusterCommand::ForgetServer { server: first };
    world.refused(FsError::NotFound, forget.clone());
    let servers = [1, 2, 3].map(ServerId::from_raw);
    assert_eq!([1, 2, 3].map(|uuid| world.run(register(uuid))), servers.map(Reply::Server));
    let file = world.make(InodeId::ROOT, "f", FileKind::File);
    let grant = world.grant(file, 0);
    assert_eq!(grant.servers, servers);
    let commit = world.commit(file, 10, 0, &grant, true);
    world.attr(commit);
    world.refused(FsError::NotEmpty, forget.clone());
    world.done(RepairCommand::RemoveReplica { chunk: grant.chunk, server: first });
    if let Some(from) = world.state.chunk_table().next_to_index() {
        world.refused(FsError::NotEmpty, forget.clone());
        world.run(ClusterCommand::IndexChunks { from, count: 9 });
    }
    world.done(forget);
    let known: Vec<ServerId> = world.state.servers().into_iter().map(|row| row.server).collect();
    assert_eq!(known, servers[1..]);
    assert_eq!(world.run(register(1)), Reply::Server(ServerId::from_raw(4)), "its number is not used again");
    assert_eq!(check(&world.state), []);
}

#[test]
fn files_have_a_common_goal_only_if_each_has_the_class() {
    let mut world = raised();
    let all =
        Vec::from_iter((0..100).map(|name| world.make(InodeId::ROOT, &name.to_string(), FileKind::File)));
    // Two runs, with other files in their gaps.
    let files: BTreeSet<InodeId> = all[..30].iter().chain(&all[70..]).step_by(2).copied().collect();
    world.run(ClassCommand::Set { id: id(2), inodes: files.iter().copied().collect() });
    assert_eq!(
        (world.state.goals().common_goal(), world.state.goals().common_goal_of(&files)),
        (None, Some(Goal::any(3)))
    );
    let missing = InodeId::from_raw(all[99].raw() + 1);
    for other in all.iter().chain([&missing]).filter(|file| !files.contains(file)) {
        assert_eq!(world.state.goals().common_goal_of(&(&files | &[*other].into())), None, "{other}");
    }
}

//! Tests of what a cell inherits from the root cell.

use std::sync::Arc;

use mooseng_types::{
    CellId, ClassId, ClassName, FileKind, FormatVersion, FsError, Goal, InodeId, ServerId, SessionId,
    StorageClass,
};

use crate::check::check;
use crate::command::{ClassCommand, ClusterCommand, InheritCommand};
use crate::inheritance::{InheritedRow, RootDirectory, RootPosition};
use crate::reply::Reply;
use crate::server::ServerMode;
use crate::state::MetaState;
use crate::store::{MemoryStore, MetaStore};
use crate::testing::World;

const CELL: CellId = CellId::from_raw(3);

fn root() -> World {
    let mut root = World::new();
    root.done(ClusterCommand::RaiseLevel { level: FormatVersion::CELLS });
    for number in 1..=2 {
        let (name, address) = (format!("s{number}"), format!("s{number}:1"));
        root.run(ClusterCommand::RegisterServer { uuid: [number; 16], name, address, place: None });
    }
    root
}

fn create_class(root: &mut World, name: &str, goal: &str) -> ClassId {
    let class = Box::new(StorageClass::new(ClassName::parse(name).unwrap(), goal.parse().unwrap()));
    let Reply::Class(id) = root.run(ClassCommand::Create { class }) else { panic!("{name}") };
    id
}

fn rows(cell: &World, root: &World) -> InheritCommand {
    let from = RootPosition { epoch: 1, index: root.state.applied_index() };
    InheritCommand::Rows { from, rows: cell.state.cells().rows_to_inherit(&root.state) }
}

fn follow(cell: &mut World, root: &World) {
    cell.done(rows(cell, root));
    assert_eq!(cell.state.cells().rows_to_inherit(&root.state), []);
    assert_eq!(check(&cell.state), []);
}

fn cell_of(root: &World, class: ClassId) -> World {
    let store = Arc::new(MemoryStore::new());
    let state = MetaState::open(Arc::clone(&store) as Arc<dyn MetaStore>, CELL).unwrap();
    let mut cell = World { store, state, session: SessionId::from_raw(0) };
    let plain = root.state.cells().root_directory_from(InodeId::ROOT).unwrap();
    let directory = RootDirectory { mode: 0o2750, uid: 7, gid: 8, class, ..plain };
    let settings = root.state.settings().unwrap();
    let bootstrap = InheritCommand::Bootstrap {
        settings,
        region: "east".into(),
        slot: 2,
        directory,
        mirror_of: None,
        member: None,
    };
    cell.refused(FsError::NotSupported, rows(&cell, root));
    cell.done(ClusterCommand::RaiseLevel { level: FormatVersion::CELLS });
    cell.refused(FsError::NotFound, bootstrap.clone());
    cell.done(rows(&cell, root));
    cell.done(bootstrap.clone());
    cell.refused(FsError::Exists, bootstrap);
    cell.session = cell.open(1);
    cell
}

#[test]
fn cell_starts_from_the_root_cell_and_its_junction() {
    let mut root = root();
    let class = create_class(&mut root, "spread", "%east,A%west/[REGION]");
    let mut cell = cell_of(&root, class);
    let attr = cell.state.namespace().attributes(CELL.root()).unwrap();
    assert_eq!((attr.mode, attr.uid, attr.gid), (0o2750, 7, 8));
    assert_eq!(
        (cell.state.servers(), cell.state.goals().classes()),
        (root.state.servers(), root.state.goals().classes())
    );
    let file = cell.make(CELL.root(), "f", FileKind::File);
    assert_eq!(file.count(), 2 << 40);
    assert_eq!(cell.state.goals().class_for(file).unwrap().keep, "%east,A".parse::<Goal>().unwrap());
    assert_eq!(check(&cell.state), []);

    cell.store.write(&cell.state.freeze().unwrap());
    let reopened = MetaState::open(Arc::clone(&cell.store) as Arc<dyn MetaStore>, CELL).unwrap();
    assert_eq!(
        (reopened.cells().home_region(), reopened.cells().inherited()),
        ("east", cell.state.cells().inherited())
    );
}

#[test]
fn inheritance_never_goes_back() {
    let (mut root, server) = (root(), ServerId::from_raw(1));
    let mut cell = cell_of(&root, ClassId::from_raw(0));
    root.done(ClusterCommand::SetValue { name: "balance".into(), value: Some("off".into()) });
    let older = rows(&cell, &root);
    root.done(ClusterCommand::SetValue { name: "balance".into(), value: None });
    root.done(ClusterCommand::SetServerMode { server, mode: ServerMode::Draining });
    assert!(cell.state.cells().admits(server));
    follow(&mut cell, &root);
    assert!(!cell.state.cells().admits(server));
    cell.refused(FsError::Stale, older.clone());
    root.refused(FsError::Invalid, older);
}

#[test]
fn class_in_use_outlives_its_removal() {
    let mut root = root();
    let id = create_class(&mut root, "safe", "3");
    let mut cell = cell_of(&root, id);
    root.run(ClassCommand::Remove { id });
    follow(&mut cell, &root);
    let kept = cell.state.goals().class_for(CELL.root()).unwrap();
    assert_eq!((kept.name.to_string(), kept.keep), (format!("removed-{}", id.raw()), Goal::any(3)));
    cell.run(ClassCommand::Set { id: ClassId::from_raw(0), inodes: vec![CELL.root()] });
    follow(&mut cell, &root);
    assert_eq!(cell.state.goals().class(id), None);
}

#[test]
fn server_with_copies_outlives_its_removal() {
    let mut root = root();
    while let Some(from) = root.state.chunk_table().next_to_index() {
        root.done(ClusterCommand::IndexChunks { from, count: 1 });
    }
    let mut cell = cell_of(&root, ClassId::from_raw(0));
    let file = cell.make(CELL.root(), "f", FileKind::File);
    cell.grant(file, 0);
    root.done(ClusterCommand::ForgetServer { server: ServerId::from_raw(1) });
    assert_eq!(cell.state.cells().rows_to_inherit(&root.state), []);
    assert_eq!(cell.state.servers().len(), 2);
}

#[test]
fn only_valid_inherited_rows_are_decoded() {
    for (key, value) in [(&b"ms"[..], None), (b"y\0\0", None), (b"y\0\x01", Some(&[9_u8][..])), (b"v", None)]
    {
        assert!(InheritedRow::parse(key, value).is_err(), "{}", key.escape_ascii());
    }
}

#[test]
fn goal_within_a_region_keeps_copies_and_labels() {
    for (goal, within) in [
        ("2%west", "2"),
        ("!%east,B%west", "*,B"),
        ("A%east+B%west", "A%east+B%west"),
        ("A%north+B%west", "A+B"),
        ("3/[REGION]:strict", "3:strict"),
        ("@4+2,%west", "@4+2"),
    ] {
        assert_eq!(goal.parse::<Goal>().unwrap().within("east"), within.parse().unwrap(), "{goal}");
    }
}

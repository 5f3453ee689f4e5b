//! Tests that no format is written before the cluster reaches its format version, and that older rows remain readable.

use std::sync::Arc;

use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{CellId, ClassId, FileKind, FormatVersion, InodeId, SetAttr, TimeNs};

use crate::codec::CodecError;
use crate::codec::v1::row::Number;
use crate::command::{AttrCommand, ClusterCommand, Entry};
use crate::key;
use crate::property::{StoreProperty, store_property};
use crate::state::{FormatError, MetaState};
use crate::store::{Batch, MetaStore};
use crate::testing::World;

const RAISE: ClusterCommand = ClusterCommand::RaiseLevel { level: FormatVersion::IDENTITY };
/// A format version that only a later release knows.
const BEYOND: u8 = SUPPORTED.highest().raw() as u8 + 1;

fn format_of(world: &World, inode: InodeId) -> u8 {
    world.rows().0[&key::inode(inode)[..]][0]
}

fn touch(world: &mut World, inode: InodeId) {
    let change = SetAttr { mode: Some(0o600), ..SetAttr::default() };
    world.attr(AttrCommand::SetAttr { inode, change, session: None });
}

#[test]
fn rows_upgrade_format_only_when_rewritten() {
    let mut world = World::new();
    let before = world.make(InodeId::ROOT, "before", FileKind::File);
    assert_eq!((world.state.format_version(), format_of(&world, before)), (FormatVersion::FIRST, 1));
    world.done(RAISE);
    assert_eq!((world.state.format_version(), format_of(&world, before)), (FormatVersion::IDENTITY, 1));
    let after = world.make(InodeId::ROOT, "after", FileKind::File);
    assert_eq!((format_of(&world, after), format_of(&world, InodeId::ROOT)), (2, 2));
    touch(&mut world, before);
    assert_eq!(format_of(&world, before), 2);
}

#[test]
fn format_version_only_increases() {
    let mut world = World::new();
    world.done(RAISE);
    let rows = world.rows();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::FIRST });
    world.done(RAISE);
    assert_eq!((world.state.format_version(), world.rows()), (FormatVersion::IDENTITY, rows));
}

#[test]
fn new_object_inherits_class_from_its_version() {
    let mut world = World::new();
    world.done(RAISE);
    let class = ClassId::from_raw(7);
    let mut root = world.state.tables.inode(InodeId::ROOT).unwrap();
    root.class = class;
    world.state.tables.put_inode(InodeId::ROOT, &root);
    let file = world.make(InodeId::ROOT, "file", FileKind::File);
    assert_eq!(world.state.tables.inode(file).unwrap().class, class);
}

#[test]
fn reopen_keeps_version_and_rejects_newer_store() {
    let mut world = World::new();
    world.done(RAISE);
    world.flush();
    let store = Arc::clone(&world.store) as Arc<dyn MetaStore>;
    assert_eq!(
        MetaState::open(Arc::clone(&store), CellId::ROOT).unwrap().format_version(),
        FormatVersion::IDENTITY
    );
    let row = (key::FORMAT_VERSION.to_vec(), Some(Number(BEYOND.into()).encode().into()));
    store.write(&Batch { applied_index: world.state.applied_index(), rows: [row].into() });
    let refused = MetaState::open(store, CellId::ROOT).unwrap_err();
    assert_eq!(refused, FormatError::Level { found: BEYOND.into() });
    let expected =
        format!("the store has format version {BEYOND}, this release supports {SUPPORTED}: upgrade it");
    assert_eq!(refused.to_string(), expected);
}

#[test]
fn entry_with_unknown_version_fails_to_decode() {
    let entry = Entry { stamp: TimeNs::from_raw(0), request: None, command: RAISE.into() };
    let mut bytes = entry.encode();
    assert_eq!(bytes.last(), Some(&2));
    *bytes.last_mut().unwrap() = BEYOND;
    assert_eq!(Entry::decode(&bytes), Err(CodecError::Value("level")));
}

#[test]
fn format_version_is_a_store_property() {
    let row = Number(2).encode();
    assert_eq!(
        store_property(&key::FORMAT_VERSION, &row),
        Ok(Some(StoreProperty::Level(FormatVersion::IDENTITY)))
    );
    assert_eq!(
        store_property(&key::FORMAT_VERSION, &Number(1 << 16).encode()),
        Err(CodecError::Value("level"))
    );
}

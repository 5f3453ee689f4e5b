//! Tests of the export table.

use std::sync::Arc;

use mooseng_types::export::{EXPORT_NETWORKS_MAX, EXPORT_NETWORKS_TOTAL_MAX, EXPORTS_MAX};
use mooseng_types::{CellId, Export, ExportId, FormatVersion, FsError, InodeId, Squash, TimeNs};

use crate::command::{ClusterCommand, Entry, ExportCommand};
use crate::testing::World;
use crate::{Membership, MetaState, MetaStore};

fn export(name: &str) -> Export {
    Export::new(name, b"/", InodeId::ROOT)
}

fn put(export: Export) -> ExportCommand {
    ExportCommand::Put(Box::new(export))
}

fn world() -> World {
    let mut world = World::new();
    world.refused(FsError::NotSupported, put(export("a")));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::SECURITY });
    world
}

fn create(world: &mut World, name: &str) -> Export {
    world.done(put(export(name)));
    Export::clone(world.state.access().export_by_name(name).unwrap())
}

#[test]
fn export_changes_raise_the_policy_version_and_repeats_do_not() {
    let mut world = world();
    let mut last = world.state.policy_version();
    let mut raised = |world: &World| std::mem::replace(&mut last, world.state.policy_version()) < last;
    let first = create(&mut world, "a");
    assert!(raised(&world));
    assert_eq!(create(&mut world, "a"), first);
    assert!(!raised(&world));
    for is_first in [true, false] {
        world.done(put(Export { read_only: true, ..first.clone() }));
        assert_eq!(raised(&world), is_first);
    }
    world.refused(FsError::Stale, put(Export { squash: Squash::All, ..first.clone() }));
    world.refused(
        FsError::Invalid,
        put(Export { root: InodeId::from_raw(9), generation: 2, ..first.clone() }),
    );
    world.refused(FsError::Exists, put(export("A")));
    world.refused(FsError::Invalid, put(export("client-key")));
    world.done(ExportCommand::Remove(first.id));
    assert!(raised(&world));
    world.refused(FsError::NotFound, put(first));
}

#[test]
fn export_ids_are_never_reused() {
    let mut world = world();
    let first = create(&mut world, "a").id;
    world.done(ExportCommand::Remove(first));
    assert_eq!((first.raw(), create(&mut world, "a").id.raw()), (1, 2));
    let membership = Membership { epoch: 9, ..world.state.membership().clone() };
    world.state.force_recover(world.state.applied_index() + 1, 9, membership);
    assert!(create(&mut world, "b").id.raw() > 60_000);
}

#[test]
fn exports_survive_the_log_and_the_store() {
    let mut world = world();
    let networks = ["10.0.0.0/8", "fd00::/16"].map(|text| text.parse().unwrap()).into();
    let wanted = Export { networks, read_only: true, squash: Squash::All, anon_gid: 7, ..export("a") };
    for command in [put(wanted.clone()), ExportCommand::Remove(ExportId::from_raw(3))] {
        let entry = Entry { stamp: TimeNs::from_raw(1), request: None, command: command.into() };
        assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
    }
    world.done(put(wanted.clone()));
    world.flush();
    let reopened = MetaState::open(Arc::clone(&world.store) as Arc<dyn MetaStore>, CellId::ROOT).unwrap();
    let id = ExportId::from_raw(1);
    assert_eq!(**reopened.access().export_by_id(id).unwrap(), Export { id, generation: 1, ..wanted });
}

#[test]
fn export_table_is_bounded() {
    let mut world = world();
    let large = |name: String| Export {
        networks: vec!["::1".parse().unwrap(); EXPORT_NETWORKS_MAX],
        ..export(&name)
    };
    let full = EXPORT_NETWORKS_TOTAL_MAX / EXPORT_NETWORKS_MAX;
    (0..full).for_each(|number| world.done(put(large(number.to_string()))));
    world.refused(FsError::NoSpace, put(large("more".into())));
    (full..EXPORTS_MAX).for_each(|number| drop(create(&mut world, &number.to_string())));
    world.refused(FsError::NoSpace, put(export("more")));
}

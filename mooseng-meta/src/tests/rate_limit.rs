//! Tests of the table of rate limits.

use std::sync::Arc;

use mooseng_types::{CellId, Export, FormatVersion, FsError, InodeId, TimeNs};

use crate::command::{ClusterCommand, Entry, ExportCommand};
use crate::rate_limit::{RATE_LIMITS_MAX, RateChange, Subject};
use crate::testing::World;
use crate::{MetaState, MetaStore};

fn set(subject: &Subject, rates: [Option<u64>; 3]) -> ExportCommand {
    ExportCommand::SetRateLimit(Box::new(RateChange { subject: subject.clone(), rates }))
}

fn client(name: &str) -> Subject {
    Subject::Client(name.into())
}

fn world() -> World {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::SITES });
    world
}

#[test]
fn change_keeps_the_other_rates_and_survives_the_log_and_the_store() {
    let mut world = world();
    let subject = client("ws7:/mnt");
    world.done(set(&subject, [Some(5), Some(6), None]));
    let version = world.state.policy_version();
    let command = set(&subject, [None, Some(0), Some(u64::MAX)]);
    let entry = Entry { stamp: TimeNs::from_raw(1), request: None, command: command.clone().into() };
    assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
    world.done(command);
    assert!(world.state.policy_version() > version);
    world.flush();
    let reopened = MetaState::open(Arc::clone(&world.store) as Arc<dyn MetaStore>, CellId::ROOT).unwrap();
    assert_eq!(reopened.access().rate_limits(), [(subject.clone(), [5, 0, u64::MAX])].into());
    world.done(set(&subject, [Some(0); 3]));
    assert!(world.state.access().rate_limits().is_empty());
}

#[test]
fn limit_ends_with_its_export() {
    let mut world = world();
    world.done(ExportCommand::Put(Box::new(Export::new("a", b"/", InodeId::ROOT))));
    let id = world.state.access().export_by_name("a").unwrap().id;
    world.done(set(&Subject::Export(id), [Some(1); 3]));
    assert_eq!(world.state.access().rate_limits().len(), 1);
    world.done(ExportCommand::Remove(id));
    assert!(world.state.access().rate_limits().is_empty());
    world.refused(FsError::NotFound, set(&Subject::Export(id), [Some(1); 3]));
}

#[test]
fn full_table_refuses_only_new_limits() {
    let mut world = world();
    for number in 0..RATE_LIMITS_MAX {
        world.done(set(&client(&number.to_string()), [Some(1); 3]));
    }
    world.refused(FsError::NoSpace, set(&client("more"), [Some(1); 3]));
    world.done(set(&client("0"), [Some(2); 3]));
}

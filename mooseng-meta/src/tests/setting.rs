//! Tests of cluster-wide settings.

use std::sync::Arc;
use std::time::Duration;

use mooseng_types::tuning::{SETTING_NAME_MAX, SETTING_VALUE_MAX, SETTINGS_MAX};
use mooseng_types::{CellId, FormatVersion, FsError, Tuning};

use crate::command::ClusterCommand;
use crate::key;
use crate::state::MetaState;
use crate::store::MetaStore;
use crate::testing::World;

fn set(name: &str, value: Option<&str>) -> ClusterCommand {
    ClusterCommand::SetValue { name: name.to_owned(), value: value.map(ToOwned::to_owned) }
}

#[test]
fn setting_survives_restart_and_default_has_no_row() {
    let mut world = World::new();
    world.refused(FsError::NotSupported, set("balance", Some("off")));
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::ADMINISTRATION });
    let defaults = Tuning { repair_delay: Duration::from_secs(7), ..Tuning::DEFAULT };
    assert_eq!(world.state.tuning(defaults), defaults);
    world.done(set("balance", Some("off")));
    world.done(set("quarantine", Some("2h")));
    let wanted = Tuning { balance: false, quarantine: Duration::from_secs(7200), ..defaults };
    assert_eq!(world.state.tuning(defaults), wanted);
    world.flush();
    let store = Arc::clone(&world.store) as Arc<dyn MetaStore>;
    assert_eq!(MetaState::open(store, CellId::ROOT).unwrap().tuning(defaults), wanted);
    world.done(set("balance", None));
    world.done(set("quarantine", None));
    assert_eq!(world.state.tuning(defaults), defaults);
    assert!(!world.rows().0.contains_key(&key::VALUES[..]));
}

#[test]
fn unknown_settings_are_stored_up_to_limit() {
    let mut world = World::new();
    world.done(ClusterCommand::RaiseLevel { level: FormatVersion::ADMINISTRATION });
    world.refused(FsError::Invalid, set(&"n".repeat(SETTING_NAME_MAX + 1), Some("1")));
    world.refused(FsError::Invalid, set("n", Some(&"1".repeat(SETTING_VALUE_MAX + 1))));
    for number in 0..SETTINGS_MAX {
        world.done(set(&format!("later {number}"), Some("1")));
    }
    world.refused(FsError::NoSpace, set("one more", Some("1")));
    world.done(set("later 7", Some("2")));
    assert_eq!(world.state.tuning(Tuning::DEFAULT), Tuning::DEFAULT);
}

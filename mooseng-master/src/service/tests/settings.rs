//! Settings as administrators see them.

use mooseng_protocol::pb;
use mooseng_types::{FormatVersion, FormatVersions};

use crate::core::testing::Leader;

/// The connection of an administrator.
const ADMIN: u64 = 9;

fn set(leader: &mut Leader, name: &str, value: Option<&str>) -> Result<String, String> {
    let request = pb::ChangeSettingRequest { name: name.into(), value: value.map(Into::into) };
    leader.call(ADMIN, &request).map(|setting| setting.value).map_err(|error| error.to_string())
}

/// Returns the settings that differ from their defaults, with their values.
fn changed(leader: &mut Leader) -> Vec<(String, String)> {
    let listed = leader.call(ADMIN, &pb::ListSettingsRequest::default()).unwrap().settings;
    assert!(listed.iter().all(|it| !it.unit.is_empty() && !it.meaning.is_empty()));
    let changed = listed.into_iter().filter(|it| it.value != it.default_value);
    changed.map(|it| (it.name, it.value)).collect()
}

#[test]
fn settings_are_stored_canonically_without_defaults() {
    let mut leader = Leader::new();
    assert_eq!(changed(&mut leader), []);
    assert_eq!(set(&mut leader, "balance_percent", Some("7")), Ok("7%".into()));
    assert_eq!(set(&mut leader, "repair_delay", Some("120s")), Ok("2m".into()));
    let kept = [("balance_percent", "7%"), ("repair_delay", "2m")];
    assert_eq!(changed(&mut leader), kept.map(|(name, value)| (name.into(), value.into())));
    let one = pb::ListSettingsRequest { name: "repair_delay".into() };
    assert_eq!(leader.call(ADMIN, &one).unwrap().settings[0].default_value, "30s");
    assert_eq!(set(&mut leader, "repair_delay", Some("30s")), Ok("30s".into()));
    assert_eq!(set(&mut leader, "balance_percent", None), Ok("5%".into()));
    assert_eq!(changed(&mut leader), []);
}

#[test]
fn invalid_setting_error_lists_allowed_values() {
    let mut leader = Leader::new();
    let unknown = set(&mut leader, "balanse", Some("on")).unwrap_err();
    assert!(unknown.contains("there are backup, backup_copies, backup_interval, backup_keep, backup_snapshots, backup_space, balance, balance_percent"), "{unknown}");
    let wrong = set(&mut leader, "balance", Some("maybe")).unwrap_err();
    assert!(wrong.contains("give on or off"), "{wrong}");
    assert!(leader.call(ADMIN, &pb::ListSettingsRequest { name: "x".into() }).is_err());
    let old = FormatVersions::new(FormatVersion::FIRST, FormatVersion::IDENTITY).unwrap();
    let mut leader = Leader::bootstrapped_by(old);
    let early = set(&mut leader, "balance", Some("off")).unwrap_err();
    assert!(early.contains("mooseng cluster upgrade"), "{early}");
    assert_eq!(changed(&mut leader), [], "the defaults hold all the same");
}

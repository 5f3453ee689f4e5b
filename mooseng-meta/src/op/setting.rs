//! Cluster-wide settings made by an administrator.

use mooseng_types::tuning::{SETTING_NAME_MAX, SETTING_VALUE_MAX, SETTINGS_MAX};
use mooseng_types::{FormatVersion, FsError};

use super::security::POLICY_SETTINGS;
use crate::key;
use crate::reply::Reply;
use crate::settings::NamedValues;
use crate::tables::Tables;

/// Stores a value or restores the default. Only the leader validates the value, because masters of different releases
/// know different settings and must all produce the same row.
pub(crate) fn set(tables: &mut Tables, name: &str, value: Option<&str>) -> Result<Reply, FsError> {
    if tables.format_version < FormatVersion::ADMINISTRATION {
        return Err(FsError::NotSupported);
    }
    if name.len() > SETTING_NAME_MAX || value.is_some_and(|value| value.len() > SETTING_VALUE_MAX) {
        return Err(FsError::Invalid);
    }
    let mut values = tables.values();
    match value {
        Some(value) => drop(values.0.insert(name.to_owned(), value.to_owned())),
        None => drop(values.0.remove(name)),
    }
    if values.0.len() > SETTINGS_MAX {
        return Err(FsError::NoSpace);
    }
    match values.0.is_empty() {
        true => tables.rows.delete(&key::VALUES),
        false => tables.rows.put(&key::VALUES, values.encode().into()),
    }
    if POLICY_SETTINGS.contains(&name) {
        tables.access_mut().raise_policy_version();
    }
    Ok(Reply::Done)
}

impl Tables {
    /// Returns `defaults` with the administrator's overrides.
    pub(crate) fn tuning(&self, defaults: mooseng_types::Tuning) -> mooseng_types::Tuning {
        let values = self.values().0;
        defaults.with(values.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    }

    /// Returns the explicitly set values.
    pub(crate) fn values(&self) -> NamedValues {
        self.row(&key::VALUES).unwrap_or_default()
    }
}

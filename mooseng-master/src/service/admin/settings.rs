//! Requests for the cluster-wide settings that an administrator changes at run time.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ClusterCommand, Command, MetaState};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::backup::BackupPolicy;
use mooseng_types::tuning::{BACKUP_SETTINGS, S3_OPEN_SECRETS, S3_OPEN_SECRETS_DEFAULT, SETTINGS};
use mooseng_types::{FormatVersion, Setting, SettingError};

use crate::group::Group;
use crate::service::action::{Action, Context, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::{decode, rejected, require_version};

/// Replies to a settings request, or returns the command to propose.
pub(crate) fn dispatch(
    cluster: &Cluster,
    group: &Group,
    now: Duration,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    match kind {
        pb::ListSettingsRequest::KIND => list(cluster, group.state(), &decode(body)?),
        pb::ChangeSettingRequest::KIND => change(cluster, group, decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

fn list(
    cluster: &Cluster,
    state: &MetaState,
    request: &pb::ListSettingsRequest,
) -> Result<Action, CallError> {
    let names = match request.name.as_str() {
        "" => {
            let names = BACKUP_SETTINGS.iter().map(Setting::name).chain(SETTINGS.iter().map(Setting::name));
            names.chain([S3_OPEN_SECRETS.name()]).collect()
        }
        name => vec![name],
    };
    let settings = names.into_iter().map(|name| status(cluster, state, name)).collect::<Result<_, _>>()?;
    respond(&pb::ListSettingsReply { settings })
}

fn change(cluster: &Cluster, group: &Group, request: pb::ChangeSettingRequest) -> Result<Action, CallError> {
    require_version(group.state(), FormatVersion::ADMINISTRATION, "settings")?;
    let (name, value) = match Setting::among(BACKUP_SETTINGS, &request.name) {
        Ok(setting) => stored(setting, BackupPolicy::default(), request.value)?,
        Err(_) if is_about_s3(&request.name) => {
            stored(&S3_OPEN_SECRETS, S3_OPEN_SECRETS_DEFAULT, request.value)?
        }
        Err(_) => stored(
            Setting::named(&request.name).map_err(refused)?,
            cluster.config.repair.tuning,
            request.value,
        )?,
    };
    let command = Box::new(Command::from(ClusterCommand::SetValue { name: name.into(), value }));
    Ok(Action::Propose { cell: group.cell(), request: None, command, context: Context::Setting(name) })
}

fn is_about_s3(name: &str) -> bool {
    Setting::among(&[S3_OPEN_SECRETS], name).is_ok()
}

/// Returns the name and the value to store, in its canonical form. `None`, as argument or as result, stands for the
/// default.
fn stored<T: Copy>(
    setting: &Setting<T>,
    defaults: T,
    value: Option<String>,
) -> Result<(&'static str, Option<String>), CallError> {
    let mut values = defaults;
    if let Some(value) = value {
        setting.set(&mut values, &value).map_err(refused)?;
    }
    Ok((setting.name(), Some(setting.get(values)).filter(|value| *value != setting.get(defaults))))
}

/// Returns the current status of a setting.
pub(crate) fn status(
    cluster: &Cluster,
    state: &MetaState,
    name: &str,
) -> Result<pb::SettingStatus, CallError> {
    let defaults = cluster.config.repair.tuning;
    Ok(match Setting::among(BACKUP_SETTINGS, name) {
        Ok(setting) => describe(setting, state.backup_policy(), BackupPolicy::default()),
        Err(_) if is_about_s3(name) => {
            describe(&S3_OPEN_SECRETS, state.access().has_open_s3_secrets(), S3_OPEN_SECRETS_DEFAULT)
        }
        Err(_) => describe(Setting::named(name).map_err(refused)?, state.tuning(defaults), defaults),
    })
}

fn describe<T>(setting: &Setting<T>, values: T, defaults: T) -> pb::SettingStatus {
    pb::SettingStatus {
        name: setting.name.into(),
        value: setting.get(values),
        default_value: setting.get(defaults),
        unit: setting.unit().into(),
        meaning: setting.meaning.into(),
    }
}

fn refused(error: SettingError) -> CallError {
    CallError::Rejected { message: error.to_string() }
}

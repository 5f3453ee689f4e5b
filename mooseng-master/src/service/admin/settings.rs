//! Requests for the cluster-wide settings that an administrator changes at run time.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ClusterCommand, Command, MetaState};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::tuning::SETTINGS;
use mooseng_types::{FormatVersion, Setting, SettingError, Tuning};

use crate::group::Group;
use crate::service::cluster::Cluster;
use crate::service::dispatch::{Action, Context, decode, rejected, require_version, respond};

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

fn list(cluster: &Cluster, state: &MetaState, it: &pb::ListSettingsRequest) -> Result<Action, CallError> {
    let status = |setting| status(cluster, state, setting);
    let settings = match it.name.as_str() {
        "" => SETTINGS.iter().map(status).collect(),
        name => vec![status(Setting::named(name).map_err(refused)?)],
    };
    respond(&pb::ListSettingsReply { settings })
}

fn change(cluster: &Cluster, group: &Group, it: pb::ChangeSettingRequest) -> Result<Action, CallError> {
    require_version(group.state(), FormatVersion::ADMINISTRATION, "settings")?;
    let setting = Setting::named(&it.name).map_err(refused)?;
    let defaults = cluster.config.repair.tuning;
    let mut tuning = defaults;
    if let Some(value) = &it.value {
        setting.set(&mut tuning, value).map_err(refused)?;
    }
    // Store the value in its canonical form, or nothing if it equals the default.
    let value = Some(setting.get(tuning)).filter(|value| *value != setting.get(defaults));
    let command = Box::new(Command::from(ClusterCommand::SetValue { name: setting.name().into(), value }));
    Ok(Action::Propose { cell: group.cell(), request: None, command, context: Context::Setting(setting) })
}

/// Returns the current status of a setting.
pub(crate) fn status(cluster: &Cluster, state: &MetaState, setting: &Setting) -> pb::SettingStatus {
    let defaults: Tuning = cluster.config.repair.tuning;
    pb::SettingStatus {
        name: setting.name.into(),
        value: setting.get(state.tuning(defaults)),
        default_value: setting.get(defaults),
        unit: setting.unit().into(),
        meaning: setting.meaning.into(),
    }
}

fn refused(error: SettingError) -> CallError {
    CallError::Rejected { message: error.to_string() }
}

//! The tabs about the cluster as a whole, whose sizes the masters limit: classes, backups, exports, gateways and versions.

use anyhow::Result;
use mooseng_master::backup::stored::Survey;
use mooseng_protocol::pb;
use serde_json::{Value, json};

use crate::admin::{self, BackupNodes, Cells};
use crate::command::backup::Backup;
use crate::command::class::view::Class;
use crate::command::export::directory::{self, Lookup, State};
use crate::command::{export, s3};
use crate::overview::Overview;

pub(super) fn classes(cells: &Cells) -> Result<Value> {
    let mut classes = admin::call_recent(&cells.chosen(), &pb::ListClassesRequest::default())?.classes;
    classes.sort_by_cached_key(|listed| listed.class.as_ref().map(|class| class.name.clone()));
    Ok(json!({ "classes": classes.into_iter().map(Class::from).collect::<Vec<_>>() }))
}

/// Asks the chunkservers that are up for their backups. Without a leader, it asks all of them.
pub(super) fn backups(cells: &Cells, overview: &Overview, notes: &mut Vec<String>) -> Value {
    let servers = &overview.cluster.servers;
    let asked = servers.iter().filter(|server| server.state == "up" || overview.leader.is_none());
    let survey = Survey::of(
        &BackupNodes(&cells.chosen()),
        &asked.map(|server| server.address.clone()).collect::<Vec<_>>(),
    );
    let silent = servers.len().saturating_sub(survey.replies.len());
    if silent > 0 {
        notes.push(format!("{silent} of the chunkservers did not reply, and may have further copies"));
    }
    let name = |address: String| {
        servers.iter().find(|server| server.address == address).map_or(address, |server| server.name.clone())
    };
    let mut backups = Vec::new();
    for backup in survey.backups(None) {
        match &backup.header {
            Some(header) => backups.push(Backup::new(
                header,
                backup.length_bytes,
                backup.servers.into_iter().map(name).collect(),
            )),
            None => notes.push(format!("backup {} is damaged", backup.id)),
        }
    }
    json!({ "backups": backups })
}

pub(super) fn exports(cells: &Cells, notes: &mut Vec<String>) -> Result<Value> {
    let (exports, is_revoked) = export::list::fetch(&cells.chosen())?;
    let mut rows = Vec::new();
    // A cell whose lookup has failed is not asked again.
    let mut silent = Vec::new();
    for export in &exports {
        let mut row = serde_json::to_value(export::view::View::from(export))?;
        row["state"] = match (!silent.contains(&export.cell)).then(|| directory::look_up(cells, export)) {
            Some(Ok(Lookup::Known(State::InPlace))) => "active",
            Some(Ok(Lookup::Known(State::Gone))) => "gone",
            Some(Ok(_)) => "displaced",
            Some(Err(error)) => {
                notes.push(format!(
                    "the directories in cell {} were not checked: {error:#}",
                    export.cell.raw()
                ));
                silent.push(export.cell);
                "unknown"
            }
            None => "unknown",
        }
        .into();
        rows.push(row);
    }
    Ok(json!({ "client_key": if is_revoked { "revoked" } else { "active" }, "exports": rows }))
}

pub(super) fn gateways(cells: &Cells, overview: &Overview) -> Result<Value> {
    let keys = admin::call_recent(&cells.chosen(), &pb::ListS3KeysRequest {})?.keys;
    // The masters leave the secrets out too.
    let keys = keys.into_iter().map(|key| s3::Key::from(pb::S3Key { secret: String::new(), ..key }));
    Ok(json!({ "gateways": overview.gateways, "keys": keys.collect::<Vec<_>>() }))
}

pub(super) fn versions(overview: &Overview) -> Value {
    json!({ "versions": overview.versions, "format_version": overview.cluster.level })
}

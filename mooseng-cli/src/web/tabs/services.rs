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
    classes.sort_by_cached_key(|it| it.class.as_ref().map(|class| class.name.clone()));
    Ok(json!({ "classes": classes.into_iter().map(Class::from).collect::<Vec<_>>() }))
}

/// Asks the chunkservers that are up, which works without a leader.
pub(super) fn backups(cells: &Cells, overview: &Overview, notes: &mut Vec<String>) -> Value {
    let servers = &overview.cluster.servers;
    let asked = servers.iter().filter(|it| it.state == "up" || overview.leader.is_none());
    let survey =
        Survey::of(&BackupNodes(&cells.chosen()), &asked.map(|it| it.address.clone()).collect::<Vec<_>>());
    let silent = servers.len().saturating_sub(survey.replies.len());
    if silent > 0 {
        notes.push(format!("{silent} of the chunkservers did not reply, and may have further copies"));
    }
    let name = |address: String| {
        servers.iter().find(|it| it.address == address).map_or(address, |it| it.name.clone())
    };
    let mut backups = Vec::new();
    for it in survey.backups(None) {
        match &it.header {
            Some(header) => {
                backups.push(Backup::new(header, it.length_bytes, it.servers.into_iter().map(name).collect()))
            }
            None => notes.push(format!("backup {} is damaged", it.id)),
        }
    }
    json!({ "backups": backups })
}

pub(super) fn exports(cells: &Cells, notes: &mut Vec<String>) -> Result<Value> {
    let (exports, is_revoked) = export::list::fetch(&cells.chosen())?;
    let mut rows = Vec::new();
    let mut silent = Vec::new();
    for it in &exports {
        let mut row = serde_json::to_value(export::view::View::from(it))?;
        row["state"] = match (!silent.contains(&it.cell)).then(|| directory::look_up(cells, it)) {
            Some(Ok(Lookup::Known(State::InPlace))) => "active",
            Some(Ok(Lookup::Known(State::Gone))) => "gone",
            Some(Ok(_)) => "displaced",
            Some(Err(error)) => {
                notes.push(format!("the directories in cell {} were not checked: {error:#}", it.cell.raw()));
                silent.push(it.cell);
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
    let keys = keys.into_iter().map(|it| s3::Key::from(pb::S3Key { secret: String::new(), ..it }));
    Ok(json!({ "gateways": overview.gateways, "keys": keys.collect::<Vec<_>>() }))
}

pub(super) fn versions(overview: &Overview) -> Value {
    json!({ "versions": overview.versions, "format_version": overview.cluster.level })
}

//! `mooseng export list`.

use clap::Args;
use mooseng_protocol::pb;
use mooseng_types::Export;
use mooseng_types::export::CLIENT_KEY_NAME;
use serde::Serialize;

use super::directory::{self, State};
use super::view::{self, View};
use crate::admin::{self, Cells, Masters};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Listing {
    /// `active` or `revoked`.
    client_key: &'static str,
    exports: Vec<Listed>,
}

#[derive(Serialize)]
struct Listed {
    #[serde(flatten)]
    export: View,
    /// `active`, `moved`, `in_trash`, `gone`, or `unknown` while its cell does not reply.
    state: &'static str,
    moved_to: Option<String>,
}

/// Returns the exports by name, and whether the client key is revoked.
pub(crate) fn fetch(masters: &Masters) -> anyhow::Result<(Vec<Export>, bool)> {
    let reply = admin::call_leader(masters, &pb::ListExportsRequest {})?;
    let mut exports = reply.exports.iter().map(Export::try_from).collect::<Result<Vec<_>, _>>()?;
    exports.sort_by(|a, b| a.name.cmp(&b.name));
    Ok((exports, reply.client_key_revoked))
}

pub(super) fn run(masters: &Masters, args: &ListArgs) -> anyhow::Result<()> {
    let (exports, is_revoked) = fetch(masters)?;
    let cells = Cells::of(masters)?;
    let client_key = if is_revoked { "revoked" } else { "active" };
    let mut listing = Listing { client_key, exports: Vec::new() };
    let mut rows = vec![
        [CLIENT_KEY_NAME, "/", "writable", "none", "any address", client_key].map(String::from).to_vec(),
    ];
    // After one failure in a cell, its other exports are not checked, and show as unknown.
    let mut failed_cells = Vec::new();
    for export in &exports {
        let mut found = None;
        if !failed_cells.contains(&export.cell) {
            match directory::state(&cells, export) {
                Ok(state) => found = Some(state),
                Err(error) => {
                    output::error(&error.context(format!("check the directory of {}", export.name)));
                    failed_cells.push(export.cell);
                }
            }
        }
        let (state, shown) = match &found {
            Some(State::InPlace) => ("active", "active".into()),
            Some(State::Moved(path)) => ("moved", format!("active, now at {}", view::path(path))),
            Some(State::InTrash) => ("in_trash", "its directory is in the trash".into()),
            Some(State::Gone) => ("gone", "its directory is gone".into()),
            None => ("unknown", "unknown".into()),
        };
        let moved_to =
            if let Some(State::Moved(path)) = &found { Some(output::raw_name(path)) } else { None };
        rows.push([view::row(export), vec![shown]].concat());
        listing.exports.push(Listed { export: export.into(), state, moved_to });
    }
    if args.json {
        return output::json(&listing);
    }
    output::table(&[&view::HEAD[..], &["STATE"]].concat(), &rows);
    Ok(())
}

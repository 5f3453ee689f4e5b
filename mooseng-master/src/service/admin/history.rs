//! Lists the recent changes to names and permissions (docs/design/history.md).

use std::time::Duration;

use mooseng_meta::View;
use mooseng_meta::history::{Action as Done, Permissions, Position};
use mooseng_meta::query::history::{Change, Query};
use mooseng_protocol::schema::{self, HistoryAction};
use mooseng_protocol::status::CallError;
use mooseng_types::{InodeId, TimeNs};

use crate::group::Group;
use crate::service::action::{Action, respond};
use crate::service::cells::CellState;
use crate::service::decoding::at_most;
use crate::service::reply_parts::author;

/// The longest path that selects changes.
const PATH_MAX: usize = 4096;

/// Returns a page of the history. For a client of an export, `view` limits it to that export's tree.
pub(crate) fn list(
    cell: &mut CellState,
    group: &Group,
    now: Duration,
    request: &schema::ListHistoryRequest,
    view: Option<&View<'_>>,
) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    at_most(request.path.len(), PATH_MAX, "path")?;
    let root = view.map_or(group.cell().root(), |view| view.confinement().root);
    let top = if request.directory == 0 { root } else { InodeId::from_raw(request.directory) };
    if let Some(view) = view {
        view.check_list(top)?;
    }
    let from = request.from.map(|schema::HistoryCursor { epoch, index, ordinal }| Position {
        epoch,
        index,
        ordinal,
    });
    let query = Query { top, path: &request.path, from, since: TimeNs::from_raw(request.since_ns), view };
    let page = group.state().history(&query, &mut cell.recent.found);
    let Position { epoch, index, ordinal } = page.next;
    respond(&schema::ListHistoryReply {
        changes: page.changes.into_iter().map(change).collect(),
        next: Some(schema::HistoryCursor { epoch, index, ordinal }),
        has_more: page.has_more,
        gap_until_ns: page.gap_until.map(TimeNs::raw),
    })
}

fn change(given: Change) -> schema::HistoryChange {
    let permissions = |Permissions { mode, uid, gid }| schema::Permissions { mode: mode.into(), uid, gid };
    let (action, values) = match given.action {
        Done::Create => (HistoryAction::Create, None),
        Done::Link => (HistoryAction::Link, None),
        Done::Restore => (HistoryAction::Restore, None),
        Done::Remove => (HistoryAction::Remove, None),
        Done::Replace => (HistoryAction::Replace, None),
        Done::Rename => (HistoryAction::Rename, None),
        Done::SetPermissions(old, new) => {
            (HistoryAction::Permissions, Some((permissions(old), permissions(new))))
        }
        Done::SetAcl => (HistoryAction::Acl, None),
        Done::SetFlags => (HistoryAction::Flags, None),
    };
    let (before, after) = values.unzip();
    schema::HistoryChange {
        time_ns: given.time.raw(),
        author: Some(author(&given.author)),
        inode: given.object.raw(),
        kind: given.kind.raw().into(),
        action: action.into(),
        path: given.path.unwrap_or_default().into(),
        new_path: given.new_path.unwrap_or_default().into(),
        before,
        after,
    }
}

//! Says what a slow request is waiting for.

use std::time::Duration;

use mooseng_meta::Member;
use mooseng_types::SessionId;

use super::cells::CellState;
use super::pending::PendingProposals;
use super::trace::SlowRequest;
use crate::group::Group;
use crate::registry::sessions::display_name;
use crate::write_lease::NO_SESSION;

/// The most sessions that a warning names.
const NAMED_MAX: usize = 3;

fn name_sessions(group: &Group, sessions: impl IntoIterator<Item = SessionId>) -> String {
    let rows = group.state().session_table().sessions();
    let name = |session: SessionId| {
        let name = rows.iter().find(|row| row.session == session).map_or("", |row| display_name(&row.name));
        format!("session {} ({name})", session.raw())
    };
    let names: Vec<_> = sessions.into_iter().take(NAMED_MAX).map(name).collect();
    if names.is_empty() { "a session that has just answered or timed out".into() } else { names.join(", ") }
}

/// Says what keeps a group from completing its proposals.
fn describe_log(group: &Group) -> String {
    let node = group.node();
    let lags = |member: &&Member| member.voter && node.matched(member.id) < node.last_index();
    let lagging: Vec<_> =
        group.members().members.iter().filter(lags).map(|member| member.name.as_str()).collect();
    if !group.leads() || node.is_handing_over() {
        "a change of the leader".into()
    } else if group.has_unapplied() {
        "this master to apply earlier entries".into()
    } else if lagging.is_empty() || node.commit_index() == node.last_index() {
        format!("the log of {}", group.config().name)
    } else {
        format!("the log of {}", lagging.join(", "))
    }
}

impl SlowRequest {
    /// Says what or whom the request is waiting for.
    pub(super) fn cause(
        &self,
        group: &Group,
        cell: &CellState,
        pending: &PendingProposals,
        now: Duration,
    ) -> String {
        let conn = self.conn;
        let request = self.header.request;
        if let Some(waits) = cell.waiters.requests.waits_of(conn, request) {
            return format!("write-back by {}", name_sessions(group, cell.leases.blockers(waits, now)));
        }
        if let Some(waits) = cell.waiters.replies.waits_of(conn, request) {
            return format!(
                "cache invalidation by {}",
                name_sessions(group, cell.leases.blockers(waits, now))
            );
        }
        let parked = cell
            .parked
            .requests
            .iter()
            .find(|waiting| pending.is_request(waiting.proposal.ticket, conn, request));
        match parked.map(|parked| parked.lease) {
            Some(lease) if lease.holder == NO_SESSION => {
                format!("a snapshot or the repair of a chunk of inode {}", lease.inode.raw())
            }
            Some(lease) => format!(
                "the write lease of {} on inode {}",
                name_sessions(group, [lease.holder]),
                lease.inode.raw()
            ),
            None => describe_log(group),
        }
    }
}

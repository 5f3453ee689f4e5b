//! Queries the clients' sessions and the event log.

use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::SessionId;
use serde::Serialize;

use super::{Masters, call_leader};

/// A client's session.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Session {
    pub(crate) id: u64,
    /// A mount has one session in each cell that it uses.
    pub(crate) cell: u16,
    /// The host and mount point, as the client states them.
    pub(crate) name: String,
    /// Its IP address; empty if it has not contacted this leader.
    pub(crate) address: String,
    pub(crate) region: String,
    /// active, disconnected or lapsed.
    pub(crate) state: String,
    pub(crate) idle_ms: u64,
    /// The rate of its requests to the leader; `None` if the leader runs an earlier release.
    pub(crate) operations_per_s: Option<f64>,
    /// `None` until it has reported them to this leader.
    pub(crate) open_files: Option<u64>,
    pub(crate) read_leases: u64,
    pub(crate) delegations: u64,
    pub(crate) write_leases: u64,
    /// Write-back failures of the last hour that no program was notified of.
    pub(crate) recent_losses: u64,
    #[serde(skip)]
    pub(crate) traffic: Option<pb::Traffic>,
    /// The id of its certificate; empty if it has none or is not connected.
    #[serde(skip)]
    pub(crate) certificate: String,
}

/// A file that a session has open or is writing.
#[derive(Debug, Serialize)]
pub(crate) struct SessionFile {
    pub(crate) inode: u64,
    /// Whether the session holds a write lease in it.
    pub(crate) writing: bool,
    #[serde(flatten)]
    pub(crate) names: super::names::File,
}

/// An entry of the event log.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Event {
    pub(crate) number: u64,
    pub(crate) time_ns: i64,
    pub(crate) kind: String,
    pub(crate) subject: String,
    pub(crate) message: String,
    /// Who requested it; empty if the leader observed it.
    pub(crate) actor: String,
}

impl From<schema::SessionStatus> for Session {
    fn from(status: schema::SessionStatus) -> Self {
        Self {
            certificate: super::security::hex(&status.certificate),
            id: status.session,
            cell: SessionId::from_raw(status.session).cell().raw(),
            name: status.name,
            address: status.address,
            region: status.region,
            state: status.state,
            idle_ms: status.idle_ms,
            operations_per_s: status.operations_per_s.map(|rate| (rate * 10.0).round() / 10.0),
            open_files: status.open_files,
            read_leases: status.read_leases,
            delegations: status.delegations,
            write_leases: status.write_leases,
            recent_losses: status.recent_losses,
            traffic: status.traffic,
        }
    }
}

impl From<pb::ClusterEvent> for Event {
    fn from(pb::ClusterEvent { number, time_ns, kind, subject, message, actor }: pb::ClusterEvent) -> Self {
        Self { number, time_ns, kind, subject, message, actor }
    }
}

/// Calls the leader with a request that masters of earlier releases do not know. Their refusal becomes the advice to
/// upgrade them.
pub(crate) fn call_recent<R: Rpc>(masters: &Masters, request: &R) -> anyhow::Result<R::Reply> {
    call_leader(masters, request).map_err(|error| {
        // Those releases answer an unknown request with `Forbidden`. If this release allows the caller's role to send
        // the request, the role is not the cause.
        match error.downcast_ref() {
            Some(mooseng_admin::Error::Call(CallError::Forbidden { role, .. }))
                if R::SENDERS.contains(role) =>
            {
                anyhow::anyhow!("the masters are of an earlier release that lacks this command: upgrade them")
            }
            _ => error,
        }
    })
}

/// Returns all sessions, in ascending order.
pub(crate) fn sessions(masters: &Masters) -> anyhow::Result<Vec<Session>> {
    let mut all: Vec<Session> = Vec::new();
    loop {
        let after = all.last().map_or(0, |last| last.id);
        let page = call_recent(masters, &schema::ListSessionsRequest { after, only: 0 })?;
        let is_last = page.end || page.sessions.last().is_none_or(|last| last.session <= after);
        all.extend(page.sessions.into_iter().map(Session::from));
        if is_last {
            return Ok(all);
        }
    }
}

/// Returns one session and its files. Finding their paths takes a scan of all names.
pub(crate) fn session(masters: &Masters, id: u64) -> anyhow::Result<(Session, Vec<SessionFile>)> {
    let page = call_recent(masters, &schema::ListSessionsRequest { after: 0, only: id })?;
    let Some(found) = page.sessions.into_iter().find(|session| session.session == id) else {
        anyhow::bail!("there is no session {id}: see mooseng session list");
    };
    let names =
        super::names::find_names(masters, found.open_inodes.iter().chain(&found.written_inodes).copied())?;
    let file = |(inode, names)| SessionFile { inode, writing: found.written_inodes.contains(&inode), names };
    let files = names.into_iter().map(file).collect();
    Ok((found.into(), files))
}

/// Returns a page of the events after this number. With `allow_stale`, the first master that replies is used.
pub(crate) fn event_page(
    masters: &Masters,
    after: u64,
    allow_stale: bool,
) -> anyhow::Result<pb::ListEventsReply> {
    call_recent(masters, &pb::ListEventsRequest { after: Some(after), limit: 0, allow_stale })
}

//! Serves the requests about rate limits, and tells clients their shares (docs/design/rate-limits.md).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::rate_limit::{RATE_LIMITS_MAX, RateChange, RateLimits, Rates, Subject};
use mooseng_meta::{ExportCommand, MetaState};
use mooseng_protocol::limits::CLIENT_NAME_MAX;
use mooseng_protocol::rate_limit::{Resource, WHOLE_CLIENT, canonical_client, selectors};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{s3, schema};
use mooseng_types::{Export, ExportId, FormatVersion, FsError, SessionId};
use prost::Message as _;

use super::action::{Action, Context, respond};
use super::admin::exports::{not_applied, propose};
use super::cells::CellState;
use super::cluster::Cluster;
use super::decoding::{decode, rejected, require_version};
use super::overview::Overview;
use super::rate_shares::Member;
use crate::group::Group;
use crate::registry::sessions::{ClientId, RateUse, display_name, export_of};

pub(super) fn dispatch(
    view: Overview<'_>,
    root: &Group,
    now: Duration,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    root.must_serve_reads(now)?;
    let state = root.state();
    if kind == schema::SetRateLimitRequest::KIND {
        return set(state, &decode(body)?);
    }
    let limits = state.access().rate_limits();
    let clients = match view.cells.led(root.cell()) {
        Some(cell) if !limits.is_empty() => limited_clients(view.cluster, state, cell, &limits),
        _ => Vec::new(),
    };
    let limits = limits.iter().map(|(subject, rates)| shown(state, subject, *rates)).collect();
    respond(&schema::ListRateLimitsReply { limits, clients })
}

fn set(state: &MetaState, request: &schema::SetRateLimitRequest) -> Result<Action, CallError> {
    require_version(state, FormatVersion::SITES, "rate limits")?;
    let change = RateChange {
        subject: subject(state, request)?,
        rates: [request.read_bytes_per_s, request.written_bytes_per_s, request.requests_per_s],
    };
    let limits = state.access().rate_limits();
    let before = limits.get(&change.subject).copied();
    let after = change.applied_to(&limits);
    let is_change = before.unwrap_or_default() != after;
    if is_change && before.is_none() && limits.len() >= RATE_LIMITS_MAX {
        return rejected(format!("a cluster has at most {RATE_LIMITS_MAX} rate limits: remove some first"));
    }
    let reply = schema::SetRateLimitReply {
        limit: Some(shown(state, &change.subject, after)),
        before: before.map(|rates| shown(state, &change.subject, rates)),
    };
    if request.dry_run || !is_change {
        return respond(&reply);
    }
    Ok(propose(ExportCommand::SetRateLimit(Box::new(change)), Context::Prepared(reply.encode_to_vec())))
}

fn subject(state: &MetaState, request: &schema::SetRateLimitRequest) -> Result<Subject, CallError> {
    let client = canonical_client(&request.client);
    let export = request.export.trim();
    if client.is_empty() == export.is_empty() {
        return rejected("a rate limit names either a client or an export".into());
    }
    if client.len() > CLIENT_NAME_MAX || client.contains(char::is_control) {
        return rejected(format!(
            "a client's name has at most {CLIENT_NAME_MAX} bytes, and no control characters: see `mooseng session list`"
        ));
    }
    if export.is_empty() {
        return Ok(Subject::Client(client));
    }
    Export::check_name(export).or_else(|error| rejected(error.to_string()))?;
    let found =
        state.access().export_by_name(export).ok_or_else(|| not_applied(FsError::NotFound, export))?;
    Ok(Subject::Export(found.id))
}

fn shown(root: &MetaState, subject: &Subject, rates: Rates) -> schema::RateLimit {
    let [read_bytes_per_s, written_bytes_per_s, requests_per_s] = rates;
    let mut limit =
        schema::RateLimit { read_bytes_per_s, written_bytes_per_s, requests_per_s, ..Default::default() };
    match subject {
        Subject::Client(name) => limit.client.clone_from(name),
        Subject::Export(id) => {
            limit.export =
                root.access().export_by_id(*id).map(|export| export.name.clone()).unwrap_or_default();
        }
    }
    limit
}

/// Describes a change for the event log, as its subject and message.
pub(super) fn describe(root: &MetaState, change: &RateChange) -> (String, String) {
    let rates = change.applied_to(&root.access().rate_limits());
    let limit = shown(root, &change.subject, rates);
    let (kind, name) = match change.subject {
        Subject::Client(_) => ("client", limit.client),
        Subject::Export(_) => ("export", limit.export),
    };
    let mut parts = Vec::new();
    for (rate, unit) in rates.into_iter().zip(["bytes read", "bytes written", "requests"]) {
        if rate > 0 {
            parts.push(format!("{rate} {unit}"));
        }
    }
    let message = if parts.is_empty() {
        format!("the rate limit of {kind} {name} was removed")
    } else {
        format!("{kind} {name} was limited to {} per second", parts.join(", "))
    };
    (name, message)
}

/// The properties of a session's client by which a limit can select it.
#[derive(Debug)]
struct Identity<'a> {
    /// The session's stored name.
    name: &'a str,
    client: ClientId,
    address: Option<IpAddr>,
}

impl Identity<'_> {
    /// Returns the subjects whose limits apply to all that the client does, the narrowest first.
    fn subjects(&self) -> Vec<Subject> {
        let names = selectors(display_name(self.name), self.address).into_iter().map(Subject::Client);
        names.chain(export_of(&self.client).map(Subject::Export)).collect()
    }

    fn is_gateway(&self) -> bool {
        s3::is_gateway_session(self.name) && export_of(&self.client).is_none()
    }
}

/// Records and answers the report in a keep-alive. `state` is that of the session's cell.
pub(super) fn shares(
    root: &MetaState,
    state: &MetaState,
    cell: &mut CellState,
    session: SessionId,
    address: Option<IpAddr>,
    report: &schema::RateReport,
    now: Duration,
) -> Vec<schema::ClientRates> {
    cell.sessions.set_rate_use(session, rate_use(report));
    cell.shares.follow(root.policy_version(), || root.access().rate_limits());
    if !report.wants_shares || cell.shares.is_empty() {
        return Vec::new();
    }
    let Some(name) = state.session_table().session_name(session) else { return Vec::new() };
    let Some(client) = cell.sessions.client(session) else { return Vec::new() };
    let identity = Identity { name: &name, client, address };
    let member = Member {
        session,
        subjects: identity.subjects(),
        is_gateway: identity.is_gateway(),
        demands: &report.demands,
    };
    cell.shares.divide(&member, now)
}

/// Returns the connected clients to which limits apply.
fn limited_clients(
    cluster: &Cluster,
    root: &MetaState,
    cell: &CellState,
    limits: &RateLimits,
) -> Vec<schema::LimitedClient> {
    let indexes: BTreeMap<&Subject, u32> = limits.keys().zip(0..).collect();
    let mut clients = Vec::new();
    for row in root.session_table().sessions() {
        let Some(conn) = cell.sessions.conn(row.session) else { continue };
        let report = cell.sessions.rate_use(row.session);
        let identity =
            Identity { name: &row.name, client: row.client, address: cluster.versions.address(conn) };
        let mut subjects = identity.subjects();
        // An S3 gateway works for several exports, so the limits of those that it reports using apply too.
        if let Some(report) = report
            && identity.is_gateway()
        {
            subjects.extend(report.exports.iter().copied().map(Subject::Export));
        }
        let applied: Vec<u32> = subjects.iter().filter_map(|subject| indexes.get(subject).copied()).collect();
        if !applied.is_empty() {
            clients.push(schema::LimitedClient {
                session: row.session.raw(),
                name: display_name(&row.name).into(),
                limits: applied,
                is_throttled: report.is_some_and(|report| report.is_throttled),
                ignores_limits: report.is_none(),
            });
        }
    }
    clients
}

fn rate_use(report: &schema::RateReport) -> RateUse {
    let mut exports = Vec::new();
    for demand in &report.demands {
        let is_used = Resource::ALL.into_iter().any(|resource| demand.get(resource) > 0.0);
        if is_used && demand.export != WHOLE_CLIENT {
            exports.push(ExportId::from_raw(demand.export));
        }
    }
    RateUse { is_throttled: report.is_throttled, exports }
}

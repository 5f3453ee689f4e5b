//! Reports chunkserver utilization and the effect of balancing.

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::ServerId;

use crate::group::{Group, Now};
use crate::repair::{Fill, Fills};
use crate::service::action::{Action, respond};
use crate::service::overview::{Overview, led};

/// Returns the current utilization, and the projected one for the requested threshold.
pub(crate) fn status(
    view: Overview<'_>,
    group: &Group,
    now: Now,
    request: &pb::BalanceStatusRequest,
) -> Result<Action, CallError> {
    let tuning = group.state().tuning(view.cluster.config.repair.tuning);
    // 0 asks for the configured threshold.
    let percent = if request.percent == 0 { tuning.balance_percent } else { request.percent.min(100) };
    let mut reply = pb::BalanceStatusReply { on: tuning.balance, percent, ..Default::default() };
    let cell = led(view, group, now.mono)?;
    reply.under_way = cell.ledger.transfers.len() as u64;
    reply.waits = !cell.ledger.is_complete();
    let fills = Fills::of(group.state(), &view.cluster.registry, &cell.ledger.availabilities);
    let after = fills.balanced(percent);
    let status = |((server, current), (_, after)): ((ServerId, Fill), (_, Fill))| {
        let name = view.cluster.registry.get(server).map(|known| known.name.clone()).unwrap_or_default();
        let used_bytes = current.used_bytes;
        let total_bytes = current.total_bytes;
        pb::ServerFill {
            server: server.raw(),
            name,
            used_bytes,
            total_bytes,
            used_after_bytes: after.used_bytes,
        }
    };
    reply.servers = fills.iter().zip(after.iter()).map(status).collect();
    respond(&reply)
}

//! Connections bound to a cell: the Hello that binds one, and redirects from masters that do not host its cell.

use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::greet;
use mooseng_types::{CellId, FormatVersions, MasterId};

use super::cluster::Cluster;
use super::decoding::rejected;
use super::outbox::Outbox;
use super::reply_parts;
use crate::conn::ConnId;
use crate::group::{Acknowledged, Group, Groups};
use crate::wire::read_cell;

/// Handles the Hello of an authenticated node. Returns this master's description, or the reason why the two are
/// incompatible, in which case the connection is unusable.
pub(super) fn welcome(
    cluster: &mut Cluster,
    out: &mut Outbox,
    groups: &mut Groups,
    now: Duration,
    conn: ConnId,
    hello: &pb::Hello,
) -> Result<pb::HelloReply, CallError> {
    let root = groups.root();
    let own = pb::HelloReply::new(&root.config().name, cluster.config.cluster, root.config().levels);
    let own = pb::HelloReply { level: root.state().format_version().raw().into(), ..own };
    greet(hello, &own)?;
    let cell = read_cell(hello.cell)?;
    let is_master = hello.role() == pb::Role::Master;
    must_exist(groups, cell, now)?;
    // A caller with a later epoch claims that a forced recovery has replaced this master's group. It is turned away,
    // unless it is a master.
    if let Some(group) = groups.get_mut(cell)
        && group.membership_handler().is_of_an_earlier_epoch(hello.epoch)
        && !is_master
    {
        let message = format!("this master's group has epoch {}, not {}", group.members().epoch, hello.epoch);
        return Err(CallError::Rejected { message });
    }
    let id = MasterId::from_raw(hello.node_id);
    // Invalid format versions were refused above.
    if let Some(levels) = FormatVersions::from_wire(hello.level_lowest, hello.level_highest) {
        cluster.versions.connected(conn, &hello.name, is_master.then_some(id), levels);
        cluster.versions.set_region(conn, &hello.region);
        cluster.versions.set_origin(conn, &hello.version, &hello.host);
    }
    out.bind(conn, cell, hello.wants_index);
    let acknowledged = |group: &Group| {
        if !is_master {
            return None;
        }
        let Acknowledged { index, term, epoch } = group.acknowledged_by(id)?;
        Some(pb::Acknowledged { index, term, epoch, cell: group.cell().raw().into() })
    };
    let root = groups.root();
    let (leader, epoch, regions) = match hosted(groups, cell) {
        Some(group) => {
            (group.leader_address(), group.members().epoch, reply_parts::region_map_for(root, group))
        }
        // This master only redirects, so it does not dispute the caller's epoch.
        None => (reported_leader(groups, cell, now), hello.epoch, reply_parts::region_map(root)),
    };
    Ok(pb::HelloReply {
        leader_address: leader.unwrap_or_default(),
        epoch,
        acknowledged: acknowledged(root),
        master_number: root.config().id.number(),
        acknowledged_cells: groups.others().filter_map(acknowledged).collect(),
        region: root.config().region.clone(),
        regions,
        ..own
    })
}

/// Fails unless this master hosts the cell of a connection. The error names a master that does, if there is one.
pub(super) fn must_host(
    groups: &Groups,
    cell: CellId,
    entropy: &dyn Entropy,
    now: Duration,
) -> Result<(), CallError> {
    must_exist(groups, cell, now)?;
    if hosted(groups, cell).is_some() {
        return Ok(());
    }
    let any_member = || {
        let root = groups.root().members();
        let own = groups.root().config().id.number();
        let numbers = members_of(groups, cell).into_iter().filter(|number| *number != own);
        let members: Vec<_> = numbers.filter_map(|number| root.by_number(number)).collect();
        // A fixed choice could send every retry to a master that is down. Without other members there is no remainder.
        let choice = entropy.next_u64().checked_rem(members.len() as u64)?;
        Some(members[choice as usize].address.clone())
    };
    Err(CallError::NotLeader { leader: reported_leader(groups, cell, now).or_else(any_member) })
}

/// Returns the group of a cell, if this master is one of its members.
fn hosted(groups: &Groups, cell: CellId) -> Option<&Group> {
    let is_member = |group: &&Group| !group.is_removed() && !group.members().members.is_empty();
    groups
        .get(cell)
        .filter(|group| cell == CellId::ROOT || (is_member(group) && !groups.root().awaits_move()))
}

/// Fails unless a cell is known to exist. The error is final only if the cell was removed or the local map is current.
pub(super) fn must_exist(groups: &Groups, cell: CellId, now: Duration) -> Result<(), CallError> {
    if cell == CellId::ROOT {
        return Ok(());
    }
    let map = groups.root().state().cell_map();
    if map.was_removed(cell) {
        return rejected(format!("{cell} was removed: see mooseng cell list"));
    }
    if map.cell(cell).is_some() || groups.get(cell).is_some() || groups.reports().fresh(cell, now).is_some() {
        return Ok(());
    }
    if groups.root().must_serve_reads(now).is_ok() {
        return rejected(format!("there is no {cell}: see mooseng cell list"));
    }
    let message = format!("{cell} is not in this master's copy of the cell map, which may lag");
    Err(CallError::Unavailable { message })
}

/// Returns the address of a cell's leader, if another master has recently reported as such.
fn reported_leader(groups: &Groups, cell: CellId, now: Duration) -> Option<String> {
    let report =
        groups.reports().fresh(cell, now).filter(|report| report.leader != groups.root().config().id)?;
    Some(report.leader_address.clone())
}

/// Returns the node numbers of a cell's voters and learners, as far as this master knows them.
pub(super) fn members_of(groups: &Groups, cell: CellId) -> Vec<u64> {
    let mapped = groups.root().state().cell_map().cell(cell);
    match groups.reports().latest(cell) {
        // The first reports of a cell precede the admission of its other voters.
        Some(report) if report.ready => report.masters.iter().map(|master| master.number).collect(),
        _ => mapped.map(|cell| cell.voters.clone()).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::format_version::SUPPORTED;

    use super::*;
    use crate::core::testing::{Leader, core, framed};
    use crate::group::testing::config;
    use crate::raft::Recovered;

    fn hello(cell: u32) -> pb::Hello {
        pb::Hello { cell, ..pb::Hello::new(pb::Role::Admin, "admin", None, SUPPORTED) }
    }

    #[test]
    fn only_the_root_leader_rejects_an_unknown_cell() {
        let mut leader = Leader::new();
        for cell in [7, 1 << 16] {
            let refused = leader.core.welcome(framed(1), &hello(cell));
            assert!(matches!(refused, Err(CallError::Rejected { .. })), "{refused:?}");
        }
        let refused = core(config(3), Recovered::default()).welcome(framed(1), &hello(7));
        assert!(matches!(refused, Err(CallError::Unavailable { .. })), "{refused:?}");
    }
}

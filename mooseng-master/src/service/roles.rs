//! Requests that start a promotion, and the wait of a restarted primary. The role worker does the rest.
//!
//! A promotion makes a mirror the primary of its junction. A `Role` names a primary and a generation, which each
//! promotion raises, so the greater of two roles is the later one.

mod loss;

use std::time::Duration;

use mooseng_meta::{MetaState, Role, RoleCommand, RoleStage, SnapshotId};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;
use prost::Message as _;

use super::action::{Action, Context, respond};
use super::cell_messages::CellMessages;
use super::cluster::Cluster;
use super::decoding::rejected;
use super::role_reports;
use super::rounds::has_shipped;
use crate::group::{Group, Groups, Now};
use crate::repair::Ledger;

pub(super) fn get(ledger: &Ledger, group: &Group, now: Duration) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    let role = role_reports::to_wire(group.cell(), &role_reports::build(group.state()));
    respond(&pb::GetRoleReply { role, failure: ledger.promotion.failure().into() })
}

pub(super) fn promote(
    groups: &Groups,
    group: &Group,
    now: Now,
    request: &pb::PromoteRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    let map = groups.root().state().cell_map();
    let own = group.state().role();
    let junction = map.junction_of(group.cell());
    let target = junction
        .and_then(|junction| map.cells_of(junction.id).find(|cell| u32::from(cell.id.raw()) == request.cell));
    let heard = junction.and_then(|junction| groups.reports().greatest_role(map, junction));
    let (Some(heard), Some(target)) = (heard, target) else {
        return rejected(format!(
            "cell {} is not a mirror of {}: see `mooseng mirror status`",
            request.cell,
            group.cell()
        ));
    };
    let role = heard.max(own.role);
    if role.primary == target.id {
        return respond(&pb::PromoteReply {
            generation: role.generation,
            is_primary: true,
            ..Default::default()
        });
    }
    if role > own.role {
        return Err(CallError::Unavailable {
            message: "the cell is recording a change of the primary".into(),
        });
    }
    let mut reply = pb::PromoteReply { generation: role.generation.saturating_add(1), ..Default::default() };
    let command = if request.force {
        check_forced(group, target.id)?;
        loss::describe(groups, group.state(), now, &mut reply);
        RoleCommand::Force { generation: reply.generation }
    } else if own.successor == Some(target.id) {
        // This promotion is under way already.
        return respond(&reply);
    } else {
        check_planned(groups, group, now.mono, target.id)?;
        RoleCommand::Begin { successor: target.id }
    };
    if request.dry_run {
        return respond(&reply);
    }
    let command = Box::new(command.into());
    let context = Context::Recorded(reply.encode_to_vec());
    Ok(Action::Propose { cell: group.cell(), request: None, command, context })
}

fn check_planned(groups: &Groups, group: &Group, now: Duration, target: CellId) -> Result<(), CallError> {
    let own = group.state().role();
    let mirror = groups.reports().fresh(target, now).map(|report| report.role.state);
    rejected(match mirror {
        _ if own.role.primary != group.cell() => {
            format!("cell {} is the primary now: repeat the command", own.role.primary.raw())
        }
        _ if own.stage != RoleStage::Steady => {
            "another promotion is under way: see `mooseng mirror status`".into()
        }
        None => "the mirror does not answer: see `mooseng health`".into(),
        Some(state) if !state.is_complete || state.role != own.role => {
            "the mirror has no complete round from this primary yet: see `mooseng mirror status`".into()
        }
        Some(_) => {
            let words = ("the mirror may lack data that the primary has", "promote it as it is");
            return super::last_copy::require_complete(groups.reports(), now, [target], words);
        }
    })
}

fn check_forced(group: &Group, target: CellId) -> Result<(), CallError> {
    let state = group.state();
    let own = group.state().role();
    let is_published = state.imports().sources().iter().any(|(_, source)| source.published().is_some());
    rejected(if target != group.cell() {
        "a forced promotion must be sent to the mirror's own leader".into()
    } else if own.stage != RoleStage::Steady {
        "the cell is moving its changed files to lost+found: try again shortly".into()
    } else if !own.is_complete && !own.was_primary() && !is_published {
        "the mirror has no complete round, so it has nothing to serve: restore the primary, or promote another mirror".into()
    } else {
        return Ok(());
    })
}

/// Describes an administrator's command for the event log.
pub(super) fn describe(state: &MetaState, command: &RoleCommand) -> Option<(String, String)> {
    let subject = format!("cell {}", state.cell().raw());
    let message = match command {
        RoleCommand::Force { generation } => {
            format!("{subject} was promoted by force, as generation {generation}")
        }
        RoleCommand::Begin { successor } => format!("a promotion of cell {} was started", successor.raw()),
        _ => return None,
    };
    Some((subject, message))
}

/// Asks for the last round of a planned promotion or of a member that leaves, without waiting for the interval.
pub(super) fn prompt_successor(messages: &mut CellMessages, group: &Group) {
    let own = group.state().role();
    if own.stage != RoleStage::Frozen || !group.leads() {
        return;
    }
    let peers = group.state().members().into_iter().flat_map(|members| members.peers.iter().copied());
    for successor in own.successor.into_iter().chain(peers) {
        let base =
            group.state().cuts().snapshots().subscriber(successor).and_then(|subscriber| subscriber.base);
        // The call is made for its effect: it prompts a subscriber that lacks the present state.
        has_shipped(messages, group, successor, base.map_or(0, SnapshotId::raw) + 1);
    }
}

/// Delays a primary's clients just after this master's start, until it has heard every mirror: one of them may
/// have been promoted. An isolated primary waits only for the start-up grace.
pub(super) fn must_know_role(
    cluster: &Cluster,
    groups: &Groups,
    cell: CellId,
    now: Duration,
) -> Result<(), CallError> {
    if !cluster.is_young(now) {
        return Ok(());
    }
    let map = groups.root().state().cell_map();
    let own = groups.get(cell).map(|group| group.state().role().role);
    let Some(own) = own.filter(|role| *role != Role::NONE && role.primary == cell) else {
        return Ok(());
    };
    let Some(junction) = map.junction_of(cell) else {
        return Ok(());
    };
    let has_heard_all = map
        .cells_of(junction.id)
        .all(|other| other.id == cell || groups.reports().latest(other.id).is_some());
    if has_heard_all && groups.reports().greatest_role(map, junction) <= Some(own) {
        return Ok(());
    }
    Err(CallError::Unavailable { message: "the cell waits to hear whether a mirror was promoted".into() })
}

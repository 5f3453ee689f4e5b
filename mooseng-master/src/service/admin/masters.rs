//! Adds and removes the masters of a cell's group, and transfers its leadership.

use std::time::Duration;

use mooseng_meta::Member;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, MasterId};

use super::regions;
use crate::group::{Group, Groups};
use crate::raft::MembershipChange;
use crate::service::action::{Action, respond};
use crate::service::binding::members_of;
use crate::service::cluster::Cluster;
use crate::service::decoding::rejected;

/// Admits a master as a learner. For the root group, the master must have asked to join; for any other cell, it must be
/// in the root group already. It is promoted to voter automatically, unless it is to stay a learner.
pub(crate) fn add_master(
    groups: &Groups,
    group: &Group,
    now: Duration,
    request: &pb::AddMasterRequest,
) -> Result<Action, CallError> {
    group.must_lead()?;
    let named = |name: &str, id: MasterId| is_named(&request.master, name, id);
    if let Some(member) = group.members().members.iter().find(|member| named(&member.name, member.id)) {
        return rejected(format!("{} is in the group already", member.name));
    }
    let member = if group.cell() == CellId::ROOT {
        joining(group, now, &request.master)?
    } else {
        candidate(groups, group, &request.master)?
    };
    let member = Member { voter: false, wants_vote: !request.learner, ..member };
    let what = if request.learner {
        "a learner: a copy of the metadata, without a vote"
    } else {
        "a voter once it has caught up"
    };
    let warning = distance_warning(groups, group.cell(), &member).unwrap_or_default();
    let done = format!("{} at {} becomes {what}{warning}", member.name, member.address);
    change(group, request.dry_run, MembershipChange::Learner(member.id), member, done)
}

/// Removes a master from the group.
pub(crate) fn remove_master(
    cluster: &Cluster,
    groups: &Groups,
    group: &Group,
    now: Duration,
    request: &pb::RemoveMasterRequest,
) -> Result<Action, CallError> {
    group.must_lead()?;
    let member = find(group, &request.master)?;
    let is_root = group.cell() == CellId::ROOT;
    if is_root {
        must_host_no_cell(groups, member)?;
    }
    if member.id == group.config().id {
        let option = if is_root { String::new() } else { format!(" --cell {}", group.cell().raw()) };
        return rejected(format!(
            "{} leads: first transfer the leadership (mooseng{option} cluster transfer-leader), then remove it",
            member.name
        ));
    }
    let remaining: Vec<MasterId> = group.node().voters().into_iter().filter(|id| *id != member.id).collect();
    let answering =
        remaining.iter().filter(|id| **id == group.config().id || group.node().is_active(**id)).count();
    let needed = remaining.len() / 2 + 1;
    if answering < needed {
        return rejected(format!(
            "without {} the group would have {} voters, of which {answering} respond and {needed} are needed: repair one of them first",
            member.name,
            remaining.len()
        ));
    }
    let warning = if is_root { regions::removal_warning(cluster, group, member, now) } else { None };
    let warning = warning.unwrap_or_default();
    let done =
        format!("{} leaves; {} voters stay, {needed} of them needed{warning}", member.name, remaining.len());
    change(group, request.dry_run, MembershipChange::Remove(member.id), member.clone(), done)
}

/// Proposes a change of membership, unless this is a dry run. `done` describes it in the reply.
fn change(
    group: &Group,
    dry_run: bool,
    change: MembershipChange,
    member: Member,
    done: String,
) -> Result<Action, CallError> {
    if dry_run {
        respond(&pb::MembershipReply { done })
    } else {
        Ok(Action::MembershipChange(group.cell(), change, member, done))
    }
}

/// Transfers leadership to another master.
pub(crate) fn transfer_leader(
    group: &mut Group,
    now: Duration,
    request: &pb::TransferLeaderRequest,
) -> Result<Action, CallError> {
    group.must_lead()?;
    // If the request names no master, the Raft node chooses the successor.
    let to = if request.master.is_empty() {
        group.node().successor()
    } else {
        Some(find(group, &request.master)?.id)
    };
    let Some(member) = to.and_then(|to| group.members().get(to)).cloned() else {
        return rejected("no other voter responds".into());
    };
    if member.id == group.config().id {
        return rejected(format!("{} leads already", member.name));
    } else if !member.voter {
        return rejected(format!("{} is a learner and cannot lead", member.name));
    } else if !group.node().has_caught_up(member.id) {
        return rejected(format!("{} does not respond, or lags behind", member.name));
    }
    if !request.dry_run {
        group.leadership().hand_over_to(now, member.id);
    }
    respond(&pb::TransferLeaderReply { to: member.name })
}

fn is_named(word: &str, name: &str, id: MasterId) -> bool {
    word == name || word.strip_prefix("id:").unwrap_or(word) == id.number().to_string()
}

fn find<'a>(group: &'a Group, master: &str) -> Result<&'a Member, CallError> {
    let named = |member: &&Member| is_named(master, &member.name, member.id);
    let found: Vec<&Member> = group.members().members.iter().filter(named).collect();
    // Several incarnations of one master share a number, so only different numbers make the name ambiguous.
    if found.windows(2).any(|pair| pair[0].id.number() != pair[1].id.number()) {
        return rejected(format!("{master} names several masters: give a number as id:N"));
    }
    let names =
        || group.members().members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
    found.first().copied().ok_or_else(|| CallError::Rejected {
        message: format!("no master of the group is called {master}: there are {}", names()),
    })
}

/// Returns a master of the root group that is to join another cell. It starts its replica when a report lists it.
fn candidate(groups: &Groups, group: &Group, master: &str) -> Result<Member, CallError> {
    group.must_take_changes()?;
    if group.members().members.len() >= mooseng_meta::CELL_VOTERS_MAX {
        return rejected(format!(
            "{} has the most masters that a cell can have: remove one first",
            group.cell()
        ));
    }
    let members = &groups.root().members().members;
    let number = find(groups.root(), master)?.id.number();
    match members.iter().filter(|member| member.id.number() == number).collect::<Vec<_>>()[..] {
        [member] => Ok(member.clone()),
        _ => Err(CallError::Unavailable { message: format!("{master} is being replaced in cell 0") }),
    }
}

/// Returns a warning if a master would vote in a cell outside its own region.
fn distance_warning(groups: &Groups, cell: CellId, member: &Member) -> Option<String> {
    let state = groups.root().state();
    let region = &state.cell_map().cell(cell)?.region;
    let is_outside = !region.is_empty() && state.regions().of_master(member.id.number()) != region;
    (is_outside && member.wants_vote)
        .then(|| format!("; it is outside region {region}, so {cell} will use the slower timers for a WAN"))
}

/// Refuses to remove a master from the root group while it is a member of other cells, which need its copy of the map.
fn must_host_no_cell(groups: &Groups, member: &Member) -> Result<(), CallError> {
    let cells = groups.root().state().cell_map().cells.keys();
    let hosted = cells.filter(|cell| members_of(groups, **cell).contains(&member.id.number()));
    let hosted: Vec<String> = hosted.map(|cell| cell.raw().to_string()).collect();
    let Some(first) = hosted.first() else { return Ok(()) };
    rejected(format!(
        "{0} is a master of other cells ({1}): remove it from each first, with mooseng --cell {first} cluster remove-master {0}",
        member.name,
        hosted.join(", ")
    ))
}

/// Returns the master with this name that has asked to join the root group.
fn joining(group: &Group, now: Duration, master: &str) -> Result<Member, CallError> {
    let Some(request) =
        group.membership().pending_joins(now).find(|request| is_named(master, &request.name, request.id))
    else {
        return rejected(format!(
            "no master called {master} has asked to join: start it with an empty data directory, this cluster's id and key, and `peers` that name a master of this cluster"
        ));
    };
    let name = request.name.clone();
    let address = request.address.clone();
    Ok(Member { id: request.id, name, address, voter: false, wants_vote: false })
}

//! Region requests: the status of the regions and their links, and changes by an operator.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{Member, MetaState, RegionCommand, Regions};
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_types::{ClassState, FormatVersion, FsError, REGIONS_MAX, Region, RegionState};
use prost::Message as _;

use crate::group::{Group, Now};
use crate::multiregion::placement::protection::check_goal;
use crate::multiregion::region_manager::LinkHealth;
use crate::multiregion::region_manager::findings::{Finding, Survey};
use crate::multiregion::region_manager::layout::{self, Census, Change, Refusal};
use crate::repair::Ledger;
use crate::service::action::{Action, Context, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::{at_most, decode, rejected, require_version};

/// Replies to a region request, or returns the command to propose.
pub(crate) fn dispatch(
    cluster: &Cluster,
    ledger: Option<&Ledger>,
    group: &Group,
    now: Now,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    match kind {
        pb::ListRegionsRequest::KIND => {
            respond(&status(cluster, ledger, group, now, group.state().regions()))
        }
        pb::ChangeRegionsRequest::KIND => change(cluster, ledger, group, now, decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

fn change(
    cluster: &Cluster,
    ledger: Option<&Ledger>,
    group: &Group,
    now: Now,
    request: pb::ChangeRegionsRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    require_version(group.state(), FormatVersion::REGIONS, "regions")?;
    let old = group.state().regions();
    let census = census(cluster, group, now.mono);
    let change = read_change(&request)?;
    let generation = old.generation;
    let set_state = |state: Result<RegionState, Refusal>, note: String| {
        let state = state.map_err(refused)?;
        let new = Regions { state: state.clone(), ..old.clone() };
        Ok::<_, CallError>((RegionCommand::SetState { generation, state }, new, vec![note]))
    };
    let keeps_layout = change == Change::default();
    let (command, new, notes) = match (&request.failover, &request.failback, keeps_layout) {
        (Some(region), None, true) => set_state(
            layout::failover(old, region, &census),
            format!("writes may leave out region {region}"),
        )?,
        (None, Some(region), true) => set_state(
            layout::failback(old, region, &census),
            format!("writes include region {region} again"),
        )?,
        (None, None, _) => {
            must_know_masters(group, now.mono)?;
            let layout =
                layout::change(&old.layout, &change, &census, group.config().rtt_max).map_err(refused)?;
            let notes = layout::describe(&old.layout, &layout);
            let new = old.configured(layout.clone(), group.state().totals().chunks > 0);
            check_classes(group.state(), &new)?;
            check_cells(group.state(), &new)?;
            (RegionCommand::Configure { generation, layout }, new, notes)
        }
        _ => return rejected("a failover or failback cannot be combined with another change".into()),
    };
    let is_same = (&new.layout, &new.state) == (&old.layout, &old.state);
    if request.dry_run || is_same {
        let notes = if is_same { Vec::new() } else { notes };
        return respond(&pb::RegionsReply { notes, ..status(cluster, ledger, group, now, &new) });
    }
    let command = Box::new(command.into());
    let context = Context::Regions(notes);
    Ok(Action::Propose { cell: group.cell(), request: None, command, context })
}

/// Makes a change wait for the first probes of a new member, since the layout is judged by the masters' regions.
fn must_know_masters(group: &Group, now: Duration) -> Result<(), CallError> {
    if group.config().region.is_empty() {
        return Ok(());
    }
    let own = group.config().id.number();
    let is_new = |member: &&Member| {
        let number = member.id.number();
        number != own && group.region_manager().master_link(number, own, now) == LinkHealth::Unknown
    };
    match group.members().members.iter().find(is_new) {
        Some(member) => {
            Err(CallError::Unavailable { message: format!("the region of {} is not known yet", member.name) })
        }
        None => Ok(()),
    }
}

/// Refuses new regions that cannot fulfil a goal of a storage class in use. A goal that the current regions cannot
/// fulfil either is no obstacle.
fn check_classes(state: &MetaState, new: &Regions) -> Result<(), CallError> {
    // The objects of the default class are not counted (`None`), so it is always taken to be in use.
    for (_, class) in
        state.goals().classes().iter().filter(|(id, _)| state.goals().objects_of(*id) != Some(0))
    {
        let goals = ClassState::ALL.into_iter().filter_map(|state| class.explicit_goal(state));
        let mut possible = goals.filter(|goal| check_goal(goal, state.regions()).is_ok());
        if let Some(why) = possible.find_map(|goal| check_goal(goal, new).err()) {
            return rejected(format!(
                "storage class {} is in use and must be changed first: {why}",
                class.name
            ));
        }
    }
    Ok(())
}

/// Refuses regions that no longer include the one in which a cell keeps its chunks.
fn check_cells(state: &MetaState, new: &Regions) -> Result<(), CallError> {
    let mut cells = state.cell_map().cells.values();
    match cells.find(|cell| !cell.region.is_empty() && !new.layout.holds_data(&cell.region)) {
        Some(cell) => {
            rejected(format!("cell {} is in region {}: remove the cell first", cell.id.raw(), cell.region))
        }
        None => Ok(()),
    }
}

fn read_change(request: &pb::ChangeRegionsRequest) -> Result<Change, BadMessage> {
    at_most(request.add.len(), 2 * REGIONS_MAX, "add")?;
    at_most(request.remove.len(), 2 * REGIONS_MAX, "remove")?;
    let policy = request.on_region_loss.map(pb::LossPolicy::try_from).transpose();
    Ok(Change {
        add: request
            .add
            .iter()
            .map(|region| Region { name: region.name.clone(), holds_data: region.holds_data })
            .collect(),
        remove: request.remove.clone(),
        preferred: request.preferred.clone(),
        rtt_max: request.rtt_max_ms.map(|ms| Duration::from_millis(ms.into())),
        on_region_loss: policy.map_err(|_| BadMessage { field: "on_region_loss" })?.map(Into::into),
    })
}

fn refused(refusal: Refusal) -> CallError {
    CallError::Rejected { message: refusal.to_string() }
}

/// Returns the reply to an applied change.
pub(crate) fn changed(
    cluster: &Cluster,
    ledger: Option<&Ledger>,
    group: &Group,
    now: Now,
    notes: Vec<String>,
) -> Vec<u8> {
    pb::RegionsReply { notes, ..status(cluster, ledger, group, now, group.state().regions()) }.encode_to_vec()
}

/// Returns the error for a change that the state refused. If the regions changed meanwhile, the sender repeats it.
pub(crate) fn not_applied(error: FsError) -> CallError {
    match error {
        FsError::Stale => CallError::Unavailable { message: "the regions changed meanwhile".into() },
        error => error.into(),
    }
}

/// Returns the region of a master: the one that it states now, or else the recorded one.
pub(super) fn region_of<'a>(group: &'a Group, member: &Member, now: Duration) -> &'a str {
    let number = member.id.number();
    group.region_manager().stated_region(number, now).unwrap_or(group.state().regions().of_master(number))
}

/// Counts the nodes in each region, as this master sees them.
fn census(cluster: &Cluster, group: &Group, now: Duration) -> Census {
    let manager = group.region_manager();
    // Within one site a long round trip shows a busy master, not a slow link.
    let rtt = if group.knows_regions() { manager.longest_rtt(now) } else { Duration::ZERO };
    let mut census = Census { rtt, ..Census::default() };
    let own = group.config().id.number();
    for member in group.members().members.iter().filter(|member| member.voter) {
        let nodes = census.nodes.entry(region_of(group, member, now).into()).or_default();
        nodes.voters += 1;
        nodes.voters_reachable +=
            usize::from(manager.master_link(member.id.number(), own, now) != LinkHealth::Down);
    }
    for (_, server) in cluster.registry.iter() {
        let nodes = census.nodes.entry(server.place.region.clone()).or_default();
        nodes.servers += 1;
        nodes.servers_up += usize::from(server.is_up(now));
    }
    census
}

/// Returns a warning if, without this master, the loss of one region would leave no majority.
pub(crate) fn removal_warning(
    cluster: &Cluster,
    group: &Group,
    member: &Member,
    now: Duration,
) -> Option<String> {
    if !member.voter {
        return None;
    }
    let mut census = census(cluster, group, now);
    census.nodes.get_mut(region_of(group, member, now))?.voters -= 1;
    // A region is indispensable if the voters outside it are no majority.
    let (indispensable, _) = census.indispensable();
    let region =
        indispensable.into_iter().find(|region| group.state().regions().layout.get(region).is_some())?;
    Some(format!("; the loss of region {region} would then leave no majority"))
}

/// Returns the status of these regions, which are the current ones or those of a dry run.
fn status(
    cluster: &Cluster,
    ledger: Option<&Ledger>,
    group: &Group,
    now: Now,
    regions: &Regions,
) -> pb::RegionsReply {
    let layout = &regions.layout;
    let manager = group.region_manager();
    let members = &group.members().members;
    let census = census(cluster, group, now.mono);
    let names: BTreeMap<u64, &str> =
        members.iter().map(|member| (member.id.number(), member.name.as_str())).collect();
    let rtt_max = layout.rtt_max.max(group.config().rtt_max);
    let stamps_ahead = group.stamps_ahead(group.agreed(now).wall);
    let survey = Survey { regions, census: &census, manager, names: &names, rtt_max, stamps_ahead };
    let region = |region: &Region| {
        let nodes = census.of(&region.name);
        let masters = members.iter().filter(|member| region_of(group, member, now.mono) == region.name);
        pb::RegionStatus {
            name: region.name.clone(),
            holds_data: region.holds_data,
            voters: nodes.voters as u32,
            voters_reachable: nodes.voters_reachable as u32,
            servers: nodes.servers as u32,
            servers_up: nodes.servers_up as u32,
            masters: masters.map(|member| member.name.clone()).collect(),
        }
    };
    let clocks = manager.skews(now.mono, now.wall).into_iter().filter_map(|skew| {
        let master = (*names.get(&skew.master)?).to_owned();
        Some(pb::ClockStatus { master, skew_us: skew.ns / 1000, error_us: skew.error.as_micros() as u64 })
    });
    let leader = group.node().leader().and_then(|leader| group.members().get(leader));
    pb::RegionsReply {
        regions: layout.regions.iter().map(region).collect(),
        state: pb::RegionState::of(layout, &regions.state).into(),
        degraded: regions.state.degraded().unwrap_or_default().into(),
        by_operator: matches!(regions.state, RegionState::Degraded { by_operator: true, .. }),
        preferred: layout.preferred.clone().unwrap_or_default(),
        rtt_max_ms: rtt_max.as_millis() as u32,
        on_region_loss: pb::LossPolicy::from(layout.on_region_loss).into(),
        is_leader: group.leads(),
        leader_region: leader.map_or("", |leader| region_of(group, leader, now.mono)).into(),
        links: links(group, now, regions),
        clocks: clocks.collect(),
        exposed_chunks: ledger.map(|ledger| ledger.dependent.len() as u64),
        findings: survey.findings(now.mono, now.wall).into_iter().map(finding).collect(),
        notes: Vec::new(),
    }
}

fn links(group: &Group, now: Now, regions: &Regions) -> Vec<pb::LinkStatus> {
    let manager = group.region_manager();
    let all = &regions.layout.regions;
    let pairs = all.iter().flat_map(|from| all.iter().map(move |to| (from.name.as_str(), to.name.as_str())));
    let link = |(from, to): (&str, &str)| {
        let health = match manager.link(from, to, now.mono) {
            LinkHealth::Unknown => pb::LinkHealth::Unknown,
            LinkHealth::Up => pb::LinkHealth::Up,
            LinkHealth::Down => pb::LinkHealth::Down,
        };
        let rtt = if health == pb::LinkHealth::Up { manager.rtt(from, to) } else { None };
        pb::LinkStatus {
            from: from.into(),
            to: to.into(),
            health: health.into(),
            rtt_us: rtt.map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX)),
            clock_skew_us: manager.link_skew(from, to, now.mono, now.wall).map(|ns| ns / 1000),
        }
    };
    pairs.filter(|(from, to)| from != to).map(link).collect()
}

fn finding(Finding { id, is_error, message, action }: Finding) -> pb::Finding {
    pb::Finding { id: id.into(), is_error, message, action }
}

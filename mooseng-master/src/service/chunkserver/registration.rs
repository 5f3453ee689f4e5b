//! Registers chunkservers, and refuses clones.
//!
//! A clone is a second process that claims the identity of a running server, for example from a copied disk image.

use std::time::Duration;

use mooseng_meta::{ClusterCommand, ServerPlace, ServerRow};
use mooseng_protocol::convert::id16;
use mooseng_protocol::limits::{DISKS_MAX, TEXT_MAX};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{FormatVersion, Labels, ServerId};
use prost::Message as _;

use super::{disks, scrubbed};
use crate::conn::ConnId;
use crate::group::Group;
use crate::registry::Registry;
use crate::registry::chunkserver::clones::{Claim, Verdict};
use crate::service::action::{Action, Context, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::{at_most, rejected};

/// Registers a server, or recognizes one that is already registered.
pub(in crate::service) fn register(
    cluster: &mut Cluster,
    group: &Group,
    now: Duration,
    conn: ConnId,
    request: schema::RegisterServerRequest,
) -> Result<Action, CallError> {
    let uuid = id16(&request.uuid, "uuid")?;
    at_most(request.name.len(), TEXT_MAX, "name")?;
    at_most(request.address.len(), TEXT_MAX, "address")?;
    at_most(request.disks.len(), DISKS_MAX, "disks")?;
    let place = place(&request)?;
    // The location cannot be stored below the format version of storage classes.
    let place = (group.state().format_version() >= FormatVersion::CLASSES).then_some(place);
    let known = group.state().servers().into_iter().find(|row| row.uuid == uuid);
    if let Some(row) = &known
        && let Some(refusal) = refusal(cluster, group, now, conn, row, &request)?
    {
        // A server of an earlier release sends no instance and does not know the field `refusal`, so it gets an error.
        return match instance(&request) {
            Some(_) => respond(&schema::RegisterServerReply { server: 0, refusal }),
            None => rejected(refusal),
        };
    }
    // A known server whose row is still correct needs no log entry, so any master can answer it.
    if let Some(row) = &known
        && row.name == request.name
        && row.address == request.address
        && place.as_ref().is_none_or(|place| *place == row.place)
    {
        return Ok(Action::Reply(registered(&mut cluster.registry, group, now, conn, &request, row.server)));
    }
    group.must_lead()?;
    let name = request.name.clone();
    let address = request.address.clone();
    let command = ClusterCommand::RegisterServer { uuid, name, address, place }.into();
    let command = Box::new(command);
    let context = Context::Registered(Box::new(request));
    Ok(Action::Propose { cell: group.cell(), request: None, command, context })
}

/// Returns the random number that tells a process from its clone; `None` for a server of an earlier release.
fn instance(request: &schema::RegisterServerRequest) -> Option<u64> {
    (request.instance != 0).then_some(request.instance)
}

/// Returns why the caller must stop, if it is a clone of a running server. Fails while that is not known.
fn refusal(
    cluster: &mut Cluster,
    group: &Group,
    now: Duration,
    conn: ConnId,
    row: &ServerRow,
    request: &schema::RegisterServerRequest,
) -> Result<Option<String>, CallError> {
    let is_young = cluster.is_young(now);
    let ServerRow { name, address, .. } = row;
    let Some(server) = cluster.registry.get_mut(row.server) else { return Ok(None) };
    let undecided = || CallError::Unavailable { message: format!("{name} may still run at {address}") };
    // A master that has just started may not have heard the original yet, so it cannot accept a new address.
    let is_unheard = is_young && server.heard.is_none() && *address != request.address;
    match server.judge(Claim { address: request.address.clone(), instance: instance(request) }, conn, now) {
        Verdict::Granted if !is_unheard => Ok(None),
        // Only the leader refuses a clone, because two masters could each take a different process for the original.
        Verdict::Cloned if group.must_serve_reads(now).is_ok() => {
            tracing::error!(
                clone = request.address,
                name,
                address,
                "refusing a clone of a running chunkserver"
            );
            Ok(Some(format!("its identity and its disks belong to {name}, which runs at {address}")))
        }
        Verdict::Granted | Verdict::Undecided | Verdict::Cloned => {
            group.must_lead()?;
            Err(undecided())
        }
    }
}

/// Returns the labels, region and rack that a server reports.
fn place(request: &schema::RegisterServerRequest) -> Result<ServerPlace, CallError> {
    at_most(request.region.len(), TEXT_MAX, "region")?;
    at_most(request.rack.len(), TEXT_MAX, "rack")?;
    let labels = Labels::parse(&request.labels);
    let labels = labels.map_err(|error| CallError::Rejected { message: format!("labels: {error}") })?;
    Ok(ServerPlace { labels, region: request.region.clone(), rack: request.rack.clone() })
}

/// Completes the registration of a server that has been assigned its number.
pub(in crate::service) fn registered(
    registry: &mut Registry,
    group: &Group,
    now: Duration,
    conn: ConnId,
    request: &schema::RegisterServerRequest,
    server: ServerId,
) -> Vec<u8> {
    // The format version may have risen since a registration without the location was proposed.
    let row = group.state().servers().into_iter().find(|row| row.server == server);
    let is_stored = row.is_some_and(|row| place(request).is_ok_and(|place| place == row.place));
    if let Some(known) = registry.heartbeat(server, conn, now, disks(&request.disks)) {
        known.has_placed = is_stored && group.state().format_version() >= FormatVersion::CLASSES;
        known.scrubbed = scrubbed(&request.disks);
        known.identify(instance(request));
        registry.set_machine(server, (request.machine != 0).then_some(request.machine));
    }
    pb::RegisterServerReply { server: server.raw() }.encode_to_vec()
}

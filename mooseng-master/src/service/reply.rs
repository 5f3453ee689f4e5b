//! Builds replies: [`complete`] turns the state's response to a committed command into the reply for the client.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ChunkRow, Grant, Layout, Member, MetaState, RESERVED_INODES, Response};
use mooseng_protocol::convert::ranges_to_wire;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkId, ChunkIndex, FsError, InodeId, ReplicaId, ServerId, SessionId};
use prost::Message as _;

use super::admin::{cells, classes, exports, regions, settings, topology};
use super::dispatch::Context;
use super::join;
use super::metadata::{self, batch};
use super::{Service, chunkserver, locks, security};
use crate::conn::ConnId;
use crate::group::{Group, Now};
use crate::lease::{self, Creation, CreatorRights, Rights};
use crate::multiregion::placement::Place;
use crate::registry::sessions::ClientId;
use crate::repair::Availability;

/// Builds the reply to an applied command, given the response, the requesting session, if any, and the changed inodes.
#[expect(clippy::too_many_lines, reason = "one arm for each reply")]
pub(super) fn complete(
    service: &mut Service,
    group: &Group,
    now: Now,
    conn: ConnId,
    context: Context,
    (response, session, changed): (Response, Option<SessionId>, &[InodeId]),
) -> Result<Vec<u8>, CallError> {
    let cell = group.cell();
    let leases = |service: &mut Service, inode| {
        session.is_some_and(|session| service.cell(cell).leases.grant(session, inode, now.mono))
    };
    apply_side_effects(service, group, now.mono, &context, &response);
    if let Context::Lock(attempt) = context {
        return locks::reply(service, group, now.mono, attempt, &response);
    }
    Ok(match unrefused(context, response)? {
        (Context::Empty | Context::ClosedSession(_), _) => Vec::new(),
        (Context::Attr | Context::Recalling(..) | Context::Resized(..), Response::Attr(attr)) => {
            attr_reply(attr, leases(service, attr.inode)).encode_to_vec()
        }
        (Context::Linked(directory), Response::Attr(attr)) => {
            let directories = directories(group, &[directory], changed);
            pb::AttrReply { directories, ..attr_reply(attr, leases(service, attr.inode)) }.encode_to_vec()
        }
        (Context::Creation(creation), Response::Attr(attr)) => {
            let directories = directories(group, &[creation.parent], changed);
            let CreatorRights { object, parent } =
                service.delegate_to_creator(group.state(), now.mono, &creation, &attr);
            let names_delegated = parent.intersects(Rights::BUFFER_ENTRIES);
            pb::AttrReply { directories, names_delegated, ..leased_attr_reply(attr, object) }.encode_to_vec()
        }
        (Context::Reserved, Response::Inodes(first)) => {
            pb::ReserveInodesReply { first: first.raw(), count: RESERVED_INODES as u32 }.encode_to_vec()
        }
        (Context::ReservedChunks(session, count), response) => {
            metadata::packed::reply(service, group.state(), now, (session, conn), (count, &response))?
                .encode_to_vec()
        }
        (Context::EntryChange(names), _) => {
            let both = &names.directories;
            let directories = directories(group, if both[0] == both[1] { &both[..1] } else { both }, changed);
            let names_delegated = service.delegate_entries(group.state(), now.mono, &names);
            pb::NamesReply { directories, names_delegated }.encode_to_vec()
        }
        (Context::Batch(contexts), Response::Batch(responses)) => {
            batch::reply(service, group, now.mono, &contexts, responses)?
        }
        (Context::Grant(session, ..), Response::Grant(grant)) => {
            grant_reply(service, group.state(), now, (session, conn), grant)?.encode_to_vec()
        }
        (Context::OpenedSession(client, read_epoch, regions), Response::Session(session)) => {
            let reply = opened_session(service, group, now.mono, (session, client, conn), read_epoch);
            pb::OpenSessionReply { regions: regions.map(|it| *it), ..reply }.encode_to_vec()
        }
        (Context::PutClass, Response::Class(id)) => {
            classes::put_reply(service, group, now.mono, id)?.encode_to_vec()
        }
        (Context::SetClass, Response::Changed(changed)) => pb::SetClassReply { changed }.encode_to_vec(),
        (Context::Restored, Response::Attr(attr)) => {
            pb::RestoreTrashReply { inode: attr.inode.raw() }.encode_to_vec()
        }
        (Context::Purged, Response::Changed(purged)) => pb::PurgeTrashReply { purged }.encode_to_vec(),
        (Context::Setting(setting), Response::Done) => {
            settings::status(service, group.state(), setting).encode_to_vec()
        }
        (Context::Topology, Response::Done) => {
            topology::reply(&service.registry, &group.state().topology()).encode_to_vec()
        }
        (Context::Regions(notes), Response::Done) => regions::changed(service, group, now, notes),
        (Context::JoinToken(wanted), Response::Done) => join::reply(service, group, now, &wanted)?,
        (Context::Cells(reply), response) => cells::changed(group.state(), reply, &response),
        (Context::Security(wanted), Response::Done) => security::reply(service, group, now, *wanted),
        (Context::Export(planned), Response::Done) => exports::changed(group.state(), planned),
        (Context::Recorded(body), _) => body,
        (Context::Revocations(session), _) => locks::revocations(group.state(), session),
        (Context::Upgraded(reply), Response::Done) => reply.encode_to_vec(),
        (Context::Changed(done), Response::Done) => pb::MembershipReply { done }.encode_to_vec(),
        (Context::Registered(request), Response::Server(server)) => {
            chunkserver::registered(&mut service.registry, group, now.mono, conn, &request, server)
        }
        (_, response) => return Err(mismatched(&response)),
    })
}

/// Registers a session that was opened or reclaimed over this connection, and returns the reply.
fn opened_session(
    service: &mut Service,
    group: &Group,
    now: Duration,
    (session, client, conn): (SessionId, ClientId, ConnId),
    read_epoch: u64,
) -> pb::OpenSessionReply {
    let here = service.cell(group.cell());
    here.sessions.opened(session, client, now);
    here.sessions.resumed(session, conn, now);
    let epoch = lease::epoch_at(group.state().format_version(), read_epoch);
    here.leases.opened(session, epoch, now);
    let reply = metadata::sessions::session_reply(&service.config, group.state(), session);
    let read_lease_ms = (epoch > 0).then_some(lease::TERM.as_millis() as u32);
    let write_back_bytes = Some(service.reserve(group.state(), session, now));
    pb::OpenSessionReply { read_lease_ms, write_back_bytes, ..reply }
}

/// Applies the side effects of a response to the service.
pub(super) fn apply_side_effects(
    service: &mut Service,
    group: &Group,
    now: Duration,
    context: &Context,
    response: &Response,
) {
    match (context, response) {
        // A cut has overtaken the grant, which is no reason to take anybody's lease.
        (Context::Grant(_, inode, index), Response::Refused(FsError::LeaseHeld))
            if group.state().extent_to_clone((*inode, *index)).is_some() => {}
        (
            Context::Grant(_, inode, index) | Context::Recalling(inode, index),
            Response::Refused(FsError::LeaseHeld),
        ) => {
            service.recall(group.state(), *inode, *index, now);
        }
        (Context::Resized(inode, size), Response::Refused(FsError::LeaseHeld)) => {
            let old = group.state().getattr(*inode).map_or(0, |attr| attr.size);
            if let Some(index) = ChunkIndex::of_offset(old.min(*size)) {
                service.recall(group.state(), *inode, index, now);
            }
        }
        (Context::Creation(Creation { session, open: Some(number), .. }), Response::Attr(attr)) => {
            service.cell(group.cell()).sessions.open(*session, attr.inode, *number);
        }
        // The request may have been refused, or have got the stored reply of another. The session must then still expire.
        (Context::ClosedSession(session), _) if !group.state().session_exists(*session) => {
            service.cell(group.cell()).sessions.closed(*session)
        }
        _ => {}
    }
}

/// Converts a refusal by the state into the error that the client sees.
fn unrefused(context: Context, response: Response) -> Result<(Context, Response), CallError> {
    match response {
        Response::Refused(error) if matches!(context, Context::Regions(_)) => {
            Err(regions::not_applied(error))
        }
        Response::Refused(error) if matches!(context, Context::JoinToken(_)) => Err(join::refusal(error)),
        Response::Refused(error) if matches!(context, Context::Cells(_)) => Err(cells::not_applied(error)),
        Response::Refused(error) if matches!(context, Context::Security(_)) => {
            Err(security::not_applied(error))
        }
        Response::Refused(error) => Err(match context {
            Context::Export(planned) => exports::not_applied(error, &planned.name),
            _ => CallError::Refused(error),
        }),
        other => Ok((context, other)),
    }
}

/// Reports a response of the wrong type, which is a bug, as an I/O error instead of a wrong result.
pub(super) fn mismatched(response: &Response) -> CallError {
    tracing::error!(?response, "a command returned the wrong type of response; replying with an I/O error");
    CallError::Refused(FsError::Io)
}

pub(super) fn attr_reply(attr: mooseng_types::Attr, leased: bool) -> pb::AttrReply {
    pb::AttrReply { attr: Some(attr.into()), leased, ..Default::default() }
}

/// Returns the attributes of an object together with the session's rights on it.
pub(super) fn leased_attr_reply(attr: mooseng_types::Attr, rights: Rights) -> pb::AttrReply {
    let delegated = rights.intersects(Rights::BUFFER);
    pb::AttrReply { delegated, ..attr_reply(attr, rights.intersects(Rights::CACHE)) }
}

/// Returns the current attributes of directories, and the other inodes changed with them.
fn directories(group: &Group, inodes: &[InodeId], changed: &[InodeId]) -> Option<pb::Directories> {
    let state = group.state();
    let attrs = inodes.iter().filter_map(|inode| state.getattr(*inode).ok()).map(Into::into).collect();
    let others = changed.iter().filter(|inode| !inodes.contains(inode)).map(|inode| inode.raw()).collect();
    Some(pb::Directories { index: state.applied_index(), attrs, others })
}

fn grant_reply(
    service: &mut Service,
    state: &MetaState,
    now: Now,
    (session, conn): (SessionId, ConnId),
    grant: Grant,
) -> Result<pb::GrantWriteReply, CallError> {
    if grant.fresh {
        grant.servers.iter().for_each(|server| service.registry.record_assignment(*server));
    }
    let row = state.chunk(grant.chunk);
    let code = row.as_ref().filter(|row| row.lease == Some(session)).and_then(|row| row.layout.code());
    let below = row.as_ref().map(|row| below(service, state, now, session, row)).transpose()?.flatten();
    let (registry, tokens) = (&service.registry, &service.tokens);
    let writer = service.location_of(conn).map_or("", |place| place.region);
    let (token, servers, part_tokens) = match code {
        // This is a repeated reply for a chunk that no longer exists. It has no write token, so the sender makes a new
        // request.
        None if row.is_none() => (Bytes::new(), registry.in_order(&grant.servers), Vec::new()),
        None => (
            tokens.for_writing(now, session, (state, &grant), ReplicaId::full_copy(grant.chunk)),
            registry.chain(writer, grant.chunk, &grant.servers, now.mono),
            Vec::new(),
        ),
        Some(code) => {
            let parts = (1..=code.shards()).filter_map(|index| ReplicaId::new(grant.chunk, index));
            let to_write =
                parts.map(|part| tokens.for_writing(now, session, (state, &grant), part)).collect();
            let to_read = tokens.for_reading(now, session, grant.chunk, grant.base_version);
            (to_read, registry.in_order(&grant.servers), to_write)
        }
    };
    Ok(pb::GrantWriteReply {
        chunk: grant.chunk.raw(),
        version: grant.version.raw(),
        servers: addresses(service, state, servers),
        valid_length: grant.valid_length,
        inline: grant.inline,
        token,
        fresh: grant.fresh,
        attr: Some(grant.attr.into()),
        data_parts: code.map_or(0, |code| code.data().into()),
        part_tokens,
        below,
        handles_full_servers: true,
    })
}

/// Returns the location of the chunk underlying a patch.
fn below(
    service: &Service,
    state: &MetaState,
    now: Now,
    session: SessionId,
    row: &ChunkRow,
) -> Result<Option<pb::Below>, CallError> {
    let parts = row.below.as_ref().and_then(|below| Some((below, state.chunk(below.chunk)?)));
    let Some((below, parts)) = parts else { return Ok(None) };
    let chunk = location(service, state, now, (session, None), &(row.index, below.chunk, parts))?;
    Ok(Some(pb::Below { chunk: Some(Box::new(chunk)), patched: ranges_to_wire(&below.patched) }))
}

pub(super) fn addresses(
    service: &Service,
    state: &MetaState,
    known: Vec<(ServerId, String)>,
) -> Vec<pb::ServerAddress> {
    let has_regions = state.regions().is_enabled();
    let address = |(server, address): (ServerId, String)| pb::ServerAddress {
        server: server.raw(),
        address,
        region: if has_regions { service.registry.region_of(server).to_owned() } else { String::new() },
    };
    known.into_iter().map(address).collect()
}

/// Returns the location of a file's chunk for a session, the nearest copy first.
pub(super) fn location(
    service: &Service,
    state: &MetaState,
    now: Now,
    (session, reader): (SessionId, Option<&Place<'_>>),
    found: &(ChunkIndex, ChunkId, ChunkRow),
) -> Result<pb::ChunkLocation, CallError> {
    let (index, chunk, row) = found;
    // A reader whose location is unknown avoids slow servers too.
    let is_slow = |(server, _)| service.registry.get(server).is_some_and(|it| it.is_slow());
    let nowhere = &Place { region: "", rack: "", host: "" };
    let reader = reader.or_else(|| row.layout.replicas(*chunk).any(is_slow).then_some(nowhere));
    let (servers, nearest) = match &row.layout {
        Layout::Striped(stripe) => (service.registry.in_order(stripe.servers()), 0),
        // If copies differ or may diverge, all readers must try them in the same order.
        Layout::Copies(copies) => match reader.filter(|_| row.is_quiet()) {
            Some(reader) => service.registry.nearest_first(reader, *chunk, copies, now.mono),
            None => (service.registry.addresses(*chunk, copies, now.mono), 0),
        },
    };
    if servers.iter().all(|(_, address)| address.is_empty()) {
        return Err(unknown_servers());
    }
    let (servers, nearest) = match substitute(service, state, (*chunk, row), now.mono) {
        Some(server) => ([service.registry.in_order(&[server]), servers].concat(), 1),
        None => (servers, nearest),
    };
    let (servers, nearest) = match row.layout {
        Layout::Copies(_) => service.registry.with_damaged_copies((servers, nearest), *chunk, row.committed),
        Layout::Striped(_) => (servers, nearest),
    };
    let (servers, code) = (addresses(service, state, servers), row.layout.code());
    Ok(pb::ChunkLocation {
        index: index.raw(),
        chunk: chunk.raw(),
        version: row.committed.raw(),
        valid_length: row.valid_length,
        servers,
        nearest,
        token: service.tokens.for_reading(now, session, *chunk, row.committed),
        // A lapsed writer may have died in the middle of a write.
        differs: row.differs || row.lease.is_some_and(|holder| !state.session_is_active(holder)),
        data_parts: code.map_or(0, |code| code.data().into()),
        below: below(service, state, now, session, row)?.map(Box::new),
    })
}

/// Returns a server outside the row that has all committed data, if those in it have been absent for a while.
fn substitute(
    service: &Service,
    state: &MetaState,
    found: (ChunkId, &ChunkRow),
    now: Duration,
) -> Option<ServerId> {
    let (row, availabilities) = (found.1, &service.cells.get(&state.cell())?.ledger.availabilities);
    let is_missed = |server: &ServerId| availabilities.of(*server) >= Availability::Missed;
    let is_needed = row.layout.copies().ok()?.iter().all(is_missed);
    is_needed.then(|| service.registry.unlisted_copy(found, row.committed, now))?
}

/// Returns the error for a chunk whose servers are not yet known here. Proceeding without them would treat their copies
/// as lost.
pub(super) fn unknown_servers() -> CallError {
    let message = "this master does not know the chunk's servers yet".into();
    CallError::Unavailable { message }
}

/// Returns the addresses of all masters in the group.
pub(super) fn master_addresses(group: &Group) -> Vec<String> {
    group.members().members.iter().map(|member| member.address.clone()).collect()
}

/// Returns what clients and chunkservers need to know about regions, or `None` in a cluster with one site.
pub(super) fn region_map(group: &Group) -> Option<pb::RegionMap> {
    let regions = group.state().regions();
    let site = |member: &Member| pb::MasterSite {
        address: member.address.clone(),
        region: regions.of_master(member.id.number()).to_owned(),
    };
    (regions.is_enabled() || !group.rtt_max().is_zero()).then(|| pb::RegionMap {
        rtt_max_ms: group.rtt_max().as_millis() as u32,
        regions: regions.layout.regions.iter().map(Into::into).collect(),
        state: pb::RegionState::of(&regions.layout, &regions.state).into(),
        degraded: regions.state.degraded().unwrap_or_default().to_owned(),
        masters: group.members().members.iter().map(site).collect(),
        generation: regions.generation,
    })
}

/// Returns the cluster's regions for a client of `group`. It lists only that group's masters.
pub(super) fn region_map_for(root: &Group, group: &Group) -> Option<pb::RegionMap> {
    let mut map = region_map(root)?;
    map.masters.retain(|site| group.members().members.iter().any(|member| member.address == site.address));
    Some(map)
}

//! Builds replies: [`Replier`] turns the state's response to a committed command into the reply for the client.

use bytes::Bytes;
use mooseng_meta::{RESERVED_INODES, Reply, WriteGrant};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkIndex, FsError, InodeId, ReplicaId, SessionId};
use prost::Message as _;

use super::action::Context;
use super::admin::{cells, classes, exports, regions, settings, topology, trash};
use super::cells::CellState;
use super::cluster::Cluster;
use super::leases::grant::Delegator;
use super::locate::Locator;
use super::outbox::Outbox;
use super::pending::PendingProposals;
use super::reply_parts::{addresses, attr_reply, leased_attr_reply, mismatched};
use super::{chunkserver, join, locks, metadata, security};
use crate::conn::ConnId;
use crate::group::{Group, Now};
use crate::lease::{self, Creation, CreatorRights, Rights};
use crate::registry::sessions::ClientId;

/// The outcome of an applied command.
pub(super) struct Applied<'a> {
    pub(super) response: Reply,
    /// The requesting session, if any.
    pub(super) session: Option<SessionId>,
    pub(super) changed: &'a [InodeId],
}

/// Builds the reply to one proposal, and grants the leases that go with it.
pub(super) struct Replier<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) cell: &'a mut CellState,
    pub(super) pending: &'a PendingProposals,
    pub(super) out: &'a mut Outbox,
    pub(super) group: &'a Group,
    pub(super) now: Now,
    pub(super) conn: ConnId,
}

impl Replier<'_> {
    fn delegator(&mut self) -> Delegator<'_> {
        self.cell.delegator(self.cluster, self.pending)
    }

    /// Builds the reply to an applied command.
    #[expect(clippy::too_many_lines, reason = "one arm for each reply")]
    pub(super) fn complete(&mut self, context: Context, applied: Applied<'_>) -> Result<Vec<u8>, CallError> {
        let Applied { response, session, changed } = applied;
        let Self { group, now, conn, .. } = *self;
        let grant_read_lease = |cell: &mut CellState, inode| {
            session.is_some_and(|session| cell.leases.grant(session, inode, now.mono))
        };
        self.apply_side_effects(&context, &response);
        if let Context::Lock(attempt) = context {
            return locks::reply(&mut self.cell.locks(self.out), group, now.mono, attempt, &response);
        }
        Ok(match check_refusal(context, response)? {
            (Context::Empty | Context::ClosedSession(_), _) => Vec::new(),
            (Context::Attr | Context::Recalling(..) | Context::Resized(..), Reply::Attr(attr)) => {
                attr_reply(attr, grant_read_lease(self.cell, attr.inode)).encode_to_vec()
            }
            (Context::Tail(chunk), Reply::Attr(attr)) => {
                let is_tail_open = group
                    .state()
                    .session_table()
                    .tails()
                    .get(&attr.inode)
                    .is_some_and(|tail| tail.chunk == chunk);
                pb::AttrReply { is_tail_open, ..attr_reply(attr, grant_read_lease(self.cell, attr.inode)) }
                    .encode_to_vec()
            }
            (Context::Linked(directory), Reply::Attr(attr)) => {
                let directories = directories(group, &[directory], changed);
                pb::AttrReply { directories, ..attr_reply(attr, grant_read_lease(self.cell, attr.inode)) }
                    .encode_to_vec()
            }
            (Context::Creation(creation), Reply::Attr(attr)) => {
                let directories = directories(group, &[creation.parent], changed);
                let CreatorRights { object, parent } =
                    self.delegator().delegate_to_creator(group.state(), now.mono, &creation, &attr);
                let names_delegated = parent.intersects(Rights::BUFFER_ENTRIES);
                pb::AttrReply { directories, names_delegated, ..leased_attr_reply(attr, object) }
                    .encode_to_vec()
            }
            (Context::Reserved, Reply::Inodes(first)) => {
                pb::ReserveInodesReply { first: first.raw(), count: RESERVED_INODES as u32 }.encode_to_vec()
            }
            (Context::ReservedChunks(session, count), response) => {
                metadata::packed::reply(self.cluster, group.state(), now, session, conn, count, &response)?
                    .encode_to_vec()
            }
            (Context::EntryChange(names), _) => {
                let both = &names.directories;
                let directories =
                    directories(group, if both[0] == both[1] { &both[..1] } else { both }, changed);
                let names_delegated = self.delegator().delegate_entries(group.state(), now.mono, &names);
                pb::NamesReply { directories, names_delegated }.encode_to_vec()
            }
            (Context::Batch(contexts), Reply::Batch(responses)) => self.batch_reply(&contexts, responses)?,
            (Context::Grant(session, ..), Reply::Grant(grant)) => {
                self.grant_reply(session, grant)?.encode_to_vec()
            }
            (Context::OpenedSession(client, read_epoch, regions), Reply::Session(session)) => {
                let reply = self.opened_session(session, client, read_epoch);
                pb::OpenSessionReply { regions: regions.map(|region| *region), ..reply }.encode_to_vec()
            }
            (Context::PutClass, Reply::Class(id)) => {
                classes::put_reply(self.cluster, group, now.mono, id)?.encode_to_vec()
            }
            (Context::DerivedClass, _) => {
                return Err(CallError::Unavailable {
                    message: "the class has just been created; repeat the request".into(),
                });
            }
            (Context::SetClass, Reply::Changed(changed)) => pb::SetClassReply { changed }.encode_to_vec(),
            (Context::Restored, Reply::Attr(attr)) => {
                pb::RestoreTrashReply { inode: attr.inode.raw() }.encode_to_vec()
            }
            (Context::RestoredBatch(known), Reply::Batch(results)) => {
                trash::restored(known, results).encode_to_vec()
            }
            (Context::Purged, Reply::Changed(purged)) => pb::PurgeTrashReply { purged }.encode_to_vec(),
            (Context::Setting(setting), Reply::Done) => {
                settings::status(self.cluster, group.state(), setting)?.encode_to_vec()
            }
            (Context::Topology, Reply::Done) => {
                topology::reply(&self.cluster.registry, &group.state().topology()).encode_to_vec()
            }
            (Context::Regions(notes), Reply::Done) => regions::changed(
                self.cluster,
                self.cell.leads.then_some(&self.cell.ledger),
                group,
                now,
                notes,
            ),
            (Context::JoinToken(wanted), Reply::Done) => join::reply(self.cluster, group, now, &wanted)?,
            (Context::Cells(reply), response) => cells::changed(group.state(), reply, &response),
            (Context::Security(wanted), Reply::Done) => security::reply(self.cluster, group, now, *wanted),
            (Context::Export(planned), Reply::Done) => exports::changed(group.state(), planned),
            (Context::Recorded(body) | Context::Prepared(body), _) => body,
            (Context::Credit(session, account), _) => {
                let granted = Some(group.state().accounts().last_credit(account, session).into());
                pb::TakeCreditReply { granted, is_unlimited: false }.encode_to_vec()
            }
            (Context::Revocations(session), _) => locks::revocations(group.state(), session),
            (Context::Upgraded(reply), Reply::Done) => reply.encode_to_vec(),
            (Context::Changed(done), Reply::Done) => pb::MembershipReply { done }.encode_to_vec(),
            (Context::Registered(request), Reply::Server(server)) => chunkserver::registration::registered(
                &mut self.cluster.registry,
                group,
                now.mono,
                conn,
                &request,
                server,
            ),
            (_, response) => return Err(mismatched(&response)),
        })
    }

    /// Registers a session that was opened or reclaimed over this connection, and returns the reply.
    fn opened_session(
        &mut self,
        session: SessionId,
        client: ClientId,
        read_epoch: u64,
    ) -> pb::OpenSessionReply {
        let group = self.group;
        let now = self.now.mono;
        let conn = self.conn;
        self.cell.sessions.opened(session, client, now);
        self.cell.sessions.resumed(session, conn, now);
        let epoch = lease::epoch_at(group.state().format_version(), read_epoch);
        self.cell.leases.opened(session, epoch, now);
        let reply = metadata::sessions::session_reply(&self.cluster.config, group.state(), session);
        let read_lease_ms = (epoch > 0).then_some(lease::TERM.as_millis() as u32);
        let write_back_bytes = Some(self.delegator().reserve(group.state(), session, now));
        pb::OpenSessionReply { read_lease_ms, write_back_bytes, ..reply }
    }

    /// Applies the side effects of a response to the cell.
    fn apply_side_effects(&mut self, context: &Context, response: &Reply) {
        let group = self.group;
        let now = self.now.mono;
        match (context, response) {
            // A cut, the snapshot for a replication round, has pinned the chunk since the grant was proposed.
            // `LeaseHeld` then means that the writer must wait for the chunk's clone, so no lease is recalled.
            (Context::Grant(_, inode, index), Reply::Refused(FsError::LeaseHeld))
                if group.state().cuts().extent_to_clone((*inode, *index)).is_some() => {}
            (
                Context::Grant(_, inode, index) | Context::Recalling(inode, index),
                Reply::Refused(FsError::LeaseHeld),
            ) => {
                self.cell.recaller(self.out).recall(group.state(), *inode, *index, now);
            }
            (Context::Resized(inode, size), Reply::Refused(FsError::LeaseHeld)) => {
                let old = group.state().namespace().attributes(*inode).map_or(0, |attr| attr.size);
                if let Some(index) = ChunkIndex::of_offset(old.min(*size)) {
                    self.cell.recaller(self.out).recall(group.state(), *inode, index, now);
                }
            }
            (Context::Creation(Creation { session, open: Some(number), .. }), Reply::Attr(attr)) => {
                self.cell.sessions.open(*session, attr.inode, *number);
            }
            (Context::Returning(session), Reply::Attr(attr)) => {
                self.cell.leases.release(*session, attr.inode, Rights::BUFFER_DATA)
            }
            // The close may have been refused, or have got the stored reply of another request. The session then still
            // exists and must stay registered, so that it expires.
            (Context::ClosedSession(session), _)
                if !group.state().session_table().session_exists(*session) =>
            {
                self.cell.sessions.closed(*session)
            }
            _ => {}
        }
    }

    fn grant_reply(
        &mut self,
        session: SessionId,
        grant: WriteGrant,
    ) -> Result<pb::GrantWriteReply, CallError> {
        let state = self.group.state();
        let now = self.now;
        let conn = self.conn;
        // Placement counts the new chunk against its servers until their next heartbeats.
        if grant.fresh {
            for server in &grant.servers {
                self.cluster.registry.record_assignment(*server);
            }
        }

        let row = state.chunk(grant.chunk);
        let code = row.as_ref().filter(|row| row.lease == Some(session)).and_then(|row| row.layout.code());
        let locator = Locator { cluster: self.cluster, ledger: &self.cell.ledger, state, now, session };
        let below = row.as_ref().map(|row| locator.below(None, row)).transpose()?.flatten();

        let registry = &self.cluster.registry;
        let tokens = &self.cluster.tokens;
        let writer_region = self.cluster.location_of(conn).map_or("", |place| place.region);
        let date = self.cell.snapshots.voider.date(super::tokens::unix_seconds(now));
        // `code` is set only for an erasure-coded chunk whose lease the session still holds. Its writer gets a write
        // token for each shard and one read token. A writer of full copies gets one write token.
        let (token, servers, part_tokens) = match code {
            // This is a repeated reply for a lease that has ended, and the chunk may be shared by now. It has no write
            // token, so the sender makes a new request.
            None if row.as_ref().is_none_or(|row| row.lease != Some(session)) => {
                (Bytes::new(), registry.in_order(&grant.servers), Vec::new())
            }
            None => (
                tokens.for_writing(date, session, state, &grant, ReplicaId::full_copy(grant.chunk)),
                registry.chain(writer_region, grant.chunk, &grant.servers, now.mono),
                Vec::new(),
            ),
            Some(code) => {
                let parts = (1..=code.shards()).filter_map(|index| ReplicaId::new(grant.chunk, index));
                let to_write =
                    parts.map(|part| tokens.for_writing(date, session, state, &grant, part)).collect();
                let to_read = tokens.for_reading(now, session, grant.chunk, grant.base_version);
                (to_read, registry.in_order(&grant.servers), to_write)
            }
        };
        Ok(pb::GrantWriteReply {
            chunk: grant.chunk.raw(),
            version: grant.version.raw(),
            servers: addresses(self.cluster, state, servers),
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

    /// Builds the reply to a batch.
    fn batch_reply(&mut self, contexts: &[Context], responses: Vec<Reply>) -> Result<Vec<u8>, CallError> {
        let group = self.group;
        let now = self.now.mono;
        let mut answers = Vec::with_capacity(responses.len());
        for (context, response) in contexts.iter().zip(responses) {
            self.apply_side_effects(context, &response);
            answers.push(match response {
                Reply::Done => {
                    let names_delegated = match context {
                        Context::EntryChange(names) => {
                            self.delegator().delegate_entries(group.state(), now, names)
                        }
                        _ => false,
                    };
                    pb::BatchAnswer { names_delegated, ..Default::default() }
                }
                Reply::Attr(attr) => {
                    let CreatorRights { object, parent } = match context {
                        Context::Creation(creation) => {
                            self.delegator().delegate_to_creator(group.state(), now, creation, &attr)
                        }
                        _ => CreatorRights::default(),
                    };
                    let attr = Some(attr.into());
                    pb::BatchAnswer {
                        attr,
                        refusal: 0,
                        delegated: object.intersects(Rights::BUFFER),
                        names_delegated: parent.intersects(Rights::BUFFER_ENTRIES),
                    }
                }
                Reply::Refused(error) => pb::BatchAnswer { refusal: error.code(), ..Default::default() },
                response => return Err(mismatched(&response)),
            });
        }
        Ok(pb::BatchReply { answers }.encode_to_vec())
    }
}

/// Converts a refusal by the state into the error that the client sees.
fn check_refusal(context: Context, response: Reply) -> Result<(Context, Reply), CallError> {
    match response {
        Reply::Refused(error) if matches!(context, Context::Regions(_)) => Err(regions::not_applied(error)),
        Reply::Refused(error) if matches!(context, Context::JoinToken(_)) => Err(join::refusal(error)),
        Reply::Refused(error) if matches!(context, Context::Cells(_)) => Err(cells::not_applied(error)),
        Reply::Refused(error) if matches!(context, Context::Security(_)) => Err(security::not_applied(error)),
        Reply::Refused(error) => Err(match context {
            Context::Export(planned) => exports::not_applied(error, &planned.name),
            _ => CallError::Refused(error),
        }),
        other => Ok((context, other)),
    }
}

/// Returns the current attributes of directories, and the other inodes changed with them.
fn directories(group: &Group, inodes: &[InodeId], changed: &[InodeId]) -> Option<pb::Directories> {
    let state = group.state();
    let attrs =
        inodes.iter().filter_map(|inode| state.namespace().attributes(*inode).ok()).map(Into::into).collect();
    let others = changed.iter().filter(|inode| !inodes.contains(inode)).map(|inode| inode.raw()).collect();
    Some(pb::Directories { index: state.applied_index(), attrs, others })
}

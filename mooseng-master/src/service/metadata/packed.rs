//! Handlers for chunk reservations and the commits of their chunks.

use std::time::Duration;

use mooseng_meta::chunk_reservation::{
    self, CHUNK_RESERVATIONS_MAX, RESERVED_CHUNKS_MAX, RESERVED_VERSION, ReturnedChunks,
};
use mooseng_meta::{ContentCommand, MetaState, Reply, ReserveChunks};
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::limits::{self, FAILED_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{ChunkId, ClassId, FormatVersion, FsError, ServerId, SessionId};

use super::call::Call;
use super::operation::Change;
use crate::conn::ConnId;
use crate::group::Now;
use crate::service::action::{ChangeRequest, Context};
use crate::service::cluster::Cluster;
use crate::service::decoding::{at_most, inode, session_of};
use crate::service::placement::place_in;
use crate::service::reply_parts::{addresses, mismatched, unknown_servers};
use crate::service::screen::Screen;
use crate::service::space::Space;

const _: () = assert!(RESERVED_CHUNKS_MAX == limits::RESERVED_CHUNKS_MAX, "clients rely on this limit");
const _: () = assert!(
    chunk_reservation::PACKED_BYTES_MAX as usize == limits::PACKED_BYTES_MAX,
    "clients rely on this limit"
);

impl Change for pb::ReserveChunksRequest {
    const SINCE: FormatVersion = FormatVersion::PACKED;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    /// It affects only what its session holds.
    fn confine(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }

    /// The command is proposed even if no servers were found, because it may also give back earlier reservations.
    fn command(self, call: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let Call { groups, conn, now, .. } = *call;
        at_most(self.count as usize, RESERVED_CHUNKS_MAX as usize, "count")?;
        at_most(self.failed_servers.len(), FAILED_MAX, "failed_servers")?;
        at_most(self.returned.len(), CHUNK_RESERVATIONS_MAX, "returned")?;
        let class = ClassId::from_raw(self.class.try_into().map_err(|_| BadMessage { field: "class" })?);
        let session = session_of(self.meta);
        let group = groups.of_session(session)?;
        group.must_take_changes()?;

        let failed: Vec<ServerId> = self.failed_servers.iter().copied().map(ServerId::from_raw).collect();
        let space = Space {
            cluster: call.cluster,
            availabilities: &call.cells.state(group.cell()).ledger.availabilities,
        };
        // A count of 0 only gives reservations back.
        let servers =
            if self.count > 0 { place(&space, group.state(), now.mono, class, conn, &failed) } else { None };
        let returned = |range: &pb::ReturnedChunks| ReturnedChunks {
            first: ChunkId::from_raw(range.first),
            used: range.used,
        };
        let command = ReserveChunks {
            session,
            returned: self.returned.iter().map(returned).collect(),
            class,
            count: self.count,
            servers: servers.unwrap_or_default(),
        };
        Ok(ChangeRequest::new(self.meta, command, Context::ReservedChunks(session, self.count)))
    }
}

/// Returns the servers of a reservation, or `None` if the placement falls short of the class. A reservation fixes the
/// servers of many files, so in a temporary shortage the client uses grants, which decide for each chunk and can wait.
fn place(
    space: &Space<'_>,
    state: &MetaState,
    now: Duration,
    class: ClassId,
    conn: ConnId,
    failed: &[ServerId],
) -> Option<Vec<ServerId>> {
    let class = state.goals().at_home(state.goals().class(class)?);
    let choice = place_in(space.cluster, state, now, Some(&class), space.cluster.location_of(conn), failed);
    let is_complete =
        choice.missing.is_empty() || choice.placed.len() >= space.copies_possible(state, &class);
    let matches_labels = choice.placed.iter().all(|placed| placed.is_right);
    (is_complete && matches_labels && !choice.must_wait).then(|| choice.servers())
}

/// Builds the reply to a session's request for `count` ids.
pub(in crate::service) fn reply(
    cluster: &mut Cluster,
    state: &MetaState,
    now: Now,
    session: SessionId,
    conn: ConnId,
    count: u32,
    response: &Reply,
) -> Result<pb::ReserveChunksReply, CallError> {
    let first = match *response {
        Reply::Chunks(first) => first,
        Reply::Done if count == 0 => return Ok(pb::ReserveChunksReply::default()),
        Reply::Done => return Err(FsError::NoSpace.into()),
        _ => return Err(mismatched(response)),
    };
    // A repeated request may get the stored reply about a reservation that has ended.
    let row = state
        .chunk_table()
        .chunk_reservation(first)
        .filter(|row| row.session == session)
        .ok_or(FsError::NoSpace)?;
    // The commit of a reserved chunk records a copy on every server of the reservation, so the chain must leave none
    // out.
    let writer = cluster.location_of(conn).map_or("", |place| place.region);
    let chain = cluster.registry.chain(writer, first, &row.servers, now.mono);
    if chain.len() < row.servers.len() {
        // A server that was removed from the cluster will not return. Any other may yet register with this leader.
        let is_forgotten = |id: &ServerId| state.servers().iter().all(|known| known.server != *id);
        return Err(if row.servers.iter().any(is_forgotten) {
            FsError::NoSpace.into()
        } else {
            unknown_servers()
        });
    }
    for server in &row.servers {
        cluster.registry.record_assignment(*server);
    }
    Ok(pb::ReserveChunksReply {
        first: first.raw(),
        count: row.count,
        version: RESERVED_VERSION.raw(),
        servers: addresses(cluster, state, chain),
        token: cluster.tokens.for_reservation(now, first, &row),
    })
}

/// Converts a commit in a batch.
pub(super) fn commit(meta: Option<pb::RequestMeta>, request: pb::CommitPackedRequest) -> ChangeRequest {
    let session = session_of(meta);
    let chunk = ChunkId::from_raw(request.chunk);
    let command =
        ContentCommand::CommitPacked { session, inode: inode(request.inode), chunk, length: request.length };
    ChangeRequest::new(meta, command, Context::Attr)
}

//! The cluster, its clients and its chunkservers.

use mooseng_types::{
    ChunkId, ClassId, ClusterId, FileKind, FormatVersion, FsError, InodeFlags, ServerId, SessionId, TimeNs,
    Topology,
};

use super::{class, lease};
use crate::ChunkRow;
use crate::codec::v1::row::{self, Number};
use crate::inode::InodeRow;
use crate::key;
use crate::reply::Reply;
use crate::server::{ServerMode, ServerPlace, ServerRow};
use crate::session::{SessionRecord, Window};
use crate::settings::Settings;
use crate::tables::Tables;

/// World-writable, as in MooseFS, so that any user can start using a new cluster.
const ROOT_MODE: u16 = 0o777;

/// Creates the root directory.
pub(crate) fn bootstrap(
    t: &mut Tables,
    stamp: TimeNs,
    cluster: ClusterId,
    copies: u8,
) -> Result<Reply, FsError> {
    if t.settings.is_some() {
        return Err(FsError::Exists);
    }

    let settings = Settings { cluster, copies };
    t.settings = Some(settings);
    t.rows.put(&key::SETTINGS, settings.encode().into());
    let root = t.cell.root();
    let row = InodeRow {
        kind: FileKind::Directory,
        mode: ROOT_MODE,
        uid: 0,
        gid: 0,
        nlink: 2,
        rdev: 0,
        size: 0,
        atime: stamp,
        mtime: stamp,
        ctime: stamp,
        btime: stamp,
        parent: root,
        content: 0,
        xattr_names: 0,
        class: ClassId::from_raw(0),
        flags: InodeFlags::NONE,
        allocated: None,
    };
    t.put_inode(root, &row);
    t.counters.totals.inodes += 1;
    class::create_predefined(t);
    Ok(Reply::Done)
}

/// Returns the client's session, creating it if necessary. A lapsed session becomes active again.
pub(crate) fn open_session(t: &mut Tables, client: &[u8; 16], name: &str) -> Result<Reply, FsError> {
    if let Some(known) = t.row::<Number>(&key::client(client)) {
        super::lapse::end(t, known.session());
        return Ok(Reply::Session(known.session()));
    }
    let session = t.new_session()?;
    let record = SessionRecord { client: *client, name: name.to_owned() };
    t.rows.put(&key::client(client), Number(session.raw()).encode().into());
    t.rows.put(&key::session(session), record.encode().into());
    t.windows.insert(session, Window { acked_below: 0, highest: 0, dirty: true });
    Ok(Reply::Session(session))
}

/// Ends what the session's previous process was writing. Its successor does not know what the copies have received.
pub(crate) fn restart_session(t: &mut Tables, session: SessionId) -> Reply {
    super::lock::end_write_leases(t, session, None);
    end_writes(t, session, lease::skip_version);
    Reply::Done
}

/// Ends a session's reservations and write leases, after `prepare` has seen each leased chunk.
fn end_writes(t: &mut Tables, session: SessionId, prepare: fn(&mut ChunkRow)) {
    super::chunk_reservation::end_session(t, session);
    super::credit::end_session(t, session);
    let leases = t
        .rows
        .collect(&key::leases(session), &[], usize::MAX, |key, _| ChunkId::from_raw(key::number_at(key, 9)));
    for chunk in leases {
        let Some(mut row) = t.chunk(chunk) else { continue };
        let file_size = t.inode(row.inode).map_or(0, |file| file.size);
        prepare(&mut row);
        lease::end_with_session(t, chunk, row, file_size);
    }
}

/// Ends a session with its leases, reservations and stored replies. Succeeds if the session is already gone.
pub(crate) fn close_session(t: &mut Tables, session: SessionId) -> Reply {
    let Some(record) = t.row::<SessionRecord>(&key::session(session)) else { return Reply::Done };
    super::lock::end_session(t, session);
    super::confine::end_session(t, session);
    end_writes(t, session, |_| {});
    for key in t.rows.collect(&key::responses(session), &[], usize::MAX, |key, _| key.to_vec()) {
        t.rows.delete_written_once(&key);
    }
    t.rows.delete(&key::client(&record.client));
    t.rows.delete(&key::session(session));
    t.rows.delete(&key::window(session));
    t.windows.remove(&session);
    super::lapse::end(t, session);
    Reply::Done
}

/// Returns the server's id, allocating one if necessary, and updates its name, address and location.
pub(crate) fn register_server(
    t: &mut Tables,
    uuid: [u8; 16],
    name: &str,
    address: &str,
    place: ServerPlace,
) -> Reply {
    let known = t.row::<Number>(&key::server_uuid(&uuid)).and_then(Number::server);
    let server = known.unwrap_or_else(|| t.new_server());
    let mode = t.row::<ServerRow>(&key::server(server)).map_or(ServerMode::Normal, |row| row.mode);
    let row = ServerRow { server, uuid, name: name.to_owned(), address: address.to_owned(), place, mode };
    if known.is_none() {
        t.rows.put(&key::server_uuid(&uuid), Number(server.raw().into()).encode().into());
    }
    t.rows.put(&key::server(server), row.encode(t.format_version).into());
    Reply::Server(server)
}

/// Sets a server's mode.
pub(crate) fn set_server_mode(t: &mut Tables, server: ServerId, mode: ServerMode) -> Result<Reply, FsError> {
    let mut row = t.row::<ServerRow>(&key::server(server)).ok_or(FsError::NotFound)?;
    row.mode = mode;
    t.rows.put(&key::server(server), row.encode(t.format_version).into());
    Ok(Reply::Done)
}

/// Unregisters a server, unless a row of this cell lists a copy on it.
pub(crate) fn forget_server(t: &mut Tables, server: ServerId) -> Result<Reply, FsError> {
    let row = t.row::<ServerRow>(&key::server(server)).ok_or(FsError::NotFound)?;
    let holds = !t.rows.collect(&key::replicas_on(server), &[], 1, |_, _| ()).is_empty();
    // An incomplete index cannot prove that the server is empty.
    if holds || t.indexed_to().is_some() {
        return Err(FsError::NotEmpty);
    }
    t.rows.delete(&key::server(server));
    t.rows.delete(&key::server_uuid(&row.uuid));
    Ok(Reply::Done)
}

/// Replaces the topology.
pub(crate) fn set_topology(t: &mut Tables, topology: &Topology) -> Reply {
    t.rows.put(&key::TOPOLOGY, row::class::encode_topology(topology));
    Reply::Done
}

/// Relates this stamp to steady time.
pub(crate) fn adjust_clock(t: &mut Tables, stamp: TimeNs, steady: TimeNs) -> Result<Reply, FsError> {
    if t.format_version < FormatVersion::REGIONS {
        return Err(FsError::NotSupported);
    }
    t.clock.adjust(stamp, steady);
    Ok(Reply::Done)
}

/// Raises the format version, enabling that format version's formats. The current or a lower format version has no effect.
pub(crate) fn raise_format_version(t: &mut Tables, format_version: FormatVersion) -> Reply {
    if format_version > t.format_version {
        let had_codes = t.format_version >= FormatVersion::CODES;
        let was_trash_mirrored = t.is_trash_mirrored();
        t.format_version = format_version;
        t.rows.put(&key::FORMAT_VERSION, Number(format_version.raw().into()).encode().into());
        class::create_predefined(t);
        if t.is_trash_mirrored() && !was_trash_mirrored {
            super::trash::begin_mirroring(t);
        }
        // A new cell needs no further step.
        super::usage::advance(t);
        if !had_codes {
            class::create_predefined_coded(t);
        }
    }
    Reply::Done
}

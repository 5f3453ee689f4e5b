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
    tables: &mut Tables,
    stamp: TimeNs,
    cluster: ClusterId,
    copies: u8,
) -> Result<Reply, FsError> {
    if tables.settings.is_some() {
        return Err(FsError::Exists);
    }

    let settings = Settings { cluster, copies };
    tables.settings = Some(settings);
    tables.rows.put(&key::SETTINGS, settings.encode().into());
    let root = tables.cell.root();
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
    tables.put_inode(root, &row);
    tables.counters.totals.inodes += 1;
    class::create_predefined(tables);
    Ok(Reply::Done)
}

/// Returns the client's session, creating it if necessary. A lapsed session becomes active again.
pub(crate) fn open_session(tables: &mut Tables, client: &[u8; 16], name: &str) -> Result<Reply, FsError> {
    if let Some(known) = tables.row::<Number>(&key::client(client)) {
        super::lapse::end(tables, known.session());
        return Ok(Reply::Session(known.session()));
    }
    let session = tables.new_session()?;
    let record = SessionRecord { client: *client, name: name.to_owned() };
    tables.rows.put(&key::client(client), Number(session.raw()).encode().into());
    tables.rows.put(&key::session(session), record.encode().into());
    tables.windows.insert(session, Window { acked_below: 0, highest: 0, dirty: true });
    Ok(Reply::Session(session))
}

/// Ends what the session's previous process was writing. Its successor does not know what the copies have received.
pub(crate) fn restart_session(tables: &mut Tables, session: SessionId) -> Reply {
    super::lock::end_write_leases(tables, session, None);
    end_writes(tables, session, lease::skip_version);
    Reply::Done
}

/// Ends a session's chunk reservations, quota credit and write leases. `prepare` may change the row of each leased
/// chunk first.
fn end_writes(tables: &mut Tables, session: SessionId, prepare: fn(&mut ChunkRow)) {
    super::chunk_reservation::end_session(tables, session);
    super::credit::end_session(tables, session);
    let leases = tables
        .rows
        .collect(&key::leases(session), &[], usize::MAX, |key, _| ChunkId::from_raw(key::number_at(key, 9)));
    for chunk in leases {
        let Some(mut row) = tables.chunk(chunk) else { continue };
        let file_size = tables.inode(row.inode).map_or(0, |file| file.size);
        prepare(&mut row);
        lease::end_with_session(tables, chunk, row, file_size);
    }
}

/// Ends a session with its leases, reservations and stored replies. Succeeds if the session is already gone.
pub(crate) fn close_session(tables: &mut Tables, session: SessionId) -> Reply {
    let Some(record) = tables.row::<SessionRecord>(&key::session(session)) else { return Reply::Done };
    super::lock::end_session(tables, session);
    super::confine::end_session(tables, session);
    end_writes(tables, session, |_| {});
    for key in tables.rows.collect(&key::responses(session), &[], usize::MAX, |key, _| key.to_vec()) {
        tables.rows.delete_written_once(&key);
    }
    tables.rows.delete(&key::client(&record.client));
    tables.rows.delete(&key::session(session));
    tables.rows.delete(&key::window(session));
    tables.windows.remove(&session);
    super::lapse::end(tables, session);
    Reply::Done
}

/// Returns the server's id, allocating one if necessary, and updates its name, address and location.
pub(crate) fn register_server(
    tables: &mut Tables,
    uuid: [u8; 16],
    name: &str,
    address: &str,
    place: ServerPlace,
) -> Reply {
    let known = tables.row::<Number>(&key::server_uuid(&uuid)).and_then(Number::server);
    let server = known.unwrap_or_else(|| tables.new_server());
    let mode = tables.row::<ServerRow>(&key::server(server)).map_or(ServerMode::Normal, |row| row.mode);
    let row = ServerRow { server, uuid, name: name.to_owned(), address: address.to_owned(), place, mode };
    if known.is_none() {
        tables.rows.put(&key::server_uuid(&uuid), Number(server.raw().into()).encode().into());
    }
    tables.rows.put(&key::server(server), row.encode(tables.format_version).into());
    Reply::Server(server)
}

/// Sets a server's mode.
pub(crate) fn set_server_mode(
    tables: &mut Tables,
    server: ServerId,
    mode: ServerMode,
) -> Result<Reply, FsError> {
    let mut row = tables.row::<ServerRow>(&key::server(server)).ok_or(FsError::NotFound)?;
    row.mode = mode;
    tables.rows.put(&key::server(server), row.encode(tables.format_version).into());
    Ok(Reply::Done)
}

/// Unregisters a server, unless a row of this cell lists a copy on it.
pub(crate) fn forget_server(tables: &mut Tables, server: ServerId) -> Result<Reply, FsError> {
    let row = tables.row::<ServerRow>(&key::server(server)).ok_or(FsError::NotFound)?;
    let holds = !tables.rows.collect(&key::replicas_on(server), &[], 1, |_, _| ()).is_empty();
    // An incomplete index cannot prove that the server is empty.
    if holds || tables.indexed_to().is_some() {
        return Err(FsError::NotEmpty);
    }
    tables.rows.delete(&key::server(server));
    tables.rows.delete(&key::server_uuid(&row.uuid));
    Ok(Reply::Done)
}

/// Replaces the topology.
pub(crate) fn set_topology(tables: &mut Tables, topology: &Topology) -> Reply {
    tables.rows.put(&key::TOPOLOGY, row::class::encode_topology(topology));
    Reply::Done
}

/// Relates this stamp to steady time.
pub(crate) fn adjust_clock(tables: &mut Tables, stamp: TimeNs, steady: TimeNs) -> Result<Reply, FsError> {
    if tables.format_version < FormatVersion::REGIONS {
        return Err(FsError::NotSupported);
    }
    tables.clock.adjust(stamp, steady);
    Ok(Reply::Done)
}

/// Raises the format version, enabling that format version's formats. The current or a lower format version has no effect.
pub(crate) fn raise_format_version(tables: &mut Tables, format_version: FormatVersion) -> Reply {
    if format_version > tables.format_version {
        let had_codes = tables.format_version >= FormatVersion::CODES;
        let was_trash_mirrored = tables.namespace().is_trash_mirrored();
        tables.format_version = format_version;
        tables.rows.put(&key::FORMAT_VERSION, Number(format_version.raw().into()).encode().into());
        class::create_predefined(tables);
        if tables.namespace().is_trash_mirrored() && !was_trash_mirrored {
            super::snapshot::begin_mirroring_trash(tables);
        }
        // This starts the backfill of the usage totals. A new cell has so few objects that this one step completes it.
        super::usage::advance(tables);
        if !had_codes {
            class::create_predefined_coded(tables);
        }
    }
    Reply::Done
}

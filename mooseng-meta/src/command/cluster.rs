//! Commands on the cluster itself, its clients and its chunkservers.

use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{
    ChunkId, ChunkIndex, ClusterId, FormatVersion, FsError, InodeId, ServerId, SessionId, TimeNs, Topology,
};

use super::{Command, LeaseChanges, RegionCommand, TokenCommand, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::event::EventRecord;
use crate::op::{event, index, lapse, member, reserve, setting};
use crate::response::Response;
use crate::server::{ServerMode, ServerPlace};
use crate::tables::Tables;

/// A change to the cluster, its sessions or its chunkservers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClusterCommand {
    /// Creates the root directory, once per cluster.
    Bootstrap {
        /// The cluster's identity.
        cluster: ClusterId,
        /// The default number of copies per chunk.
        copies: u8,
    },
    /// Opens a session. The same client gets the same session.
    OpenSession {
        /// The client's random identity.
        client: [u8; 16],
        /// Host and mount point, for display.
        name: String,
    },
    /// Ends a session and its leases. The leader also uses it to expire a session.
    CloseSession {
        /// The session.
        session: SessionId,
    },
    /// Marks a session that timed out. Its client reclaims it with [`ClusterCommand::OpenSession`].
    LapseSession {
        /// The session.
        session: SessionId,
    },
    /// Ends a write lease of a lapsed session, because another client or repair needs the chunk.
    RevokeLease {
        /// The file.
        inode: InodeId,
        /// The chunk of the file.
        index: ChunkIndex,
    },
    /// Registers a chunkserver. A known server keeps its id, and its name and address are updated.
    RegisterServer {
        /// The server's random identity.
        uuid: [u8; 16],
        /// The display name.
        name: String,
        /// The address at which it serves chunks.
        address: String,
        /// Its location; `None` below [`FormatVersion::CLASSES`].
        place: Option<ServerPlace>,
    },
    /// Raises the cluster's format version, allowing that format version's formats to be written. Never lowers it.
    RaiseLevel {
        /// The format version.
        level: FormatVersion,
    },
    /// Adds chunks that predate the server-to-chunk index to it.
    IndexChunks {
        /// The first chunk, where indexing resumes.
        from: ChunkId,
        /// The number of chunks, at most [`INDEX_MAX`](crate::INDEX_MAX).
        count: u32,
    },
    /// Reserves inode numbers for a client that creates objects under a delegation.
    ReserveInodes,
    /// Sets a chunkserver's mode.
    SetServerMode {
        /// The server.
        server: ServerId,
        /// The new mode.
        mode: ServerMode,
    },
    /// Unregisters a chunkserver that no row refers to. If it returns, it gets a new id.
    ForgetServer {
        /// The server.
        server: ServerId,
    },
    /// Sets a cluster setting.
    SetValue {
        /// Its name.
        name: String,
        /// The value in display form; `None` for the default.
        value: Option<String>,
    },
    /// Replaces the topology.
    SetTopology {
        /// Machine locations by address.
        topology: Topology,
    },
    /// Appends to the event log.
    RecordEvents {
        /// At most [`RECORDS_MAX`](crate::event::RECORDS_MAX) records.
        records: Vec<EventRecord>,
    },
    /// Changes the regions.
    Region(RegionCommand),
    /// Changes the join tokens.
    JoinToken(TokenCommand),
    /// Relates the entry's stamp to steady time. This is the only entry whose stamp may set the clock back.
    AdjustClock {
        /// The steady time at the entry's stamp.
        steady: TimeNs,
    },
}

impl From<ClusterCommand> for Command {
    fn from(command: ClusterCommand) -> Self {
        Self::Cluster(command)
    }
}

/// Decodes a format version that this release supports. It must not apply an entry that raises the cluster beyond those.
fn known_format_version(r: &mut Reader<'_>) -> Result<FormatVersion, CodecError> {
    let format_version = FormatVersion::from_raw(r.narrow()?);
    if SUPPORTED.has(format_version) { Ok(format_version) } else { Err(CodecError::Value("level")) }
}

/// Encodes a command that names only a session.
fn encode_session(w: &mut Writer, tag: u8, session: SessionId) {
    w.u8(tag);
    w.session(session);
}

impl ClusterCommand {
    /// Returns the lowest format version that allows the command in the log.
    pub(super) fn format_version(&self) -> FormatVersion {
        match self {
            Self::RegisterServer { place: Some(_), .. }
            | Self::SetServerMode { .. }
            | Self::ForgetServer { .. } => FormatVersion::CLASSES,
            Self::SetValue { .. } | Self::SetTopology { .. } => FormatVersion::ADMINISTRATION,
            Self::IndexChunks { .. } => FormatVersion::IDENTITY,
            Self::JoinToken(_) => FormatVersion::OPERATIONS,
            Self::ReserveInodes => FormatVersion::DELEGATED_OPS,
            Self::LapseSession { .. } | Self::RevokeLease { .. } => FormatVersion::RECLAIM,
            Self::Region(_) | Self::AdjustClock { .. } => FormatVersion::REGIONS,
            Self::RecordEvents { .. } => FormatVersion::OPERATIONS,
            Self::Bootstrap { .. }
            | Self::OpenSession { .. }
            | Self::CloseSession { .. }
            | Self::RegisterServer { place: None, .. }
            | Self::RaiseLevel { .. } => FormatVersion::FIRST,
        }
    }

    /// Returns the files whose write leases may change.
    pub(super) fn lease_changes(&self) -> LeaseChanges {
        match self {
            Self::CloseSession { .. } => LeaseChanges::Any,
            Self::RevokeLease { inode, .. } => LeaseChanges::Of(*inode),
            Self::Bootstrap { .. }
            | Self::LapseSession { .. }
            | Self::OpenSession { .. }
            | Self::RegisterServer { .. }
            | Self::RaiseLevel { .. }
            | Self::IndexChunks { .. }
            | Self::ReserveInodes
            | Self::SetServerMode { .. }
            | Self::ForgetServer { .. }
            | Self::SetValue { .. }
            | Self::Region(_)
            | Self::JoinToken(_)
            | Self::AdjustClock { .. }
            | Self::RecordEvents { .. }
            | Self::SetTopology { .. } => LeaseChanges::None,
        }
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        if let Self::SetTopology { topology } = self { topology.to_string().len() } else { 0 }
    }

    pub(super) fn run(&self, t: &mut Tables, stamp: TimeNs) -> Result<Response, FsError> {
        match self {
            Self::Bootstrap { cluster, copies } => member::bootstrap(t, stamp, *cluster, *copies),
            Self::OpenSession { client, name } => member::open_session(t, client, name),
            Self::CloseSession { session } => Ok(member::close_session(t, *session)),
            Self::LapseSession { session } => Ok(lapse::begin(t, stamp, *session)),
            Self::RevokeLease { inode, index } => Ok(lapse::revoke(t, *inode, *index)),
            Self::RegisterServer { uuid, name, address, place } => {
                let place = place.clone().unwrap_or_default();
                Ok(member::register_server(t, *uuid, name, address, place))
            }
            Self::RaiseLevel { level: format_version } => {
                Ok(member::raise_format_version(t, *format_version))
            }
            Self::IndexChunks { from, count } => index::chunks(t, *from, *count),
            Self::ReserveInodes => reserve::reserve(t, stamp),
            Self::SetServerMode { server, mode } => member::set_server_mode(t, *server, *mode),
            Self::ForgetServer { server } => member::forget_server(t, *server),
            Self::SetValue { name, value } => setting::set(t, name, value.as_deref()),
            Self::SetTopology { topology } => Ok(member::set_topology(t, topology)),
            Self::RecordEvents { records } => event::record(t, stamp, records),
            Self::Region(command) => command.run(t),
            Self::JoinToken(command) => command.run(t),
            Self::AdjustClock { steady } => member::adjust_clock(t, stamp, *steady),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Bootstrap { cluster, copies } => {
                w.u8(tag::BOOTSTRAP);
                w.raw(&cluster.bytes());
                w.u8(*copies);
            }
            Self::OpenSession { client, name } => {
                w.u8(tag::OPEN_SESSION);
                w.raw(client);
                w.bytes(name.as_bytes());
            }
            Self::CloseSession { session } => encode_session(w, tag::CLOSE_SESSION, *session),
            Self::LapseSession { session } => encode_session(w, tag::LAPSE_SESSION, *session),
            Self::RevokeLease { inode, index } => {
                w.u8(tag::REVOKE_LEASE);
                w.inode(*inode);
                w.var(index.raw().into());
            }
            Self::RegisterServer { uuid, name, address, place } => {
                w.u8(place.as_ref().map_or(tag::REGISTER_SERVER, |_| tag::REGISTER_PLACED_SERVER));
                w.raw(uuid);
                w.bytes(name.as_bytes());
                w.bytes(address.as_bytes());
                if let Some(place) = place {
                    w.place(place);
                }
            }
            Self::RaiseLevel { level: format_version } => {
                w.u8(tag::RAISE_LEVEL);
                w.var(format_version.raw().into());
            }
            Self::IndexChunks { from, count } => {
                w.u8(tag::INDEX_CHUNKS);
                w.chunk(*from);
                w.var((*count).into());
            }
            Self::ReserveInodes => w.u8(tag::RESERVE_INODES),
            Self::SetServerMode { server, mode } => {
                w.u8(tag::SET_SERVER_MODE);
                w.server(*server);
                w.mode(*mode);
            }
            Self::ForgetServer { server } => {
                w.u8(tag::FORGET_SERVER);
                w.server(*server);
            }
            Self::SetValue { name, value } => {
                w.u8(tag::SET_VALUE);
                w.bytes(name.as_bytes());
                w.option(value.as_ref(), |w, value| w.bytes(value.as_bytes()));
            }
            Self::SetTopology { topology } => {
                w.u8(tag::SET_TOPOLOGY);
                w.topology(topology);
            }
            Self::RecordEvents { records } => {
                w.u8(tag::RECORD_EVENTS);
                w.each(records, Writer::event_record);
            }
            Self::Region(command) => command.encode(w),
            Self::JoinToken(command) => command.encode(w),
            Self::AdjustClock { steady } => {
                w.u8(tag::ADJUST_CLOCK);
                w.time(*steady);
            }
        }
    }

    /// Decodes the command with this tag; `None` if it belongs to another family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        Ok(Some(match tag {
            tag::BOOTSTRAP => Self::Bootstrap { cluster: ClusterId::from_bytes(r.array()?), copies: r.u8()? },
            tag::OPEN_SESSION => Self::OpenSession { client: r.array()?, name: r.text()? },
            tag::CLOSE_SESSION => Self::CloseSession { session: r.session()? },
            tag::LAPSE_SESSION => Self::LapseSession { session: r.session()? },
            tag::REVOKE_LEASE => {
                Self::RevokeLease { inode: r.inode()?, index: ChunkIndex::from_raw(r.narrow()?) }
            }
            tag::REGISTER_SERVER => {
                Self::RegisterServer { uuid: r.array()?, name: r.text()?, address: r.text()?, place: None }
            }
            tag::REGISTER_PLACED_SERVER => Self::RegisterServer {
                uuid: r.array()?,
                name: r.text()?,
                address: r.text()?,
                place: Some(r.place()?),
            },
            tag::RAISE_LEVEL => Self::RaiseLevel { level: known_format_version(r)? },
            tag::INDEX_CHUNKS => Self::IndexChunks { from: r.chunk()?, count: r.narrow()? },
            tag::RESERVE_INODES => Self::ReserveInodes,
            tag::SET_SERVER_MODE => Self::SetServerMode { server: r.server()?, mode: r.mode()? },
            tag::FORGET_SERVER => Self::ForgetServer { server: r.server()? },
            tag::SET_VALUE => Self::SetValue { name: r.text()?, value: r.option(Reader::text)? },
            tag::SET_TOPOLOGY => Self::SetTopology { topology: r.topology()? },
            tag::CREATE_JOIN_TOKEN..=tag::REVOKE_JOIN_TOKEN => Self::JoinToken(TokenCommand::decode(tag, r)?),
            tag::RECORD_EVENTS => Self::RecordEvents { records: r.list(Reader::event_record)? },
            tag::ADJUST_CLOCK => Self::AdjustClock { steady: r.time()? },
            _ => return Ok(RegionCommand::decode(tag, r)?.map(Self::Region)),
        }))
    }
}

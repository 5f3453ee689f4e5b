//! Commands on the cluster itself, its clients and its chunkservers.

use mooseng_types::format_version::SUPPORTED;
use mooseng_types::{
    ChunkId, ChunkIndex, ClusterId, FormatVersion, FsError, InodeId, ServerId, SessionId, TimeNs, Topology,
};

use super::{
    CellCommand, Command, ConfineCommand, ExportCommand, InheritCommand, InstallCommand, LeaseChanges,
    MemberCommand, MergeCommand, PinCommand, QuotaCommand, RegionCommand, ReserveChunks, RoleCommand,
    SecurityCommand, SnapshotCommand, StageCommand, TimelineCommand, TokenCommand, TreeCommand, tag,
};
use crate::codec::{CodecError, Reader, Writer};
use crate::event::EventRecord;
use crate::op::{event, index, lapse, member, reserve, setting, usage};
use crate::reply::Reply;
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
    /// Stands for a request for which the masters have no space. Its `ENOSPC` is stored like any reply, so that all
    /// attempts of the request have one outcome.
    RefuseGrowth,
    /// Returns and makes chunk reservations.
    ReserveChunks(Box<ReserveChunks>),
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
    /// Changes the cell map, or seals a cell.
    Cell(CellCommand),
    /// Changes the snapshots and their subscribers.
    Snapshot(SnapshotCommand),
    /// Moves a cell through a promotion.
    Role(RoleCommand),
    /// Changes the members of a shared directory.
    Member(MemberCommand),
    /// The chunks that snapshots pin.
    Pin(PinCommand),
    /// Changes the join tokens.
    JoinToken(TokenCommand),
    /// Supports confined sessions.
    Confine(ConfineCommand),
    /// Changes the exports.
    Export(ExportCommand),
    /// Changes the security policy or the recorded certificates.
    Security(Box<SecurityCommand>),
    /// Makes a cell follow the root cell.
    Inherit(Box<InheritCommand>),
    /// Changes the chunks that are staged for an inbound round.
    Stage(StageCommand),
    /// Stages or installs a round of another cell.
    Install(Box<InstallCommand>),
    /// Maintains the map of a shared directory.
    Merge(Box<MergeCommand>),
    /// Begins a timeline, or takes a step of a restore.
    Timeline(Box<TimelineCommand>),
    /// Relates the entry's stamp to steady time. This is the only entry whose stamp may set the clock back.
    AdjustClock {
        /// The steady time at the entry's stamp.
        steady: TimeNs,
    },
    /// Ends the write leases and chunk reservations of a session that a new process continues.
    RestartSession {
        /// The session.
        session: SessionId,
    },
    /// Takes a step of the pending work on the directories' totals.
    AdvanceUsage,
    /// Changes a quota, or the credit under it.
    Quota(Box<QuotaCommand>),
    /// Changes the snapshots of trees, or copies a patch.
    Tree(Box<TreeCommand>),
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
            Self::Pin(_) | Self::Member(_) => FormatVersion::CELLS,
            Self::JoinToken(_) => FormatVersion::OPERATIONS,
            Self::Export(ExportCommand::SetS3Key { .. }) => FormatVersion::RESILIENCE,
            Self::Export(ExportCommand::SetRateLimit(_)) => FormatVersion::SITES,
            Self::Export(_) | Self::Confine(_) => FormatVersion::SECURITY,
            Self::Snapshot(SnapshotCommand::CutDespite { .. }) => FormatVersion::RESILIENCE,
            Self::Cell(_) | Self::Role(_) | Self::Snapshot(_) => FormatVersion::CELLS,
            Self::Inherit(_) | Self::Install(_) => FormatVersion::CELLS,
            Self::Merge(command) => command.format_version(),
            Self::Stage(_) => FormatVersion::CELLS,
            Self::Security(_) => FormatVersion::SECURITY,
            Self::Timeline(_) | Self::AdvanceUsage => FormatVersion::RESILIENCE,
            Self::Quota(command) => command.format_version(),
            Self::Tree(command) => command.format_version(),
            Self::ReserveChunks(_) => FormatVersion::PACKED,
            Self::ReserveInodes => FormatVersion::DELEGATED_OPS,
            Self::RefuseGrowth | Self::RestartSession { .. } => FormatVersion::RESILIENCE,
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
            // The end of a snapshot releases its pins.
            Self::RestartSession { .. }
            | Self::CloseSession { .. }
            | Self::Role(_)
            | Self::Timeline(_)
            | Self::Snapshot(_) => LeaseChanges::Any,
            Self::Tree(command) => command.lease_changes(),
            Self::Pin(command) => command.lease_changes(),
            // A former primary may still have leases on the chunks that a round replaces.
            Self::Install(_) => LeaseChanges::Any,
            Self::RevokeLease { inode, .. } => LeaseChanges::Of(*inode),
            Self::Bootstrap { .. }
            | Self::LapseSession { .. }
            | Self::OpenSession { .. }
            | Self::RegisterServer { .. }
            | Self::RaiseLevel { .. }
            | Self::IndexChunks { .. }
            | Self::Stage(_)
            | Self::AdvanceUsage
            | Self::Quota(_)
            | Self::ReserveInodes
            | Self::RefuseGrowth
            | Self::ReserveChunks(_)
            | Self::SetServerMode { .. }
            | Self::ForgetServer { .. }
            | Self::SetValue { .. }
            | Self::Region(_)
            | Self::JoinToken(_)
            | Self::Confine(_)
            | Self::Security(_)
            | Self::Export(_)
            | Self::Inherit(_)
            | Self::Cell(_)
            | Self::Member(_)
            | Self::Merge(_)
            | Self::AdjustClock { .. }
            | Self::RecordEvents { .. }
            | Self::SetTopology { .. } => LeaseChanges::None,
        }
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        match self {
            Self::SetTopology { topology } => topology.to_string().len(),
            Self::Inherit(command) => command.payload(),
            Self::Install(command) => command.payload(),
            Self::Merge(command) => command.payload(),
            Self::Security(command) => command.payload(),
            Self::Timeline(command) => command.payload(),
            _ => 0,
        }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        match self {
            Self::Bootstrap { cluster, copies } => member::bootstrap(tables, stamp, *cluster, *copies),
            Self::OpenSession { client, name } => member::open_session(tables, client, name),
            Self::CloseSession { session } => Ok(member::close_session(tables, *session)),
            Self::RestartSession { session } => Ok(member::restart_session(tables, *session)),
            Self::LapseSession { session } => Ok(lapse::begin(tables, stamp, *session)),
            Self::RevokeLease { inode, index } => Ok(lapse::revoke(tables, *inode, *index)),
            Self::RegisterServer { uuid, name, address, place } => {
                let place = place.clone().unwrap_or_default();
                Ok(member::register_server(tables, *uuid, name, address, place))
            }
            Self::RaiseLevel { level: format_version } => {
                Ok(member::raise_format_version(tables, *format_version))
            }
            Self::IndexChunks { from, count } => index::chunks(tables, *from, *count),
            Self::ReserveInodes => reserve::reserve(tables, stamp),
            Self::AdvanceUsage => Ok(usage::advance(tables)),
            Self::Quota(command) => command.run(tables),
            Self::Tree(command) => command.run(tables, stamp),
            Self::RefuseGrowth => Err(FsError::NoSpace),
            Self::ReserveChunks(command) => command.run(tables),
            Self::SetServerMode { server, mode } => member::set_server_mode(tables, *server, *mode),
            Self::ForgetServer { server } => member::forget_server(tables, *server),
            Self::SetValue { name, value } => setting::set(tables, name, value.as_deref()),
            Self::SetTopology { topology } => Ok(member::set_topology(tables, topology)),
            Self::RecordEvents { records } => event::record(tables, stamp, records),
            Self::Region(command) => command.run(tables),
            Self::Cell(command) => command.run(tables, stamp),
            Self::Pin(command) => command.run(tables),
            Self::Snapshot(command) => command.run(tables, stamp),
            Self::Role(command) => command.run(tables, stamp),
            Self::Member(command) => command.run(tables),
            Self::JoinToken(command) => command.run(tables),
            Self::Confine(command) => Ok(command.run(tables)),
            Self::Security(command) => command.run(tables, stamp),
            Self::Export(command) => command.run(tables),
            Self::Stage(command) => command.run(tables),
            Self::Inherit(command) => command.run(tables, stamp),
            Self::Install(command) => command.run(tables, stamp),
            Self::Merge(command) => command.run(tables),
            Self::Timeline(command) => command.run(tables),
            Self::AdjustClock { steady } => member::adjust_clock(tables, stamp, *steady),
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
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
            Self::RestartSession { session } => encode_session(w, tag::RESTART_SESSION, *session),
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
            Self::AdvanceUsage => w.u8(tag::ADVANCE_USAGE),
            Self::Quota(command) => command.encode(w),
            Self::Tree(command) => command.encode(w),
            Self::RefuseGrowth => w.u8(tag::REFUSE_GROWTH),
            Self::ReserveChunks(command) => command.encode(w),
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
            Self::Cell(command) => command.encode(w),
            Self::Pin(command) => command.encode(w),
            Self::Snapshot(command) => command.encode(w),
            Self::Role(command) => command.encode(w),
            Self::Member(command) => command.encode(w),
            Self::JoinToken(command) => command.encode(w),
            Self::Confine(command) => command.encode(w),
            Self::Security(command) => command.encode(w),
            Self::Export(command) => command.encode(w),
            Self::Stage(command) => command.encode(w),
            Self::Inherit(command) => command.encode(w),
            Self::Install(command) => command.encode(w),
            Self::Merge(command) => command.encode(w),
            Self::Timeline(command) => command.encode(w),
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
            tag::RESTART_SESSION => Self::RestartSession { session: r.session()? },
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
            tag::ADVANCE_USAGE => Self::AdvanceUsage,
            tag::SET_QUOTA..=tag::RETURN_CREDIT | tag::GRANT_CREDIT_BESIDE_UNLINKED => {
                Self::Quota(Box::new(QuotaCommand::decode(tag, r)?))
            }
            tag::CHANGE_TREES => Self::Tree(Box::new(TreeCommand::decode(r)?)),
            tag::REFUSE_GROWTH => Self::RefuseGrowth,
            tag::RESERVE_CHUNKS => Self::ReserveChunks(Box::new(ReserveChunks::decode(r)?)),
            tag::SET_SERVER_MODE => Self::SetServerMode { server: r.server()?, mode: r.mode()? },
            tag::FORGET_SERVER => Self::ForgetServer { server: r.server()? },
            tag::SET_VALUE => Self::SetValue { name: r.text()?, value: r.option(Reader::text)? },
            tag::SET_TOPOLOGY => Self::SetTopology { topology: r.topology()? },
            tag::CONFINE_SESSION | tag::RECORD_LINKS => Self::Confine(ConfineCommand::decode(tag, r)?),
            tag::PUT_EXPORT | tag::REMOVE_EXPORT | tag::SET_S3_KEY | tag::SET_RATE_LIMIT => {
                Self::Export(ExportCommand::decode(tag, r)?)
            }
            tag::CREATE_JOIN_TOKEN..=tag::REVOKE_JOIN_TOKEN => Self::JoinToken(TokenCommand::decode(tag, r)?),
            tag::CREATE_CELL..=tag::SEAL_CELL | tag::ADD_MIRROR..=tag::SET_PRIMARY | tag::CREATE_SHARED => {
                Self::Cell(CellCommand::decode(tag, r)?)
            }
            tag::BEGIN_CLONE..=tag::SWEEP_PINS => Self::Pin(PinCommand::decode(tag, r)?),
            tag::SET_TLS_MODE..=tag::EXPIRE_NODES => {
                Self::Security(Box::new(SecurityCommand::decode(tag, r)?))
            }
            tag::CHANGE_MEMBERS => Self::Member(MemberCommand::decode(r)?),
            tag::CHANGE_ROLE => Self::Role(RoleCommand::decode(r)?),
            tag::CUT_SNAPSHOT..=tag::CUT_SNAPSHOT_DESPITE => Self::Snapshot(SnapshotCommand::decode(tag, r)?),
            tag::INHERIT_ROWS | tag::BOOTSTRAP_CELL => {
                Self::Inherit(Box::new(InheritCommand::decode(tag, r)?))
            }
            tag::BEGIN_ROUND..=tag::SET_INSTALLED => Self::Install(Box::new(InstallCommand::decode(tag, r)?)),
            tag::MATERIALIZE_PATHS..=tag::MOVE_PATHS => Self::Merge(Box::new(MergeCommand::decode(tag, r)?)),
            tag::BEGIN_TIMELINE..=tag::REINSTATE_POLICY => {
                Self::Timeline(Box::new(TimelineCommand::decode(tag, r)?))
            }
            tag::STAGE_CHUNKS => Self::Stage(StageCommand::decode(r)?),
            tag::RECORD_EVENTS => Self::RecordEvents { records: r.list(Reader::event_record)? },
            tag::ADJUST_CLOCK => Self::AdjustClock { steady: r.time()? },
            _ => return Ok(RegionCommand::decode(tag, r)?.map(Self::Region)),
        }))
    }
}

impl From<CellCommand> for Command {
    fn from(command: CellCommand) -> Self {
        ClusterCommand::Cell(command).into()
    }
}

impl From<ConfineCommand> for Command {
    fn from(command: ConfineCommand) -> Self {
        ClusterCommand::Confine(command).into()
    }
}

impl From<ExportCommand> for Command {
    fn from(command: ExportCommand) -> Self {
        ClusterCommand::Export(command).into()
    }
}

impl From<InheritCommand> for Command {
    fn from(command: InheritCommand) -> Self {
        ClusterCommand::Inherit(Box::new(command)).into()
    }
}

impl From<InstallCommand> for Command {
    fn from(command: InstallCommand) -> Self {
        ClusterCommand::Install(Box::new(command)).into()
    }
}

impl From<TokenCommand> for Command {
    fn from(command: TokenCommand) -> Self {
        ClusterCommand::JoinToken(command).into()
    }
}

impl From<MemberCommand> for Command {
    fn from(command: MemberCommand) -> Self {
        ClusterCommand::Member(command).into()
    }
}

impl From<MergeCommand> for Command {
    fn from(command: MergeCommand) -> Self {
        ClusterCommand::Merge(Box::new(command)).into()
    }
}

impl From<PinCommand> for Command {
    fn from(command: PinCommand) -> Self {
        ClusterCommand::Pin(command).into()
    }
}

impl From<QuotaCommand> for Command {
    fn from(command: QuotaCommand) -> Self {
        ClusterCommand::Quota(Box::new(command)).into()
    }
}

impl From<RegionCommand> for Command {
    fn from(command: RegionCommand) -> Self {
        ClusterCommand::Region(command).into()
    }
}

impl From<ReserveChunks> for Command {
    fn from(command: ReserveChunks) -> Self {
        ClusterCommand::ReserveChunks(Box::new(command)).into()
    }
}

impl From<RoleCommand> for Command {
    fn from(command: RoleCommand) -> Self {
        ClusterCommand::Role(command).into()
    }
}

impl From<SecurityCommand> for Command {
    fn from(command: SecurityCommand) -> Self {
        ClusterCommand::Security(Box::new(command)).into()
    }
}

impl From<SnapshotCommand> for Command {
    fn from(command: SnapshotCommand) -> Self {
        ClusterCommand::Snapshot(command).into()
    }
}

impl From<StageCommand> for Command {
    fn from(command: StageCommand) -> Self {
        ClusterCommand::Stage(command).into()
    }
}

impl From<TimelineCommand> for Command {
    fn from(command: TimelineCommand) -> Self {
        ClusterCommand::Timeline(Box::new(command)).into()
    }
}

impl From<TreeCommand> for Command {
    fn from(command: TreeCommand) -> Self {
        ClusterCommand::Tree(Box::new(command)).into()
    }
}

//! Test servers and client helpers.

use std::io::IoSlice;
use std::path::Path;
use std::time::Duration;

use mooseng_chunkserver::{ChunkServer, Config};
use mooseng_protocol::handshake::Caller;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::{Token, TokenKey};
use mooseng_protocol::transport::FrameStream;
use mooseng_protocol::{PROTOCOL_VERSION, checksum, pb};
use mooseng_types::{ChunkCause, ChunkId, ChunkVersion, FormatVersion, ReplicaId, ServerId, SessionId};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const CLUSTER: &str = "000102030405060708090a0b0c0d0e0f";

/// A server and the directory that it lives in.
pub(crate) struct Server {
    pub(crate) server: ChunkServer,
    pub(crate) dir: tempfile::TempDir,
}

/// The configuration of a server in `dir` that knows `masters`.
pub(crate) fn config(dir: &Path, masters: Vec<String>) -> Config {
    let key_file = dir.join("key");
    mooseng_env::secret::Secret::take(&mut [0x42; 32]).save(&key_file).unwrap();
    Config {
        data: dir.join("data"),
        disks: vec![dir.join("disk-a"), dir.join("disk-b")],
        listen: "127.0.0.1:0".into(),
        masters,
        cluster_id: CLUSTER.into(),
        key_file,
        io_threads_per_disk: 2,
        reserve_bytes: 0,
        heartbeat_ms: 20,
        ..Config::default()
    }
}

pub(crate) fn start(masters: Vec<String>) -> Server {
    let dir = tempfile::tempdir().unwrap();
    let server = ChunkServer::start(config(dir.path(), masters)).unwrap();
    Server { server, dir }
}

impl Server {
    pub(crate) fn address(&self) -> String {
        self.server.address().to_string()
    }

    pub(crate) fn connect(&self) -> FrameStream {
        FrameStream::connect(&self.address(), &caller(Role::Client), TIMEOUT).unwrap().0
    }

    /// Connects as a client that repeats a failed request under the same version.
    pub(crate) fn connect_as_old_client(&self) -> FrameStream {
        let level_highest = FormatVersion::INTEGRITY.raw().into();
        let caller = caller_with(pb::Hello { level_highest, ..hello(Role::Client) });
        FrameStream::connect(&self.address(), &caller, TIMEOUT).unwrap().0
    }
}

pub(crate) fn cluster() -> Vec<u8> {
    (0..16).collect()
}

pub(crate) fn hello(role: Role) -> pb::Hello {
    pb::Hello {
        cluster_id: cluster().into(),
        protocol_version: PROTOCOL_VERSION,
        role: pb::Role::from(role).into(),
        name: "test".into(),
        level_lowest: FormatVersion::FIRST.raw().into(),
        level_highest: FormatVersion::SITES.raw().into(),
        ..Default::default()
    }
}

pub(crate) fn keys() -> Keyring {
    Keyring::derive(&[0x42; 32])
}

/// Builds a caller with this hello and the key of its role.
pub(crate) fn caller_with(hello: pb::Hello) -> Caller {
    let role = Role::from_wire(hello.role()).unwrap();
    Caller::new(hello, keys().of(role).clone(), mooseng_env::nonce)
}

pub(crate) fn caller(role: Role) -> Caller {
    caller_with(hello(role))
}

pub(crate) fn token(chunk: u64, base: u32, version: u32, create: bool) -> bytes::Bytes {
    token_for(ReplicaId::full_copy(ChunkId::from_raw(chunk)), base, version, create)
}

pub(crate) fn token_for(replica: ReplicaId, base: u32, version: u32, create: bool) -> bytes::Bytes {
    let token = Token {
        part: replica,
        base_version: ChunkVersion::from_raw(base),
        version: ChunkVersion::from_raw(version),
        read: true,
        write: true,
        create,
        session: SessionId::from_raw(1),
        expiry_unix_s: u64::MAX,
    };
    TokenKey::new(&[0x42; 32]).sign(&token).to_vec().into()
}

pub(crate) fn write_request(
    token: &bytes::Bytes,
    chunk: u64,
    offset: u32,
    bytes: &[u8],
    chain: &[pb::ServerAddress],
) -> pb::WriteChunkRequest {
    pb::WriteChunkRequest {
        hole_length: 0,
        token: token.clone(),
        chunk,
        version: 0,
        offset,
        checksums: checksum::of_range(ReplicaId::full_copy(ChunkId::from_raw(chunk)), offset.into(), bytes),
        chain: chain.to_vec(),
        sync: false,
        continues: false,
        exists: false,
        part: 0,
    }
}

pub(crate) fn write(
    stream: &mut FrameStream,
    request: &pb::WriteChunkRequest,
    bytes: &[u8],
) -> Result<(), CallError> {
    stream.call(request, &[IoSlice::new(bytes)], TIMEOUT).map(drop)
}

/// Asks for a range of a copy.
pub(crate) fn read_request(chunk: u64, version: u32, offset: u32, length: u32) -> pb::ReadChunkRequest {
    pb::ReadChunkRequest {
        token: token(chunk, 0, version, false),
        chunk,
        version,
        offset,
        length,
        verify: false,
        intact: false,
        whole: false,
        ..Default::default()
    }
}

/// Reads and verifies a range. Returns the reply and the bytes.
pub(crate) fn read(
    stream: &mut FrameStream,
    chunk: u64,
    version: u32,
    offset: u32,
    length: u32,
) -> Result<(pb::ReadChunkReply, Vec<u8>), CallError> {
    let request = read_request(chunk, version, offset, length);
    let reply = stream.call(&request, &[], TIMEOUT)?;
    let mut bytes = vec![0; stream.reader().payload_left()];
    stream.reader().read_payload(&mut bytes)?;
    let id = ReplicaId::full_copy(ChunkId::from_raw(chunk));
    assert!(checksum::matches(id, reply.offset.into(), &bytes, &reply.checksums), "bytes do not verify");
    Ok((reply, bytes))
}

/// Returns the server at fault (0 for the one called) and the cause.
pub(crate) fn fault(error: &CallError) -> Option<(u32, ChunkCause)> {
    match error {
        CallError::Chunk { server, cause, .. } => Some((server.map_or(0, ServerId::raw), *cause)),
        _ => None,
    }
}

pub(crate) fn pattern(length: usize, seed: u8) -> Vec<u8> {
    (0..length).map(|i| (i / 999) as u8 ^ (i % 253) as u8 ^ seed).collect()
}
